"""What crashes: one machine, or three. Their files are in DIRECTORY/data. Linux only."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from tests.harness.machines import Machines
from tiercluster import Client

MEMORY = {"hot": "4MiB", "warm": "4MiB"}  # little, so that entries are in all tiers
TIMEOUT_S = 15.0  # no call may fail while the nodes run, however busy the machine is


class ClusterSite:
    file_bytes = 9 * 2**20

    def __init__(self, directory: Path, cold_bytes: int, nodes: int, shards: int) -> None:
        self._keys = str(directory / "keys")
        sizes, env = {**MEMORY, "cold": str(cold_bytes)}, {"TIERCLUSTER_CREDENTIALS": self._keys}
        self._cluster = Machines(directory, nodes, shards, sizes=sizes, env=env)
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
