"""Slots become complete again, whatever made them incomplete, at the pace of the receiver."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key, noise
from tiercluster.cluster.protocol.messages import DeletePrefix, Kind, Status
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node import memory_budget
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.messages import DrainDone
from tiercluster.node.peers.replication.backfill import MAX_AHEAD_BYTES, OUTAGE_S
from tiercluster.node.peers.replication.temporary_replicas import EXPECTED_BACKFILL_S, RESTART_S
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import tiering
from tiercluster.node.store.entries.block_reads import BYTES_PER_TURN
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import Selection
from tiercluster.tiermap import TIERS, AdminState, DrainMode, Health, NodeState, ReasonCode, Tier
from tiercluster.values.encodings import PERSISTENT

MAX_SENT_BYTES = MAX_AHEAD_BYTES + BYTES_PER_TURN + MiB


def backfilled(
    count: int = 300, size: int = 30_000, **how: int
) -> tuple[Cluster, dict[bytes, bytes]]:
    """More than memory holds."""
    cluster = Cluster(**how)
    return cluster, cluster.fill(map(key, range(count)), size)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [10, 30_000, 500_000], ids=["hot", "packed", "only cold"])
def test_a_replica_has_values_of_any_size(size: int) -> None:
    cluster, values = backfilled(30, size)
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
@pytest.mark.parametrize("tier", TIERS)
def test_a_tier_that_comes_back_empty_is_backfilled_for_own_and_replicated_slots(
    tier: Tier,
) -> None:
    cluster, values = backfilled()
    cluster.fail("n1", tier)
    cluster.recover("n1", tier)
    assert cluster.lacking(values)
    assert list(cluster.incomplete) == ["n1"]
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_a_tier_that_comes_back_with_its_entries_needs_no_backfill() -> None:
    cluster, values = backfilled()
    cluster.fail("n1", Tier.COLD)
    cluster.run_until_stable()
    assert list(cluster.incomplete) == ["n1"]
    assert cluster["n1"].counter("backfill_waits_for_room") == 1
    cluster.recover("n1", Tier.COLD, keep=True)
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})
    assert sum(node.counter("backfilled_entries") for node in cluster.nodes.values()) < 10


@pytest.mark.slow
def test_an_owner_without_room_backfills_one_replica_from_the_other() -> None:
    cluster, values = backfilled(count=400)
    cluster.change("n3", state=NodeState.DOWN)
    cluster.run_until_stable()
    cluster.fail("n1", Tier.COLD)
    cluster.tick(OUTAGE_S)
    cluster.change("n3", state=NodeState.UP, incarnation="n3#2", backfilling=True)
    cluster.run_until_stable()
    assert {node for node, _ in cluster.lacking(values)} == {"n1"}
    assert list(cluster.incomplete) == ["n1"]


@pytest.mark.slow
def test_a_loss_during_a_backfill_is_not_covered_by_it() -> None:
    cluster, values = backfilled()
    cluster.recover("n2", Tier.COLD)
    cluster.holds_reply = lambda reply: reply.kind is Kind.REPLICATE
    cluster.holds = lambda message: bool(getattr(message.fields, "backfilled", ()))
    cluster.tick()
    assert cluster.held
    cluster.recover("n2", Tier.HOT)
    cluster.release()
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_a_page_whose_disk_goes_out_after_it_was_read_does_not_count_as_sent() -> None:
    cluster, values = backfilled(200)
    cluster["n1"].holds_cold = True
    cluster.recover("n2", Tier.COLD)
    cluster.tick()
    cluster.fail("n1", Tier.COLD)
    cluster["n1"].holds_cold = False
    cluster.tick()
    cluster.recover("n1", Tier.COLD, keep=True)
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_a_backfill_is_never_far_ahead_of_the_confirmations() -> None:
    cluster, _ = backfilled(1500)
    cluster.recover("n2", Tier.COLD)
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    cluster.run_until_stable()
    assert 0 < cluster["n1"].shard.sender.backlog("n2") <= MAX_SENT_BYTES
    assert cluster["n1"].counter("slots_being_backfilled")


@pytest.mark.slow
def test_a_backfill_waits_for_the_receiver_s_disk_and_drops_nothing() -> None:
    cluster, values = backfilled(1500)
    cluster.recover("n2", Tier.COLD)
    cluster["n2"].holds_cold = True
    cluster.run_until_stable()
    assert cluster["n2"].shard.store.warm.size_bytes <= 2 * MAX_SENT_BYTES
    assert list(cluster.incomplete) == ["n2"]
    cluster["n2"].holds_cold = False
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_writers_wait_for_the_disk_of_a_replica_and_are_then_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_DISK_QUEUE_BYTES", 4 * MiB)
    cluster = Cluster()
    cluster["n2"].holds_cold = True
    names = cluster.keys_of("n1", "n2", count=200)
    rids = {name: cluster.store(name, name + noise(0)) for name in names}
    statuses = [cluster.answers.get(rid, (None,))[0] for rid in rids.values()]
    assert list(dict.fromkeys(statuses)) == [Status.OK, None, Status.RETRY]
    assert cluster.store(*cluster.keys_of("n1", "n3"), b"v") in cluster.answers
    cluster["n2"].holds_cold = False
    cluster.tick(times=3)
    taken = [name for name, rid in rids.items() if cluster.answers[rid][0] is Status.OK]
    assert cluster.lacking({name: name + noise(0) for name in taken}) == []
    assert cluster.answers[cluster.store(names[-1], b"v")][0] is Status.OK


@pytest.mark.slow
def test_a_replica_with_too_many_marks_slows_prefix_deletes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tiering, "MAX_TOMBSTONES", 2)
    cluster, _ = backfilled()
    cluster["n2"].holds_cold = True
    statuses = [cluster.ask("n1", DeletePrefix(key(f"p{n}"), 0))[0] for n in range(5)]
    assert statuses == [Status.OK] * 4 + [Status.RETRY]
    cluster["n2"].holds_cold = False
    cluster.tick(times=3)
    assert cluster.ask("n1", DeletePrefix(key("p"), 0))[0] is Status.OK


@pytest.mark.slow
def test_a_backfill_does_not_overwrite_a_write_made_while_it_read_the_key() -> None:
    cluster, values = backfilled()
    cluster.recover("n2", Tier.COLD)
    cluster["n1"].holds_cold = True
    cluster.tick()
    values |= cluster.fill([name for name in values if cluster.holders(name)[0] == "n1"], size=5)
    cluster["n1"].holds_cold = False
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_a_disk_that_was_replaced_by_an_empty_one_is_noticed_by_the_next_write() -> None:
    cluster, values = backfilled()
    cluster["n1"].cold.blocks.clear()
    values |= cluster.fill(map(key, range(1000, 1020)))
    assert list(cluster.incomplete) == ["n1"]
    cluster.run_until_stable()
    assert cluster.lacking(values) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_noticed", [True, False])
def test_reads_push_nothing_out_of_memory_while_the_disk_fails(is_noticed: bool) -> None:
    cluster, values = backfilled()
    cluster.run_until_stable()
    if is_noticed:
        cluster.fail("n1", Tier.COLD)
    else:  # its slots are incomplete, and its memory is not written to the disk
        cluster.recover("n1", Tier.COLD)
        cluster.holds = lambda message: message.kind in (Kind.BACKFILL, Kind.REPLICA_KEYS)
        cluster["n1"].holds_cold = True
    assert all(cluster.get(name) == value for _ in range(2) for name, value in values.items())
    cluster.fail("n1", Tier.COLD)
    cluster.tick()
    assert cluster["n1"].counter("remote_hits")
    assert cluster["n1"].counter("dropped") == 0
    assert cluster["n1"].shard.store.warm.size_bytes <= MiB


@pytest.mark.slow
@pytest.mark.parametrize(("lent", "drops"), [(tiering.LENT_WHILE_OUT_BYTES, False), (MiB, True)])
def test_entries_on_their_way_to_a_failing_disk_wait_in_memory(
    monkeypatch: pytest.MonkeyPatch, lent: int, drops: bool
) -> None:
    monkeypatch.setattr(tiering, "LENT_WHILE_OUT_BYTES", lent)
    cluster, values = backfilled()
    cluster.fail("n2", Tier.COLD)
    values |= cluster.fill(map(key, range(1000, 1150)))
    assert bool(cluster["n2"].counter("dropped")) is drops
    cluster.recover("n2", Tier.COLD, keep=True)
    assert bool(cluster.lacking(values)) is drops


# --- planned work -------------------------------------------------------------------------------


def drained(cluster: Cluster) -> list[str]:
    nodes = cluster.nodes.values()
    return [node.name for node in nodes if any(type(r) is DrainDone for r in node.reports)]


@pytest.mark.slow
def test_a_disk_is_drained_only_when_the_others_are_complete() -> None:
    cluster, values = backfilled()
    cluster.fail("n2", Tier.COLD)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING)
    cluster.run_until_stable()
    assert drained(cluster) == []
    cluster.recover("n2", Tier.COLD)
    cluster.run_until_stable()
    assert drained(cluster) == ["n1"]
    assert {name: cluster.get(name) for name in values} == values


def left_behind(cluster: Cluster, node: str) -> set[int]:
    return {r.left_behind for r in cluster[node].reports if isinstance(r, DrainDone)}


@pytest.mark.slow
def test_a_forced_drain_waits_until_it_gives_up_and_says_what_it_left() -> None:
    cluster, _ = backfilled()
    cluster.fail("n2", Tier.COLD)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING, drain_mode=DrainMode.FORCED)
    cluster.run_until_stable()
    assert not drained(cluster)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING, drain_mode=DrainMode.GIVEN_UP)
    cluster.run_until_stable()
    assert drained(cluster) == ["n1"]
    assert left_behind(cluster, "n1") == {cluster["n1"].counter("tier_lost")} != {0}


def draining_the_only_copies_while_they_are_out() -> tuple[Cluster, dict[bytes, bytes]]:
    """Ten values are only on the disk of n2, whose drain has waited long for that of n1."""
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=10), 500_000)
    cluster.run_until_stable()
    cluster.set_tier("n1", Tier.COLD, health=Health.DOWN, generation=2)
    cluster.set_tier("n2", Tier.COLD, admin=AdminState.DRAINING)
    cluster.tick(OUTAGE_S / 2, 3)
    cluster.fail("n2", Tier.COLD)
    cluster.run_until_stable()
    return cluster, values


@pytest.mark.slow
def test_a_disk_that_fails_for_a_moment_during_its_drain_loses_nothing() -> None:
    cluster, values = draining_the_only_copies_while_they_are_out()
    cluster.set_tier("n2", Tier.COLD, health=Health.UP)
    cluster.tick(OUTAGE_S / 2, 3)
    assert drained(cluster) == []
    cluster.recover("n1", Tier.COLD)
    cluster.run_until_stable()
    assert left_behind(cluster, "n2") == {0}
    assert {name: cluster.get(name) for name in values} == values


@pytest.mark.slow
@pytest.mark.parametrize("how", ["it stays out", "a backfill gives it up", "it comes back empty"])
def test_the_drain_of_a_dead_disk_ends_and_says_what_was_lost(how: str) -> None:
    cluster, values = draining_the_only_copies_while_they_are_out()
    if how == "it comes back empty":
        cluster.set_tier("n2", Tier.COLD, health=Health.UP, generation=9)
    elif how == "a backfill gives it up":
        cluster.recover("n1", Tier.COLD)
    cluster.tick(OUTAGE_S / 10, 10)
    assert left_behind(cluster, "n2") == {len(values)}


@pytest.mark.slow
@pytest.mark.parametrize("is_dead", [False, True])
def test_the_drain_of_a_whole_node_says_what_its_hand_over_has_lost(is_dead: bool) -> None:
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=10), 500_000)
    cluster.run_until_stable()
    for tier in Tier:
        cluster.set_tier("n2", tier, admin=AdminState.DRAINING)
    if is_dead:
        cluster.fail("n1", Tier.COLD)
        cluster.fail("n2", Tier.COLD)
        cluster.recover("n1", Tier.COLD)
    cluster.tick(OUTAGE_S / 10, 15)
    cluster.change("n2", handed_over=True)
    cluster.run_until_stable()
    assert left_behind(cluster, "n2") == {0, len(values) * is_dead}


@pytest.mark.slow
def test_a_dead_disk_is_drained_at_once_if_the_others_are_complete() -> None:
    cluster, _ = backfilled()
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING, health=Health.DOWN)
    cluster.tick()
    assert left_behind(cluster, "n1") == {0}


@pytest.mark.slow
@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM])
def test_memory_that_was_out_when_its_drain_began_is_moved_once_it_is_back(tier: Tier) -> None:
    cluster, values = backfilled()
    cluster.fail("n2", Tier.COLD)
    cluster.set_tier("n1", tier, admin=AdminState.DRAINING, health=Health.DOWN)
    cluster.holds = lambda message: True  # no backfill takes the entries elsewhere
    cluster.tick()
    cluster.set_tier("n1", tier, health=Health.UP)
    cluster.release()
    cluster.run_until_stable()
    assert left_behind(cluster, "n1") == {0}
    assert "n1" not in {node for node, _ in cluster.lacking(values)}


@pytest.mark.slow
def test_two_drains_do_not_rely_on_each_other() -> None:
    cluster, values = backfilled()
    for node in ("n2", "n1"):
        cluster.set_tier(node, Tier.COLD, admin=AdminState.DRAINING)
    assert not cluster["n2"].shard.is_fully_synced
    cluster.run_until_stable()
    cluster.set_tier("n2", Tier.COLD, admin=AdminState.OUT)
    cluster.run_until_stable()
    assert drained(cluster) == ["n2"]
    assert {name: cluster.get(name) for name in values} == values


def stopped() -> tuple[Cluster, dict[bytes, bytes]]:
    cluster, values = backfilled()
    cluster.change("n1", handed_over=True)
    cluster.change("n1", state=NodeState.DOWN, reason_code=ReasonCode.STOPPED)
    cluster.tick(1.0, 60)
    return cluster, values


@pytest.mark.slow
def test_a_restart_of_a_minute_copies_nothing_to_the_others() -> None:
    cluster, values = stopped()
    assert cluster["n2"].counter("backfill_waits_for_restart") == 1
    cluster.change(
        "n1", state=NodeState.UP, handed_over=False, incarnation="n1#2", backfilling=True
    )
    cluster.tick(RESTART_S, 3)
    copied = sum(node.counter("backfilled_entries") for node in cluster.nodes.values())
    cluster.change("n1", backfilling=False)
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})
    kept = cluster["n1"].counter("kept_entries")
    assert copied + kept == sum("n1" in cluster.holders(name) for name in values)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["it stays away", "another stops", "a tier is drained"])
def test_the_others_copy_a_stopped_nodes_share_when_they_cannot_wait_for_it(why: str) -> None:
    cluster, values = stopped()
    if why == "it stays away":
        cluster.tick(RESTART_S)
    elif why == "another stops":
        cluster["n2"].shard.sender.contact.ping_received("n3", 0, True)
    else:
        cluster.set_tier("n3", Tier.WARM, admin=AdminState.DRAINING)
    cluster.run_until_stable()
    assert "n2" not in {node for node, _ in cluster.lacking(values)}


@pytest.mark.slow
@pytest.mark.parametrize("why", ["its disk is out", "it takes too long"])
def test_the_others_copy_if_the_node_is_back_but_cannot_be_backfilled(why: str) -> None:
    cluster, values = stopped()
    cluster.change(
        "n1", state=NodeState.UP, handed_over=False, incarnation="n1#2", backfilling=True
    )
    if why == "its disk is out":
        cluster.fail("n1", Tier.COLD)
    else:
        cluster.tick(EXPECTED_BACKFILL_S)
    cluster.run_until_stable()
    assert {node for node, _ in cluster.lacking(values)} <= {"n1"}
    assert set(cluster.incomplete) <= {"n1"}


@pytest.mark.slow
@pytest.mark.parametrize("tier", TIERS)
def test_a_backfill_waits_for_a_tier_that_has_the_only_copies(tier: Tier) -> None:
    cluster, values = stopped()
    cluster.fail("n2", tier)
    cluster.change(
        "n1", state=NodeState.UP, handed_over=False, incarnation="n1#2", backfilling=True
    )
    cluster.run_until_stable()
    cluster.recover("n2", tier, keep=True)
    cluster.run_until_stable()
    cluster.change("n1", backfilling=False)
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


def only_on_a_disk_that_is_out() -> tuple[Cluster, dict[bytes, bytes]]:
    """n1 has a new disk, and the one of its replica has failed."""
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=10), 500_000)
    cluster.run_until_stable()
    cluster.fail("n2", Tier.COLD)
    cluster.recover("n1", Tier.COLD)
    cluster.run_until_stable()
    return cluster, values


@pytest.mark.slow
def test_an_owners_backfill_waits_for_the_tier_of_its_replica() -> None:
    cluster, values = only_on_a_disk_that_is_out()
    cluster.recover("n2", Tier.COLD, keep=True)
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_an_owners_backfill_does_not_wait_for_ever() -> None:
    cluster, _ = only_on_a_disk_that_is_out()
    assert "n1" in cluster.incomplete
    cluster.tick(OUTAGE_S)
    cluster.run_until_stable()
    assert "n1" not in cluster.incomplete


@pytest.mark.slow
def test_an_owner_gets_what_its_backfill_has_passed_over_when_the_disk_returns() -> None:
    cluster, values = only_on_a_disk_that_is_out()
    cluster.tick(OUTAGE_S)
    cluster.run_until_stable()
    cluster.recover("n2", Tier.COLD, keep=True)
    cluster.run_until_stable()
    assert (cluster.lacking(values), cluster.incomplete) == ([], {})


@pytest.mark.slow
@pytest.mark.parametrize("has_lost", [False, True], ids=["whole", "lacking"])
def test_replicas_are_backfilled_after_a_long_outage_only_if_none_was_whole(has_lost: bool) -> None:
    cluster = Cluster(replicas=3)
    values = cluster.fill(cluster.keys_of("n1", "n2", "n3", count=10), 500_000)
    cluster.run_until_stable()
    cluster.fail("n1", Tier.COLD)
    for node in ("n3", "n2") if has_lost else ("n3",):
        cluster.set_tier(node, Tier.COLD, generation=9, health=Health.DOWN)
    for node in ("n3", "n2") if has_lost else ("n3",):
        cluster.recover(node, Tier.COLD)
    cluster.tick(OUTAGE_S / 2, 3)
    cluster.run_until_stable()
    before = cluster["n2"].shard.store.completeness.loss_number
    cluster.recover("n1", Tier.COLD, keep=True)
    cluster.run_until_stable()
    assert cluster.lacking(values) == []
    assert (cluster["n2"].shard.store.completeness.loss_number > before) is has_lost


def test_a_delete_by_pattern_reaches_the_rows_on_the_disk_of_a_replica() -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    record = Record(name, 1, PERSISTENT, b"old")
    replica = cluster["n2"].shard.store
    replica.ledger_index.is_used = True
    cluster.run_until_stable()
    assert replica.ledger_index.persist(record, slot_of(name), NEVER, is_in_hot=False)
    cluster.run_until_stable()
    cluster.fail("n2", Tier.COLD)
    cluster.ask("n1", DeletePrefix(Selection(name[:-1], "?").encode(), 0))
    cluster.recover("n2", Tier.COLD, keep=True)
    assert cluster.lacking({name: b"old"}) == [("n1", name), ("n2", name)]


def test_an_owner_gets_back_a_write_that_it_lost_before_its_replica_had_it() -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    written = cluster.store(name, b"new")
    cluster.fail("n1", Tier.HOT)
    cluster.recover("n1", Tier.HOT)
    cluster.tick(0.05, 3)
    cluster.release()
    cluster.run_until_stable()
    assert cluster.answers[written][0] is Status.OK
    assert (cluster.lacking({name: b"new"}), cluster.incomplete) == ([], {})


@pytest.mark.slow
def test_an_unplaced_disk_is_not_waited_for_and_needs_nothing_when_it_returns() -> None:
    cluster, values = backfilled(12, 500_000)
    cluster.fail("n1", Tier.COLD)
    members = [
        replace(m, disk_excluded_version=1) if m.id == "n1" else m for m in cluster.map.members
    ]
    cluster.use(tuple(members), is_new_ring=False)
    cluster.run_until_stable()
    assert {node for node, _ in cluster.lacking(values)} == {"n1"}
    assert cluster.incomplete.keys() <= {"n1"}
    cluster.recover("n1", Tier.COLD, keep=True)
    assert cluster.lacking(values) == []
