"""One process under test: started, killed, frozen and thawed by its own pid, never left behind."""

from __future__ import annotations

import atexit
import glob
import shutil
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from tiercluster.common.launcher import WAIT_TIMEOUT_S, Process, spawn
from tiercluster.testing import processes

from .forked import Forked, can_be_forked

STOPPED_OR_DEAD = frozenset("TtZX")

_live: weakref.WeakSet[NodeProcess] = weakref.WeakSet()


class NodeProcess(Process):
    """A node or any other program; a node is forked if possible, which saves its imports."""

    def __init__(self, command: Sequence[str], log: Path, env: Mapping[str, str]) -> None:
        if can_be_forked(command, env):
            super().__init__(log, partial(Forked, command, env=env))
        else:
            super().__init__(log, partial(spawn, [*_die_with_parent(), *command], env))
        _live.add(self)

    def wait_ready(self, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        processes.wait_ready([self], timeout_s)

    def freeze(self) -> None:
        """Send SIGSTOP, and wait until it has taken effect (on Linux).

        The kernel wakes one thread, which stops the others. Until that thread gets a core, the
        others go on answering requests.
        """
        self.send(signal.SIGSTOP)
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while self.is_alive and (states := thread_states(self.pid) - STOPPED_OR_DEAD):
            assert time.monotonic() < deadline, f"{self.out.stem} has threads in states {states}"
            time.sleep(0.001)

    def stop(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Send SIGTERM, kill the process if it does not end, and return its exit code."""
        self.send(signal.SIGCONT)
        self.send(signal.SIGTERM)
        try:
            return self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            raise


def thread_states(pid: int) -> set[str]:
    """Return the states of a process's threads, as the letters of proc(5).

    Empty without /proc.
    """
    states = set()
    for thread in map(Path, glob.glob(f"/proc/{pid}/task/*")):  # Path.glob raises if it ends now
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            states.add((thread / "stat").read_text().rpartition(") ")[2][0])
    return states


def output_of(
    command: Sequence[str], env: Mapping[str, str], timeout_s: float, cwd: Path | None = None
) -> str:
    """Run a command to its end. AssertionError with all that it printed if it fails."""
    done = subprocess.run(
        command,
        env=env,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0, f"{command[-1]}\n{done.stdout}{done.stderr}"
    return done.stdout


def _die_with_parent() -> list[str]:
    """Return a command prefix that kills the process when the thread that started it ends.

    That way nothing survives a killed test run. Start processes from the main thread only.
    """
    tool = shutil.which("setpriv")
    return [tool, "--pdeathsig", "KILL", "--"] if tool else []


@atexit.register
def _kill_the_rest() -> None:
    for process in list(_live):
        process.kill()


def environment(**extra: str) -> dict[str, str]:
    """Return this process's environment without the user's own tiercluster settings."""
    return processes.environment(**{"PYTHONUNBUFFERED": "1", **extra})


def python_output(*arguments: str | Path, timeout_s: float = WAIT_TIMEOUT_S, **env: str) -> str:
    """Return the stdout of a new interpreter, which must exit with 0."""
    done = subprocess.run(
        [sys.executable, *arguments],
        env=environment(**env),
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout
