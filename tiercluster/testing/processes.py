"""Processes that write their output to files, and that do not outlive the tests."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import IO, Any, Protocol

from tiercluster.common.clock import monotonic
from tiercluster.platforms.portable import system

POLL_S = 0.02
WAIT_TIMEOUT_S = 120.0  # for steps that take a second or two on a quiet machine
TAIL_LINES = 30
READY = re.compile("^ready.*\n", re.MULTILINE)

# A process that was just killed may still complete the creation of a file, which makes `rm` fail.
SWEEP = """
PATH=/usr/bin:/bin:$PATH
trap "" HUP INT TERM
read _
kill -s KILL -- "-$1"
[ -z "$2" ] || rm -rf -- "$2" || { sleep 1; rm -rf -- "$2"; }
"""

_lifelines: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()


class ClusterError(RuntimeError):
    """A test cluster did not start, or did not reach the expected state within two minutes.

    The message says what was missing and ends with the last lines of the nodes' logs.
    """


class Child(Protocol):
    """What `Process` needs of `subprocess.Popen`."""

    pid: int

    def poll(self) -> int | None: ...
    def send_signal(self, sig: int, /) -> None: ...
    def wait(self, timeout: float, /) -> int: ...


class Process:
    """One run of a program, whose stdout and stderr are appended to files.

    Args:
        log: The path of those files, which get the suffixes ``.out`` and ``.err``.
        start: Starts the program, given the paths of the two files.
    """

    def __init__(self, log: Path, start: Callable[[Path, Path], Child]) -> None:
        self.out = log.with_suffix(".out")
        self.err = log.with_suffix(".err")
        self.out.touch()
        self.err.touch()
        self._offset = self.out.stat().st_size
        self._child = start(self.out, self.err)

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def code(self) -> int | None:
        return self._child.poll()

    @property
    def is_alive(self) -> bool:
        return self.code is None

    def said(self) -> str:
        """Return what this run has printed to stdout so far."""
        with self.out.open("rb") as file:
            file.seek(self._offset)
            return file.read().decode(errors="replace")

    def tail(self, lines: int = TAIL_LINES) -> str:
        logged = self.err.read_text(errors="replace").splitlines()[-lines:]
        return "\n".join([*self.said().splitlines()[-lines:], *logged])

    def send(self, number: signal.Signals) -> None:
        if self.is_alive:
            self._child.send_signal(number)

    def wait(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        return self._child.wait(timeout_s)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has ended."""
        self.send(signal.SIGKILL)
        self.wait()


def wait_ready(processes: Sequence[Process], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Wait until each process has printed a line that starts with `ready`.

    All processes are watched at once, because a node may be waiting for another that has exited.

    Raises:
        ClusterError: A process has exited first, or the time has run out.
    """
    deadline = monotonic() + timeout_s
    while True:
        starting = [process for process in processes if not READY.search(process.said())]
        if not starting:
            return

        for process in starting:
            # Read the output again: the process may have printed the line just before it exited.
            if not process.is_alive and not READY.search(process.said()):
                message = f"{process.out.stem} exited with code {process.code} during startup"
                raise failure(message, [process])

        if monotonic() > deadline:
            raise failure(f"not ready after {timeout_s:g} s", starting)
        time.sleep(POLL_S)


def failure(problem: str, processes: Sequence[Process]) -> ClusterError:
    """Build an error that states the problem, followed by the end of each process's log."""
    logs = (
        f"--- end of the log of {process.out.stem} ---\n{process.tail()}" for process in processes
    )
    return ClusterError("\n".join([problem, *logs]))


def spawn(
    command: Sequence[str], env: Mapping[str, str], out: Path, err: Path, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a command that appends its output to two files. ``options`` go to `Popen`."""
    with out.open("ab") as stdout, err.open("ab") as stderr:
        return subprocess.Popen(
            command, stdin=DEVNULL, stdout=stdout, stderr=stderr, env=env, **options
        )


def environment(**extra: str) -> dict[str, str]:
    """Return the environment for a test's subprocess, with ``extra`` added.

    The user's tiercluster settings are left out, except for ``TIERCLUSTER_CACHED=strict``. So is
    the socket through which a node would report to a systemd service that runs the tests.
    """
    excluded_prefixes = ("TIERCLUSTER_", "NOTIFY_SOCKET")
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(excluded_prefixes)
    }

    if os.environ.get("TIERCLUSTER_CACHED") == "strict":
        extra.setdefault("TIERCLUSTER_CACHED", "strict")
    return inherited | extra


@contextmanager
def doomed_group(directory: Path | None) -> Iterator[int]:
    """Yield the ID of a new process group that cannot outlive this process.

    When the block ends or this process dies, all members of the group are killed, and
    ``directory`` is removed.

        this process --pipe--> the group's leader --pipe--> the sweeper

    Nothing is ever written to the pipes. However this process dies, the kernel closes the first
    pipe. The leader then exits, which wakes the sweeper, a shell script that does the cleanup. The
    sweeper has its own session, so signals to either process group do not reach it.
    """
    leader_command = ["/bin/sh", "-c", "read _"]
    with subprocess.Popen(
        leader_command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, process_group=0
    ) as leader:
        assert leader.stdin is not None
        _lifelines.add(leader.stdin)

        group_id = str(leader.pid)
        sweeper_command = ["/bin/sh", "-c", SWEEP, "tiercluster-sweeper", group_id, directory or ""]
        with subprocess.Popen(
            sweeper_command,
            stdin=leader.stdout,
            stdout=DEVNULL,
            stderr=DEVNULL,
            start_new_session=True,
        ):
            try:
                yield leader.pid
            finally:
                leader.kill()


def _close_lifelines() -> None:
    """Close the pipes of `doomed_group` in the child of a fork.

    Otherwise a forked worker that outlived the tests would keep their nodes alive.
    """
    for lifeline in list(_lifelines):
        lifeline.close()


system.register_at_fork(after_in_child=_close_lifelines)
