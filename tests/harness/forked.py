"""Forks nodes from a process that has already imported their modules.

Imports are most of a node's start-up time, and a suite starts a hundred nodes.

It offers what `subprocess.Popen` does, as far as `NodeProcess` uses it.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tiercluster.cli.main import main
from tiercluster.platforms.processes import RUNS_NODES

from .mounts import own_mounts

PROGRAM = (sys.executable, "-m", "tiercluster")
KILLED_WITH_PARENT = 1  # PR_SET_PDEATHSIG
MAX_FILES = 256

if RUNS_NODES:
    _server = multiprocessing.get_context("forkserver")
    _server.set_forkserver_preload(["__main__", "tiercluster.cli.run.start"])


def can_be_forked(command: Sequence[str], env: Mapping[str, str]) -> bool:
    """Return whether the fork server can run this command.

    A library can be preloaded only into a new program. Also, a fork server that an earlier test has
    started does not see the mounts of this process.
    """
    has_mounts = own_mounts.cache_info().currsize > 0
    return tuple(command[:3]) == PROGRAM and "LD_PRELOAD" not in env and not has_mounts


class Forked:
    """A forked node process, with the interface of `subprocess.Popen`."""

    def __init__(
        self, command: Sequence[str], out: Path, err: Path, env: Mapping[str, str]
    ) -> None:
        arguments = (list(command[3:]), out, err, dict(env))
        self._process = _server.Process(target=_be_the_program, args=arguments, daemon=True)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def send_signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def wait(self, timeout: float) -> int:
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("tiercluster", timeout)
        return code


def _be_the_program(arguments: list[str], out: Path, err: Path, env: dict[str, str]) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(KILLED_WITH_PARENT, int(signal.SIGKILL))
    os.environ.clear()
    os.environ.update(env)
    for number, path in enumerate((os.devnull, out, err)):
        file = os.open(path, os.O_RDWR | os.O_APPEND)
        os.dup2(file, number)
        os.close(file)
    os.closerange(3, MAX_FILES)  # by one of them the server knows that its user lives
    sys.argv = ["tiercluster", *arguments]
    main()
