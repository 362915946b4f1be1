"""Entries that are larger than their receiver allows a client to write."""

from __future__ import annotations

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import Stored
from tiercluster.node.common.messages import DrainDone
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.verbs import NOT_STORED
from tiercluster.tiermap import AdminState, NodeState, Tier

LARGE = 900_000  # above a sixteenth of n2's disk


def join(cluster: Cluster, node: str) -> None:
    cluster.change(node, state=NodeState.UP, incarnation=f"{node}#2", backfilling=True)
    cluster.run_until_stable()
    assert cluster.incomplete == {}
    cluster.change(node, backfilling=False)
    cluster.run_until_stable()


def joined_by_small_node(
    count: int, cold: int, replicas: int = 2
) -> tuple[Cluster, dict[bytes, bytes]]:
    """n2 has a disk of ``cold`` bytes, and joins when n1 has ``count`` large values. n3 is DOWN."""
    cluster = Cluster(3, replicas, n2=cold)
    for node in ("n2", "n3"):
        cluster.change(node, state=NodeState.DOWN)
    values = cluster.fill(map(key, range(count)), LARGE)
    join(cluster, "n2")
    return cluster, values


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_disk_with_room_takes_copies_above_its_limit_for_writes(replicas: int) -> None:
    cluster, values = joined_by_small_node(6, 8 * MiB, replicas=replicas)
    assert cluster["n2"].counter("entries")
    assert (cluster.lacking(values), cluster["n2"].counter("dropped_too_large")) == ([], 0)


def test_the_limit_for_writes_holds_however_empty_the_disk_is() -> None:
    cluster = Cluster(n2=8 * MiB)
    (name,) = cluster.keys_of("n2", "n1")
    cluster.store(name, b"old")
    assert cluster.answers[cluster.store(name, bytes(LARGE))][1] == Stored((NOT_STORED,))
    assert cluster.get(name) is None


@pytest.mark.slow
@pytest.mark.parametrize(("cold", "dropped"), [(MiB, 10), (4 * MiB, 7)])
def test_entries_without_room_are_counted_and_read_from_the_replica(
    cold: int, dropped: int
) -> None:
    cluster, values = joined_by_small_node(10, cold)
    assert any(cluster.holders(name)[0] == node for node, name in cluster.lacking(values))
    assert (cluster.incomplete, cluster["n2"].counter("dropped_too_large")) == ({}, dropped)
    assert all(cluster.get(name) == value for name, value in values.items())


@pytest.mark.slow
def test_an_owner_passes_on_entries_that_are_too_large_for_itself() -> None:
    cluster, values = joined_by_small_node(20, MiB)
    join(cluster, "n3")
    assert ("n2", "n3") in map(cluster.holders, values)
    assert {node for node, _ in cluster.lacking(values)} == {"n2"}


@pytest.mark.slow
def test_it_counts_as_a_loss_when_the_only_node_with_room_leaves() -> None:
    cluster, values = joined_by_small_node(4, MiB)
    cluster.change("n1", state=NodeState.DOWN)
    assert cluster["n2"].counter("slots_lost") == len(values)


@pytest.mark.slow
def test_a_drain_does_not_wait_for_entries_that_no_other_node_can_take() -> None:
    cluster, _ = joined_by_small_node(4, MiB)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING)
    cluster.run_until_stable()
    assert not any(isinstance(report, DrainDone) for report in cluster["n1"].reports), "n3 may"

    cluster.set_tier("n3", Tier.COLD, admin=AdminState.OUT)
    cluster.run_until_stable()
    assert any(isinstance(report, DrainDone) for report in cluster["n1"].reports)


def test_a_large_copy_displaces_dead_bytes_and_no_live_entry() -> None:
    cluster = Cluster(n2=2 * MiB)
    small = cluster.keys_of("n1", "n2", count=20)
    values = cluster.fill(small[:5], 100_000)
    for _ in range(10):
        values |= cluster.fill(small[5:6], 100_000)
        cluster.tick()
    values |= cluster.fill(small[6:7], LARGE)
    cluster.run_until_stable()
    assert cluster.lacking(values) == []
