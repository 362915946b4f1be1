"""The copies that stand in for an absent disk cost no value: staged in nearly full clusters."""

from __future__ import annotations

from random import Random

import pytest

from tiercluster.node.store import extra_copies, second_copies

from .staged_absences import MEMORY_BYTES, come_back, judge, leave
from .staged_cluster import LARGE, Cluster, Make

pytestmark = pytest.mark.slow

DISK_BYTES = 300_000
ROW = 3500  # bytes
ROOM_BYTES = {ROW: ROW, LARGE: 13_500}  # small parts have much overhead
HOUR_S = 3600.0
CHEAP_S = 0.1


def store(cluster: Cluster, prefix: str, share: float, size_bytes: int, cost_s: float) -> None:
    """Store values whose two copies take this share of three disks."""
    for number in range(int(share * 3 * DISK_BYTES / 2 / ROOM_BYTES[size_bytes])):
        key = f"{prefix}{number}"
        value = Random(key).randbytes(size_bytes)
        cluster.values[key] = value
        assert cluster.call(cluster.api.set(key, value, None, (), cost_s, True)) is True
        cluster.wait(0.02)
    cluster.wait(1.0)


def stocked(make: Make, size_bytes: int) -> Cluster:
    cluster = make(memory_bytes=MEMORY_BYTES, cold_bytes=DISK_BYTES)
    store(cluster, "costly", 0.55, size_bytes, HOUR_S)
    return cluster


@pytest.mark.parametrize("size_bytes", [ROW, LARGE])
@pytest.mark.parametrize("cheap_bytes", [ROW, LARGE])
def test_writes_during_an_absence_evict_no_costly_value(
    make: Make, size_bytes: int, cheap_bytes: int
) -> None:
    cluster = stocked(make, size_bytes)
    leave(cluster, "3", "crash")
    store(cluster, "cheap", 0.3, cheap_bytes, CHEAP_S)
    judge(cluster, may_miss=("cheap",))
    for number in range(6):
        cluster.delete(f"costly{number}")
    come_back(cluster, "3")
    judge(cluster, may_miss=("cheap",))


@pytest.mark.parametrize("size_bytes", [ROW, LARGE])
def test_costlier_writes_beside_a_dead_disk_evict_nothing(make: Make, size_bytes: int) -> None:
    cluster = make(memory_bytes=MEMORY_BYTES, cold_bytes=DISK_BYTES)
    store(cluster, "seconds", 0.2, size_bytes, 5.0)
    cluster.fail_disks("3")
    store(cluster, "hours", 0.5, size_bytes, HOUR_S)
    judge(cluster)
    cluster.heal_disks("3")
    cluster.get_well()
    judge(cluster)


def test_a_long_absence_from_full_disks_loses_no_costly_value(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(extra_copies, "COPIES_PER_TURN", 16)
    monkeypatch.setattr(extra_copies, "MAX_ROWS_PER_COMMIT", 4)
    cluster = stocked(make, ROW)
    store(cluster, "cheap before", 0.5, ROW, CHEAP_S)
    leave(cluster, "3", "crash")
    cluster.wait(second_copies.SHORT_OUTAGE_S)
    store(cluster, "later", 0.05, ROW, HOUR_S)
    store(cluster, "cheap", 0.3, ROW, CHEAP_S)
    come_back(cluster, "3")
    judge(cluster, may_miss=("cheap",))


@pytest.mark.parametrize("size_bytes", [ROW, LARGE])
@pytest.mark.parametrize("cheap_share", [0.0, 0.3])
def test_a_stop_without_replicas_loses_no_costly_value_that_the_others_have_no_room_for(
    make: Make, size_bytes: int, cheap_share: float
) -> None:
    cluster = make(nodes=2, voters=1, replicas=1, memory_bytes=MEMORY_BYTES, cold_bytes=DISK_BYTES)
    store(cluster, "costly", 0.75, size_bytes, HOUR_S)  # 56 % of two disks, with one copy
    leave(cluster, "2", "stop")
    store(cluster, "cheap", cheap_share, ROW, CHEAP_S)
    come_back(cluster, "2")
    judge(cluster, may_miss=("cheap",))
