"""A cluster of real `start --shards` supervisors on loopback, each on a pretended host."""

from __future__ import annotations

import json
import os
import signal
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from tiercluster.common.ports import reserved_ports
from tiercluster.testing.nodes import NodePorts

from .cluster import ClusterUnderTest, wait_until
from .process import WAIT_TIMEOUT_S

MAX_SHARDS = 8
# How far a machine's other ports are above its client port.
RAFT = MAX_SHARDS
HTTP = 2 * MAX_SHARDS
SIZES = {"hot": "16MiB", "warm": "16MiB", "cold": "256MiB"}


class Machines(ClusterUnderTest):
    """A cluster under test whose nodes run several shards.

    ``shards`` and ``own_flags`` are indexed by node, and may be changed between starts. A node with
    0 shards is started without --shards.
    """

    def __init__(self, directory: Path, nodes: int, shards: int, **options: Any) -> None:
        super().__init__(directory, nodes=nodes, **{"sizes": SIZES, **options})
        self.shards = dict.fromkeys(self.ids, shards)
        self.own_flags: dict[str, list[str]] = {node: [] for node in self.ids}

    def _choose_ports(self, nodes: Sequence[str]) -> dict[str, NodePorts]:
        size = HTTP + 1
        first = self._reserved.enter_context(reserved_ports(range(size * len(nodes))))
        blocks = range(first, first + size * len(nodes), size)
        return {n: NodePorts(at, at + RAFT, at + HTTP) for n, at in zip(nodes, blocks, strict=True)}

    def command(self, node: str) -> list[str]:
        shards = [f"--shards={self.shards[node]}"] if self.shards[node] else []
        return [*super().command(node), *shards, f"--host=host-of-{node}", *self.own_flags[node]]

    def close(self) -> None:
        for node in self.processes:
            if self.is_alive(node):
                self.kill_host(node)
        self._reserved.close()

    def lines(self, node: str, event: str) -> list[dict[str, Any]]:
        """Return the lines of the machine's log about this event, of all its starts."""
        text = self.log(node).splitlines()
        return [json.loads(line) for line in text if f'"event": "{event}"' in line]

    def pids(self, node: str) -> dict[str, int]:
        """Return the pid of each running shard of this machine."""
        newest = {line["shard"]: line["pid"] for line in self.lines(node, "shard_started")}
        return {shard: pid for shard, pid in newest.items() if is_running(pid)}

    def kill_host(self, node: str) -> None:
        """Send SIGKILL to the supervisor and all its shards."""
        self.freeze(node)
        pids = self.pids(node).values()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.processes[node].kill()
        wait_until(lambda: not any(map(is_running, pids)), "the shards have ended")

    def get(self, node: str, path: str) -> tuple[int, str]:
        """Request a path from the machine's HTTP port, and return the status and the body."""
        url = f"http://127.0.0.1:{self.ports[node].http}{path}"
        try:
            with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def members(self) -> list[str]:
        with self.admin() as admin:
            return [member.id for member in admin.hello().present]

    def wait_complete(self) -> None:
        result = self.order("status", "--wait", "--timeout", str(WAIT_TIMEOUT_S))
        assert result.code == 0, result.err

    def wait_for_stable_shards(self, node: str) -> None:
        """Wait until the supervisor has recorded that the machine has its number of shards."""

        def is_handoff_complete() -> bool:
            record = json.loads((self.data(node) / "shards/record.json").read_text())
            return bool(record["kept"] == len(record["disks"]) == max(1, self.shards[node]))

        wait_until(is_handoff_complete, f"{node} has {self.shards[node]} shards")
        self.wait_complete()


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        os.kill(pid, 0)
        stat = Path(f"/proc/{pid}/stat")
        return not stat.exists() or stat.read_text().rpartition(") ")[2][:1] != "Z"
    except ProcessLookupError, FileNotFoundError:
        return False
