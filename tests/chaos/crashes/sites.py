"""What crashes: a local node, or three machines. Their files are in DIRECTORY/data. Linux only."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path

import tiercluster
from tests.harness.machines import Machines
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.client.local.node import LocalNode, sleep
from tiercluster.cluster.local_directory import LocalDirectory, LockFile
from tiercluster.errors import DeadlineExceeded
from tiercluster.store.steps import run

MEMORY = {"hot": "4MiB", "warm": "4MiB"}  # little, so that entries are in all tiers
TIMEOUT_S = 15.0  # after each crash of a cluster, the calls under way take this long to fail


class LocalSite:
    file_bytes = 2 * 2**20

    def __init__(self, directory: Path, cold_bytes: int) -> None:
        self._place, self._log = directory / "data", directory / "local.err"
        self._directory = LocalDirectory(self._place)
        self._node = LocalNode.of(self._place, WAIT_TIMEOUT_S, cold=cold_bytes, **MEMORY)

    def launch(self) -> None:
        self._node.prepare()
        with suppress(FileExistsError):
            self._directory.log.symlink_to(self._log)  # beyond the reach of a power cut
        with suppress(DeadlineExceeded):
            run(self._node.join(0.0), sleep)
        self._node.leave()

    def connect(self, namespace: str) -> Client:
        wait_s = WAIT_TIMEOUT_S
        return tiercluster.local(self._place, linger=wait_s, timeout=wait_s, namespace=namespace)

    def pids(self) -> set[int]:
        """The node is no child of ours, and tells its pid only once it is ready."""
        argument = b"\0%b\0" % bytes(self._place)
        return {pid for pid, text in _of_all("cmdline") if argument in text and b"os.fork" in text}

    def reap(self) -> None:
        """The init process does that."""

    @contextmanager
    def kept_down(self) -> Iterator[None]:
        """No client starts another node meanwhile."""
        with closing(LockFile(self._directory.starting)) as starting:
            starting.take(fcntl.LOCK_EX)
            yield


class ClusterSite:
    file_bytes = 9 * 2**20

    def __init__(self, directory: Path, cold_bytes: int, shards: int) -> None:
        self._keys = str(directory / "keys")
        sizes, env = {**MEMORY, "cold": str(cold_bytes)}, {"TIERCLUSTER_CREDENTIALS": self._keys}
        self._cluster = Machines(directory, 3, shards, sizes=sizes, env=env)
        self._cluster.own_flags = {node: ["--redis="] for node in self._cluster.ids}
        assert self._cluster.cli("keygen", "--out", self._keys).code == 0
        self._is_founded = False

    def launch(self) -> None:
        self._cluster.launch(*self._cluster.ids)

    def connect(self, namespace: str) -> Client:
        self._cluster.wait_ready(*self._cluster.ids)
        if not self._is_founded:
            self._cluster.wait_complete()
            self._is_founded = True
        return self._cluster.client(
            credentials=self._keys, namespace=namespace, persist=True, timeout=TIMEOUT_S
        )

    def pids(self) -> set[int]:
        return {process.pid for process in self._cluster.processes.values() if process.is_alive}

    def reap(self) -> None:
        for process in self._cluster.processes.values():
            process.wait()

    def kept_down(self) -> AbstractContextManager[None]:
        return nullcontext()


def with_descendants(pids: set[int]) -> set[int]:
    parents = {pid: int(text.rpartition(b") ")[2].split()[1]) for pid, text in _of_all("stat")}
    while children := {pid for pid, parent in parents.items() if parent in pids} - pids:
        pids = pids | children
    return pids


def kill_together(pids: set[int]) -> set[int]:
    """Kill these and their descendants, and return them all. They are stopped first, so that none
    sees another die, or starts a new one."""
    stopped: set[int] = set()
    while pids != stopped:
        send(pids, signal.SIGSTOP)
        stopped, pids = pids, with_descendants(pids)
    send(pids, signal.SIGKILL)
    return pids


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _of_all(file: str) -> Iterator[tuple[int, bytes]]:
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # it has ended
            yield int(pid), Path("/proc", pid, file).read_bytes()
