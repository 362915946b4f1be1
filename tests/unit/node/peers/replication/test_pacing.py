"""Copies of entries keep to the budgets of both their sender and their receiver."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.node.store import background
from tiercluster.tiermap import AdminState, Tier

COUNT = 16
SIZE = 1000


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """n1 has entries for n2. Under load, a small step has one, and takes about half a second."""
    cluster = Cluster()
    cluster.fill(cluster.keys_of("n1", "n2", count=COUNT), SIZE)
    cluster.run_until_stable()
    monkeypatch.setattr(background, "ENTRIES_PER_S", 2 / background.MIN_SHARE)
    monkeypatch.setattr(background, "SMALL_STEP_BYTES", SIZE)
    return cluster


def unplace_n2(cluster: Cluster, *, is_stopping: bool = False) -> None:
    n1, n2, n3 = cluster.map.members
    cluster.use(
        (n1, replace(n2, disk_excluded_version=1, stopping=is_stopping), n3), is_new_ring=False
    )


def serve_for_two_seconds(cluster: Cluster, node: str) -> None:
    for _ in range(8):
        cluster[node].shard.background.note_request(cluster.now, work_s=1.0)
        cluster.tick(0.25)


def copied(cluster: Cluster) -> int:
    return cluster["n1"].counter("backfilled_entries")


def test_an_idle_cluster_copies_without_a_rest(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "ENTRIES_PER_TURN", 2)
    unplace_n2(cluster)
    cluster.tick(0.001, 2)
    assert copied(cluster) == COUNT


@pytest.mark.parametrize("busy", ["n1", "n3"], ids=["sender", "receiver"])
def test_copies_go_on_slowly_while_either_node_has_clients(
    cluster: Cluster, busy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This limits the first step, before the receiver has spoken.
    monkeypatch.setattr(background, "ENTRIES_PER_TURN", 2)
    unplace_n2(cluster)
    serve_for_two_seconds(cluster, busy)
    assert 3 <= copied(cluster) <= 6
    cluster.run_until_stable()
    assert (cluster["n3"].counter("entries"), cluster.incomplete) == (COUNT, {})


def test_a_write_finds_at_most_one_small_step_in_its_stream(cluster: Cluster) -> None:
    cluster.holds_reply = lambda reply: reply.kind is Kind.REPLICATE
    unplace_n2(cluster)
    serve_for_two_seconds(cluster, "n1")
    assert copied(cluster) == 1


def test_copies_do_not_rest_while_a_stop_waits_for_them(cluster: Cluster) -> None:
    unplace_n2(cluster, is_stopping=True)
    serve_for_two_seconds(cluster, "n1")
    assert copied(cluster) >= COUNT


def test_an_owner_fetches_what_it_has_lost_within_its_budget(cluster: Cluster) -> None:
    cluster.recover("n1", Tier.HOT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(background, "SMALL_STEP_ENTRIES", 1)
        serve_for_two_seconds(cluster, "n1")
    assert 3 <= copied(cluster) <= 6


def test_a_drain_of_memory_keeps_to_the_budget(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "CHECKS_PER_S", 2 / background.MIN_SHARE)
    hot = cluster["n1"].shard.store.hot.policy
    cluster.set_tier("n1", Tier.HOT, admin=AdminState.DRAINING)
    serve_for_two_seconds(cluster, "n1")
    assert 3 <= COUNT - hot.count <= 6
    cluster.run_until_stable()
    assert hot.count == 0


def test_each_step_is_progress_but_a_repeated_backfill_is_none(cluster: Cluster) -> None:
    progress = cluster["n1"].shard.background.progress
    unplace_n2(cluster)
    for _ in range(2):
        before = progress.steps
        serve_for_two_seconds(cluster, "n1")
        assert progress.steps > before
    counts = []
    for _ in range(2):
        cluster.run_until_stable()
        store = cluster["n3"].shard.store
        store.completeness.mark_incomplete(store.kept_slots)
        cluster.run_until_stable()
        counts.append((progress.steps, copied(cluster)))
    (steps, entries), (later_steps, later_entries) = counts
    assert later_entries > entries
    assert later_steps == steps
