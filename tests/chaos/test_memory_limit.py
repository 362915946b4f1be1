"""A node in a container: bursts make its clients wait, and tiers that do not fit are reported."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.memory_groups import MemoryGroup, can_limit_memory
from tiercluster import Client

LIMIT_BYTES = 512 * 2**20
WORKERS = 300

pytestmark = [
    pytest.mark.root,
    pytest.mark.alone,
    pytest.mark.skipif(not can_limit_memory(), reason="needs the memory controller of cgroups"),
]


class InContainer(ClusterUnderTest):
    """One node, whose hot and warm tiers each have ``tier_size``."""

    def __init__(self, directory: Path, group: MemoryGroup, tier_size: str) -> None:
        self._memory_group = group
        sizes = {"hot": tier_size, "warm": tier_size, "cold": "2GiB"}
        super().__init__(directory, nodes=1, sizes=sizes)

    def launcher(self, node: str) -> list[str]:
        return self._memory_group.launcher


@pytest.fixture
def group() -> Iterator[MemoryGroup]:
    group = MemoryGroup("memory", LIMIT_BYTES)
    yield group
    wait_until(lambda: group.is_empty, "the node's processes have ended")
    group.remove()


def test_a_node_with_the_default_sizes_survives_a_burst_and_keeps_every_write(
    tmp_path: Path, group: MemoryGroup
) -> None:
    payload = os.urandom(3_000_000)
    together = threading.Barrier(WORKERS, timeout=120)

    def work(number: int) -> bool:
        with Client(cluster.address("n1"), serializer="bytes", timeout=30) as client:
            client.get("connected")
            together.wait()
            is_stored = client.set(f"result{number}", payload[number:])
            together.wait()
            return is_stored and client.get(f"result{number}") == payload[number:]

    with InContainer(tmp_path, group, "64MiB") as cluster, ThreadPoolExecutor(WORKERS) as pool:
        assert all(pool.map(work, range(WORKERS)))
        assert group.kills == 0
        assert "memory of n1" not in cluster.cli("doctor").out


def test_doctor_outside_the_container_names_the_sizes_that_would_fit(
    tmp_path: Path, group: MemoryGroup
) -> None:
    with InContainer(tmp_path, group, "256MiB") as cluster:
        assert "--hot 121MiB --warm 121MiB" in " ".join(cluster.cli("doctor").out.split())
