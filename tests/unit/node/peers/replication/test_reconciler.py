"""Full disks: the holders of a slot agree on what is worth keeping."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key, noise, put
from tiercluster.cluster.protocol.messages import (
    Delete,
    Kind,
    OfferRows,
    OpKind,
    Replicate,
    RowsEvicted,
    RowState,
    RowStates,
    WantRows,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common import tasks
from tiercluster.node.common.effects import ToPeer
from tiercluster.node.common.tier_index import GONE
from tiercluster.node.peers.replication import backfill, intake, offers
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.reads import MAX_SLOW_READS, SAMPLED_READS, RecentReads
from tiercluster.node.store.ledger.worths import hits_of_worth
from tiercluster.node.store.second_copies import SHORT_OUTAGE_S
from tiercluster.tiermap import AdminState, Health, NodeState, Tier
from tiercluster.values.encodings import PERSISTENT

from .persistent_values import HOUR, SECOND, SIZE, named, total, write


def copies(cluster: Cluster, name: bytes) -> int:
    stores = (cluster[node].shard.store for node in cluster.holders(name))
    return sum(store.tier_of(name, slot_of(name), cluster.now) != GONE for store in stores)


def lacking(cluster: Cluster) -> int:
    return total(cluster, "rows_to_copy") + total(cluster, "values_at_risk")


def read(cluster: Cluster, names: list[bytes], times: int) -> None:
    for name in names * times:
        assert cluster.get(name)
    cluster.tick(0.3)


def full_cluster() -> tuple[Cluster, list[bytes]]:
    """With its costly and its much-read keys."""
    cluster = Cluster(cold=MiB)
    costly = write(cluster, named("costly", 4), HOUR)
    popular = write(cluster, named("popular", 4))
    read(cluster, popular, times=10)
    write(cluster, named("cheap", 45))
    return cluster, costly + popular


@pytest.mark.slow
def test_replicas_keep_what_is_costly_or_read_and_follow_the_evictions_of_owners() -> None:
    cluster, precious = full_cluster()
    cluster.run_until_stable()
    assert {copies(cluster, name) for name in precious} == {2}
    assert {copies(cluster, name) for name in named("cheap", 45)} == {0, 2}
    assert lacking(cluster) == 0


@pytest.mark.slow
def test_precious_values_take_the_room_of_cheap_ones_only_once_an_outage_is_long() -> None:
    cluster, precious = full_cluster()
    cluster.change("n3", state=NodeState.DOWN)
    evicted = total(cluster, "evicted")
    cluster.tick(1.0, int(SHORT_OUTAGE_S) - 1)
    assert total(cluster, "evicted") == evicted
    cluster.tick(0.25, 40)
    assert {copies(cluster, name) for name in precious} == {2}
    assert (cluster.incomplete, lacking(cluster)) == ({}, 0)


@pytest.mark.slow
def test_slots_that_found_no_room_in_a_short_outage_are_backfilled_as_soon_as_it_ends() -> None:
    cluster, _ = full_cluster()
    cluster.change("n3", state=NodeState.DOWN)
    cluster.run_until_stable()
    assert cluster.incomplete
    cluster.change("n3", state=NodeState.LEFT)
    cluster.run_until_stable()
    assert cluster.incomplete == {}


@pytest.mark.slow
def test_a_second_copy_never_evicts_its_equal_and_its_lack_is_counted() -> None:
    cluster = Cluster(cold=MiB)
    names = write(cluster, named("costly", 20), HOUR)
    names = [name for name in names if copies(cluster, name)]
    cluster.change("n3", state=NodeState.DOWN)
    cluster.tick(1.0, 2 * int(SHORT_OUTAGE_S))
    counts = [copies(cluster, name) for name in names]
    assert (set(counts), cluster.incomplete) == ({1, 2}, {})
    assert total(cluster, "values_at_risk") == counts.count(1)


@pytest.mark.slow
def test_the_log_takes_second_copies_only_into_free_room() -> None:
    cluster = Cluster(cold=MiB)
    write(cluster, named("volatile", 90), flags=0)
    evicted = total(cluster, "evicted") - cluster["n3"].counter("evicted")
    cluster.change("n3", state=NodeState.DOWN)
    cluster.tick(1.0, 2 * int(SHORT_OUTAGE_S))
    assert total(cluster, "evicted") <= evicted + 4 < evicted + total(cluster, "copies_declined")
    assert cluster.incomplete == {}


@pytest.mark.slow
def test_a_small_replica_evicts_alone_and_its_owner_keeps_the_value_and_counts_it() -> None:
    cluster = Cluster(n2=MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=25), HOUR)
    cluster.run_until_stable()
    single = [name for name in names if copies(cluster, name) == 1]
    assert all(map(cluster.get, names))
    assert cluster["n1"].counter("values_at_risk") == len(single) >= 8


@pytest.mark.slow
def test_an_owner_that_is_short_of_space_leaves_its_replicas_their_copies() -> None:
    cluster = Cluster()
    names = write(cluster, cluster.keys_of("n1", "n2", count=30), HOUR)
    cluster["n1"].shard.store.note_space(MiB // 2)
    cluster.run_until_stable()
    assert cluster["n1"].counter("evicted") > 10
    assert (cluster.incomplete, cluster["n2"].counter("evicted")) == ({}, 0)
    assert all(map(cluster.get, names))
    cluster["n1"].shard.store.note_space(2**40)
    cluster.run_until_stable()
    assert {copies(cluster, name) for name in names} == {2}


@pytest.mark.slow
def test_a_disk_that_had_shrunk_too_gets_back_its_cheap_copies_when_it_has_grown() -> None:
    cluster = Cluster()
    names = write(cluster, cluster.keys_of("n1", "n2", count=22))
    store = cluster["n1"].shard.store
    store.note_space(MiB // 2)
    cluster.tick(0.25, 2)
    assert 1 in {copies(cluster, name) for name in names}
    store.budget.capacity //= 2
    store.note_space(2**40)
    store.budget.capacity *= 2
    cluster.tick(0.25, 4)
    assert {copies(cluster, name) for name in names} == {2}


@pytest.mark.slow
def test_a_value_that_is_read_gets_back_the_copy_that_was_evicted() -> None:
    cluster = Cluster(n2=MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=25))
    name = next(name for name in names if copies(cluster, name) == 1)
    read(cluster, [name], times=5)
    cluster.run_until_stable()
    assert copies(cluster, name) == 2


@pytest.mark.slow
def test_a_value_that_is_read_gets_its_second_copy_though_its_owner_has_no_disk() -> None:
    cluster = Cluster()
    (name,) = write(cluster, cluster.keys_of("n1", "n2"))
    cluster.fail("n1", Tier.COLD)
    cluster.change("n1", disk_excluded_version=1)
    cluster.tick(0.25, 4)
    for node in "n1", "n3":
        cluster[node].shard.store.forget(name, slot_of(name))
    cluster["n1"].shard.store.note_dropped(slot_of(name), cluster.now)
    for _ in range(5):
        read(cluster, [name], times=1)
    cluster.tick(0.25, 4)
    assert cluster["n3"].shard.store.ledger_index.find(name, slot_of(name))


@pytest.mark.slow
@pytest.mark.parametrize(("max_undecided", "single"), [(8192, range(1)), (1, range(1, 8))])
def test_the_eviction_of_a_young_row_is_followed_once_its_lack_is_confirmed(
    monkeypatch: pytest.MonkeyPatch, max_undecided: int, single: range
) -> None:
    monkeypatch.setattr(offers, "MAX_EVICTION_CANDIDATES", max_undecided)
    cluster = Cluster(cold=MiB, n1=MiB + 2 * SIZE)
    names = cluster.keys_of("n1", "n2", count=20)
    for number, name in enumerate(names):
        value = noise(number, SIZE)
        cluster.send("n1", replace(put(name, value), flags=bytes((HOUR,))), value)
        cluster.tick(0.01)
    cluster.tick(0.05, 50)
    counts = [copies(cluster, name) for name in names]
    assert counts.count(2) >= 12
    assert lacking(cluster) == counts.count(1) in single


@pytest.mark.slow
def test_a_row_that_is_newer_than_the_one_that_a_replica_has_evicted_stays() -> None:
    cluster = Cluster(cold=MiB)
    name, *others = cluster.keys_of("n1", "n2", count=20)
    write(cluster, others, HOUR)
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    value = noise(0, SIZE)
    cluster.send("n1", replace(put(name, value), flags=bytes((HOUR,))), value)
    cluster["n1"].shard.reconciler.handle(RowsEvicted((name,), MiB, False), cluster.now)
    cluster.tick(0.05, 6)
    cluster.release()
    cluster.tick(0.25, 6)
    assert (copies(cluster, name), lacking(cluster)) == (2, 0)


def limit(cluster: Cluster, size_bytes: int) -> None:
    """Give the namespace of all keys a quota."""
    cluster.map = replace(cluster.map, quotas=((b"", size_bytes),))
    cluster.use(cluster.map.members, is_new_ring=False)


@pytest.mark.slow
def test_in_a_namespace_with_a_quota_a_declined_copy_is_counted_and_handed_over() -> None:
    cluster = Cluster(n2=MiB)
    limit(cluster, 32 * MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=22), HOUR)
    cluster.run_until_stable()
    single = [name for name in names if copies(cluster, name) == 1]
    assert cluster["n1"].counter("last_copies") == lacking(cluster) == len(single) > 0
    cluster.change("n1", disk_excluded_version=1)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING)
    cluster.run_until_stable()
    assert all(cluster["n3"].shard.store.ledger_index.find(name, slot_of(name)) for name in single)


def test_in_a_namespace_with_a_quota_a_new_holder_learns_the_hits_of_a_row() -> None:
    cluster = Cluster()
    limit(cluster, 32 * MiB)
    (name,) = write(cluster, cluster.keys_of("n1", "n2"))
    read(cluster, [name], times=10)
    cluster.holds = lambda message: message.kind is Kind.REPLICA_VERSIONS
    cluster.change("n2", state=NodeState.DOWN)
    cluster.tick(0.05, 4)
    cluster.release()
    cluster.tick(0.05, 4)
    assert hits_of_worth(cluster["n3"].shard.store.ledger_index.worth(name, slot_of(name))) == 10


@pytest.mark.slow
def test_a_quota_that_is_full_of_costly_rows_neither_takes_one_back_nor_counts_it() -> None:
    cluster = Cluster()
    limit(cluster, MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=20), HOUR)
    cluster.run_until_stable()
    store = cluster["n2"].shard.store
    assert not store.ledger_index.find(names[0], slot_of(names[0]))
    worth = store.ledger_index.worth(names[-1], slot_of(names[-1]))
    offer = OfferRows((names[0],), (worth,), False)
    _, answer, _ = cluster["n2"].shard.reconciler.handle(offer, cluster.now)
    assert answer == RowStates(bytes((RowState.HELD,)))


def test_a_burst_of_cheap_rows_that_waited_for_the_disk_evicts_no_costly_one() -> None:
    cluster = Cluster(count=1, cold=MiB)
    costly = write(cluster, named("costly", 4), HOUR)
    cluster["n1"].holds_cold = True
    for number, name in enumerate(named("cheap", 20)):
        value = noise(number, SIZE)
        cluster.send("n1", replace(put(name, value), flags=bytes((PERSISTENT,))), value)
    cluster["n1"].holds_cold = False
    cluster.tick(0.3, 3)
    assert all(map(cluster.get, costly))


def test_a_returning_member_gives_a_backfilled_row_the_hits_that_were_offered_before() -> None:
    cluster = Cluster()
    (name,) = write(cluster, cluster.keys_of("n1", "n2"))
    cluster.change("n2", state=NodeState.DOWN)
    read(cluster, [name], times=10)
    cluster["n2"].shard.store.forget(name, slot_of(name))
    cluster.holds = lambda message: message.kind is Kind.REPLICA_VERSIONS
    cluster.change("n2", state=NodeState.UP, backfilling=True, incarnation="n2#2")
    cluster.tick(0.05, 2)
    cluster.release()
    cluster.tick(0.05, 2)
    assert hits_of_worth(cluster["n2"].shard.store.ledger_index.worth(name, slot_of(name))) == 10


def test_a_row_keeps_its_hits_when_a_new_owner_resends_the_copy_that_it_has_just_got() -> None:
    cluster = Cluster(replicas=3)
    # The second write tells the replicas that all have the first.
    name, _ = write(cluster, cluster.keys_of("n1", "n2", "n3", count=2))
    read(cluster, [name], times=10)
    cluster["n1"].shard.reconciler.handle(WantRows("n2", (name,)), cluster.now)
    cluster.holds = lambda message: message.node == "n1"
    cluster.run()
    cluster.change("n1", state=NodeState.DOWN)
    assert hits_of_worth(cluster["n3"].shard.store.ledger_index.worth(name, slot_of(name))) == 10


def test_a_row_keeps_its_hits_when_its_write_is_resent_but_not_when_it_is_overwritten() -> None:
    cluster = Cluster(replicas=3)
    (name,) = write(cluster, cluster.keys_of("n1", "n2", "n3", count=1))
    read(cluster, [name], times=10)
    cluster.tick(0.3, 5)  # until the replicas have heard of the reads
    ledger = cluster["n3"].shard.store.ledger_index
    cluster.change("n1", state=NodeState.DOWN)
    assert hits_of_worth(ledger.worth(name, slot_of(name))) == 10
    write(cluster, [name])
    assert hits_of_worth(ledger.worth(name, slot_of(name))) == 0


def test_an_entry_that_waits_in_memory_for_its_disk_keeps_the_hits_that_it_is_told_of() -> None:
    cluster = Cluster()
    cluster.fail("n2", Tier.COLD)
    (name,) = write(cluster, cluster.keys_of("n1", "n2"))
    read(cluster, [name], times=10)
    cluster.holds = lambda message: message.kind is Kind.OFFER_ROWS
    cluster.recover("n2", Tier.COLD, keep=True)
    cluster.tick(0.1, 5)
    assert hits_of_worth(cluster["n2"].shard.store.ledger_index.worth(name, slot_of(name))) == 10


@pytest.mark.slow
def test_a_much_read_value_gets_its_copy_on_a_disk_full_of_values_that_were_read_once() -> None:
    cluster = Cluster(n2=MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=20))
    read(cluster, names, times=1)
    name = next(name for name in names if copies(cluster, name) == 1)
    read(cluster, [name], times=3)
    cluster.run_until_stable()
    assert (copies(cluster, name), lacking(cluster)) == (2, 0)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["drain", "stop"])
def test_last_copies_evict_costly_values_only_if_their_disk_does_not_return(way: str) -> None:
    cluster = Cluster(n2=MiB)
    names = cluster.keys_of("n1", "n2", count=22)
    (name,) = write(cluster, names[:1], SECOND)
    write(cluster, names[1:], HOUR)
    for other in names[1:]:
        if copies(cluster, other) == 1:
            cluster["n1"].shard.store.forget(other, slot_of(other))
    cluster.run_until_stable()
    assert (copies(cluster, name), cluster["n1"].counter("values_at_risk")) == (1, 1)
    if way == "drain":
        cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING)
    cluster.change("n1", stopping=True)
    cluster.run_until_stable()
    assert copies(cluster, name) == {"drain": 2, "stop": 1}[way]
    assert cluster["n1"].counter("values_at_risk") == 0
    assert way == "drain" or cluster["n2"].shard.store.completeness.may_be_missing_entries(
        slot_of(name)
    )


@pytest.mark.slow
def test_last_copies_go_to_a_stand_in_with_room_and_evict_nothing_from_a_full_holder() -> None:
    cluster = Cluster(n2=MiB)
    names = write(cluster, cluster.keys_of("n1", "n2", count=22), HOUR)
    cluster.run_until_stable()
    evicted = cluster["n2"].counter("evicted")
    cluster.change("n1", disk_excluded_version=1)
    cluster.set_tier("n1", Tier.COLD, admin=AdminState.DRAINING)
    cluster.run_until_stable()
    assert (cluster["n1"].counter("last_copies"), cluster["n2"].counter("evicted")) == (0, evicted)
    assert min(copies(cluster, name) for name in names) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [{"health": Health.DOWN}, {"suspect": True}, {"is_read_only": True}], ids=str
)
def test_valuable_rows_are_at_risk_at_once_if_their_other_disk_is_out(
    fault: dict[str, object],
) -> None:
    cluster = Cluster()
    names = cluster.keys_of("n1", "n2", count=6)
    write(cluster, names[:2], HOUR)
    write(cluster, names[2:5])
    cluster.set_tier("n2", Tier.COLD, **fault)
    assert (total(cluster, "values_at_risk"), cluster["n1"].counter("last_copies")) == (2, 2)
    write(cluster, names[5:], HOUR)
    assert total(cluster, "values_at_risk") == 3
    cluster.change("n2", disk_excluded_version=1)
    cluster.run_until_stable()
    assert lacking(cluster) == 0


def test_an_eviction_that_the_next_offer_makes_up_for_is_never_reported() -> None:
    cluster = Cluster()
    (name,) = write(cluster, cluster.keys_of("n1", "n2"), HOUR)
    cluster.run_until_stable()
    cluster["n2"].shard.store.forget(name, slot_of(name))
    cluster["n1"].shard.reconciler.handle(RowsEvicted((name,), 0, True), cluster.now)
    while copies(cluster, name) < 2:
        assert lacking(cluster) == 0
        cluster.tick(0.05)


def test_a_value_too_large_for_its_replica_is_counted_and_holds_up_no_stop() -> None:
    cluster = Cluster()
    cluster["n2"].shard.store.budget.largest = SIZE // 2
    write(cluster, cluster.keys_of("n1", "n2"), HOUR)
    cluster.run_until_stable()
    assert (lacking(cluster), cluster["n1"].counter("rows_too_large")) == (1, 1)
    cluster.change("n1", stopping=True)
    cluster.run_until_stable()
    assert cluster["n1"].shard.reconciler.rows_to_copy == 0


def test_without_replicas_each_valuable_row_is_a_last_copy_but_none_is_at_risk() -> None:
    cluster = Cluster(replicas=1, cold=4 * MiB)
    names = cluster.keys_of("n1", count=5)
    write(cluster, names[3:])
    spare_bytes = cluster["n1"].counter("spare_bytes")
    write(cluster, names[:3], HOUR)
    assert (lacking(cluster), total(cluster, "last_copies")) == (0, 3)
    assert total(cluster, "last_copy_bytes") == pytest.approx(3 * SIZE, rel=0.1)
    assert spare_bytes - cluster["n1"].counter("spare_bytes") == pytest.approx(3 * SIZE, rel=0.1)


@pytest.mark.slow
def test_a_new_holder_is_sent_the_most_valuable_rows_first_and_each_once() -> None:
    def note(message: ToPeer) -> bool:
        if isinstance(fields := message.fields, Replicate) and message.node == "n3":
            ops = zip(fields.keys, fields.kinds, strict=True)
            sent.extend(name for name, kind in ops if kind == OpKind.COPY)
        return message.kind is Kind.REPLICA_VERSIONS  # the backfill is slow to begin

    cluster, sent = Cluster(), list[bytes]()
    names = cluster.keys_of("n1", "n2", count=9)
    for at, flags in enumerate((PERSISTENT, SECOND, HOUR)):
        write(cluster, names[at::3], flags)
    cluster.holds = note
    cluster.change("n2", state=NodeState.DOWN)
    cluster.tick(0.05, 10)
    assert [set(sent[:3]), set(sent[3:])] == [set(names[2::3]), set(names[1::3])]
    cluster.release()
    cluster.run_until_stable()
    assert (cluster["n1"].counter("backfilled_entries"), cluster.incomplete) == (9, {})


@pytest.mark.slow
def test_wishes_and_repairs_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "MAX_WANTED", 2)
    monkeypatch.setattr(backfill, "MAX_WANTED", 2)
    cluster = Cluster()
    names = write(cluster, cluster.keys_of("n1", "n2", count=5), HOUR)
    cluster["n1"].shard.reconciler.handle(WantRows("n2", tuple(names)), cluster.now)
    cluster.run()
    assert cluster["n1"].counter("backfilled_entries") == 2
    cluster.change("n2", state=NodeState.DOWN)
    cluster.run_until_stable()
    assert {copies(cluster, name) for name in names} == {2}


def test_rows_are_offered_to_only_so_many_members_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "MAX_CALLS", 1)
    cluster = Cluster(replicas=3)
    (name,) = write(cluster, cluster.keys_of("n1", "n2", "n3"), HOUR)
    for node in "n2", "n3":
        cluster[node].shard.store.forget(name, slot_of(name))
    cluster.holds = lambda message: message.kind is Kind.OFFER_ROWS
    cluster["n1"].shard.reconciler.handle(RowsEvicted((name,), 0, True), cluster.now)
    cluster.tick(0.05, 6)
    assert len(cluster.held) == 1
    cluster.release()
    cluster.tick(0.05, 6)
    assert copies(cluster, name) == 3


def test_only_so_many_reads_are_counted() -> None:
    recent = RecentReads()
    recent.sample([b"hot"] * (SAMPLED_READS + 1))
    for _ in range(MAX_SLOW_READS + 1):
        recent.note_slow(b"cold")
    counts = recent.pop(0.0, is_wanted=True)
    while recent.is_due(1.0):
        counts += recent.pop(0.0, is_wanted=True)
    assert counts == {b"hot": SAMPLED_READS, b"cold": MAX_SLOW_READS}


@pytest.mark.slow
def test_rows_without_room_are_not_offered_again_at_once_because_a_few_found_some() -> None:
    cluster, offers = Cluster(cold=MiB), list[ToPeer]()
    names = [key(number) for number in range(420)]
    for number, name in enumerate(names):
        fields = replace(put(name, noise(number, 3000)), flags=bytes((HOUR,)))
        cluster.send(cluster.holders(name)[0], fields, noise(number, 3000))
        cluster.tick(0.1)
    cluster.change("n3", state=NodeState.DOWN)
    cluster.tick(1.0, int(SHORT_OUTAGE_S) - 1)
    cluster.holds = lambda message: message.kind == Kind.OFFER_ROWS and bool(offers.append(message))
    cluster.tick(0.5, 10)
    offers.clear()
    for name in names[:40]:
        cluster.send(cluster.holders(name)[0], Delete((name,)))
        cluster.tick(0.5)
    assert total(cluster, "values_at_risk") > 50
    assert len(offers) < 10
