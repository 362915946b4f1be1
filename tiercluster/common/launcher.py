"""Starts the nodes of a cluster on this machine, for `dev`, `demo` and `tiercluster.testing`."""

from __future__ import annotations

import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from .clock import awake_time

POLL_S = 0.02
WAIT_TIMEOUT_S = 120.0  # for steps that take a second or two on a quiet machine
TAIL_LINES = 30

_READY_LINE = re.compile("^ready.*\n", re.MULTILINE)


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
        err: Another path for the file that gets stderr.
    """

    def __init__(
        self, log: Path, start: Callable[[Path, Path], Child], err: Path | None = None
    ) -> None:
        self.out = log.with_suffix(".out")
        self.err = err or log.with_suffix(".err")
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

    @property
    def has_become_ready(self) -> bool:
        """Whether this run has printed a line that starts with `ready`."""
        return _READY_LINE.search(self.said()) is not None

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


def spawn(
    command: Sequence[str], env: Mapping[str, str], out: Path, err: Path, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a command that appends its output to two files. ``options`` go to `Popen`."""
    options.setdefault("stdin", subprocess.DEVNULL)
    with out.open("ab") as stdout, err.open("ab") as stderr:
        return subprocess.Popen(command, stdout=stdout, stderr=stderr, env=env, **options)


def wait_for_startup(
    processes: Sequence[Process],
    timeout_s: float,
    should_give_up: Callable[[], bool] = lambda: False,
) -> list[Process]:
    """Wait until all processes are ready, and return those that are not.

    The wait ends early if one exits before it is ready, since the others may be waiting for it.
    """
    deadline = awake_time() + timeout_s
    while True:
        # Read the output last, because a process may print its line just before it exits.
        is_over = should_give_up() or awake_time() > deadline
        exited = [process for process in processes if not process.is_alive]
        starting = [process for process in processes if not process.has_become_ready]

        has_failed = any(process in exited for process in starting)
        if not starting or has_failed or is_over:
            return starting
        time.sleep(POLL_S)
