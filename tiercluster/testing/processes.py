"""Keeps the processes of tests from outliving them, and reports those that fail to start."""

from __future__ import annotations

import os
import subprocess
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import IO

from tiercluster.common.launcher import WAIT_TIMEOUT_S, Process, wait_for_startup
from tiercluster.platforms.portable import system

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


def wait_ready(processes: Sequence[Process], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Wait until each process has printed a line that starts with `ready`.

    Raises:
        ClusterError: A process has exited first, or the time has run out.
    """
    starting = wait_for_startup(processes, timeout_s)
    for process in starting:
        if not process.is_alive:
            message = f"{process.out.stem} exited with code {process.code} during startup"
            raise failure(message, [process])
    if starting:
        raise failure(f"not ready after {timeout_s:g} s", starting)


def failure(problem: str, processes: Sequence[Process]) -> ClusterError:
    """Build an error that states the problem, followed by the end of each process's log."""
    logs = (
        f"--- end of the log of {process.out.stem} ---\n{process.tail()}" for process in processes
    )
    return ClusterError("\n".join([problem, *logs]))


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
