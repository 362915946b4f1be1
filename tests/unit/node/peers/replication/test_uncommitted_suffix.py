"""When an owner goes, its replicas become equal again, and neither gives up what it has."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import CLIENT, handle, key, put, transaction
from tiercluster.cluster.protocol.messages import (
    Delete,
    DeletePrefix,
    Fields,
    Get,
    Kind,
    Peek,
    Request,
    Status,
    Touch,
    Transact,
)
from tiercluster.cluster.protocol.routing import ring_of, slot_of
from tiercluster.node.common.effects import Origin
from tiercluster.node.peers.replication import sender, stream
from tiercluster.node.peers.replication.replica_state import CopyEvent
from tiercluster.node.redis import owner
from tiercluster.node.redis.changes import pack_words
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import MapState, NodeState, Tier

CHANGES = ("set", "delete", "touch", "prefix", "set, touch", "set, prefix", "prefix, set")


def three() -> tuple[Cluster, bytes]:
    cluster = Cluster(replicas=3)
    (name,) = cluster.keys_of("n1", "n2", "n3")
    cluster.fill([name], 10)
    return cluster, name


def change(cluster: Cluster, name: bytes, changes: str, at: str = "n1") -> None:
    requests: dict[str, tuple[Fields, bytes]] = {
        "set": (put(name, b"new"), b"new"),
        "delete": (Delete((name,)), b""),
        "touch": (Touch((name,), 500.0), b""),
        "prefix": (DeletePrefix(name, 0), b""),
    }
    for one in changes.split(", "):
        cluster.send(at, *requests[one])


def dies(cluster: Cluster, node: str) -> None:
    cluster.held.clear()
    cluster.holds = lambda message: message.node == node
    cluster.change(node, state=NodeState.DOWN)


def entry(cluster: Cluster, node: str, name: bytes) -> tuple[bytes, float] | None:
    found = cluster[node].shard.store.hot_entry(name, slot_of(name), cluster.now)
    return found and (found.value, found.expires)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("changes", CHANGES)
def test_a_new_owner_sends_on_the_changes_that_only_it_got(changes: str) -> None:
    cluster, name = three()
    cluster.holds = lambda message: message.node == "n3"
    change(cluster, name, changes)
    expected = entry(cluster, "n2", name)
    assert entry(cluster, "n3", name) != expected
    dies(cluster, "n1")
    assert entry(cluster, "n2", name) == entry(cluster, "n3", name) == expected


@pytest.mark.slow_after_first
@pytest.mark.parametrize("changes", CHANGES)
def test_a_replica_that_is_ahead_of_the_new_owner_is_backfilled(changes: str) -> None:
    cluster, name = three()
    cluster.fill(cluster.keys_of("n1", "n2", "n3", count=2)[1:], 10)  # says that all is replicated
    expected = entry(cluster, "n2", name)
    cluster.holds = lambda message: message.node == "n2"
    change(cluster, name, changes)
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert entry(cluster, "n2", name) == entry(cluster, "n3", name) == expected
    assert not cluster["n3"].shard.sender.uncommitted.pop_divergent_writes({slot_of(name)})


@pytest.mark.slow
def test_a_key_that_the_new_owner_never_got_is_forgotten() -> None:
    cluster = Cluster(replicas=3)
    (name,) = cluster.keys_of("n1", "n2", "n3")
    cluster.holds = lambda message: message.node == "n2"
    change(cluster, name, "set")
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert entry(cluster, "n3", name) is None


def with_pair() -> tuple[Cluster, list[bytes], dict[bytes, bytes]]:
    """Two keys of one slot, in the order of a backfill, and their replicated values."""
    cluster = Cluster(replicas=3)
    tags = ([key(f"{{{tag}}}{end}") for end in "ab"] for tag in range(100))
    pair = next(pair for pair in tags if cluster.holders(pair[0]) == ("n1", "n2", "n3"))
    pair.sort(key=KeyHashes().position_of)
    return cluster, pair, cluster.fill([*pair, *cluster.keys_of("n1", "n2", "n3")], 10)


def transact(cluster: Cluster, pair: list[bytes], first: str = "SET {} both") -> None:
    commands = first.format(pair[0][1:].decode()), f"SET {pair[1][1:].decode()} both"
    cluster.send("n1", *transaction(*commands))


def dies_and_nobody_backfills(cluster: Cluster) -> None:
    cluster.held.clear()
    cluster.holds = lambda message: message.node == "n1" or message.kind is Kind.BACKFILL
    cluster.change("n1", state=NodeState.DOWN)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("first", ["SET {} both", "DEL {}"])
def test_a_backfill_that_is_cut_short_leaves_no_half_of_a_transaction(
    first: str, goes_on: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "MESSAGE_OPS", 1)
    cluster, pair, earlier = with_pair()
    cluster.holds = lambda message: message.node == "n2"
    transact(cluster, pair, first)
    cluster.held.clear()
    cluster.holds = lambda message: pair[1] in getattr(message.fields, "keys", ())
    cluster.change("n1", state=NodeState.DOWN)
    cluster.run_until_stable()
    assert entry(cluster, "n3", pair[0]) == (earlier[pair[0]], NEVER)
    if goes_on:
        cluster.release()
        cluster.run_until_stable()
        assert cluster.lacking(earlier) == []
    else:
        dies(cluster, "n2")
        assert entry(cluster, "n3", pair[1]) is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize("changes", ["set", "delete", "touch"])
@pytest.mark.parametrize("first", ["SET {} both", "DEL {}", "EXPIRE {} 9"])
@pytest.mark.parametrize("lacks", ["n2", "n3", "nobody"])
def test_a_replica_keeps_a_transaction_beside_a_later_write_only_if_its_new_owner_has_it(
    lacks: str, first: str, changes: str
) -> None:
    cluster, pair, _ = with_pair()
    cluster.holds = lambda message: message.node == lacks
    transact(cluster, pair, first)
    dies_and_nobody_backfills(cluster)
    change(cluster, pair[0], changes, at="n2")
    assert entry(cluster, "n3", pair[1]) == (b"both", NEVER)  # it may be the only copy
    dies(cluster, "n2")
    assert entry(cluster, "n3", pair[1]) == (None if lacks == "n2" else (b"both", NEVER))
    if lacks == "n2":
        assert cluster["n3"].shard.store.completeness.lacks_for_good(slot_of(pair[1]))


def test_an_owner_that_is_new_to_a_slot_gets_the_last_transaction_from_its_replica() -> None:
    cluster, pair, _ = with_pair()
    transact(cluster, pair)
    shard = cluster["n2"].shard
    shard.replica_state.epoch += 1
    # No short history of maps makes an owner of a node that has just begun its copy anew.
    shard.replica_state._begin(slot_of(pair[0]), CopyEvent.GAINED)  # noqa: SLF001
    shard.store.set_min_epochs(shard.replica_state.min_epochs, shard.replica_state.epoch)
    dies_and_nobody_backfills(cluster)
    change(cluster, pair[0], "set", at="n2")
    assert cluster.ask("n2", Get(tuple(pair)))[2] == b"new" + b"both"


@pytest.mark.parametrize("is_transaction", [True, False])
def test_a_new_owner_whose_tier_fails_adopts_no_half_of_a_transaction(is_transaction: bool) -> None:
    cluster, pair, _ = with_pair()
    cluster.holds = lambda message: message.node == "n2"
    if is_transaction:
        transact(cluster, pair)
    else:
        for name in pair:
            change(cluster, name, "set")
    dies_and_nobody_backfills(cluster)
    cluster.fail("n2", Tier.HOT)
    assert cluster.answers[cluster.send("n2", Get((pair[0],)))][2] == (
        b"" if is_transaction else b"new"
    )
    assert cluster["n2"].shard.replica_state.slots_lost == is_transaction


@pytest.mark.parametrize("is_new", [False, True])
def test_the_retry_of_an_exec_that_is_aborted_removes_its_first_attempt(is_new: bool) -> None:
    cluster = Cluster(replicas=3)
    name, other = cluster.keys_of("n1", "n2", "n3", count=2)
    cluster.fill([other] if is_new else [name, other], 10)
    expected = entry(cluster, "n2", name)
    cluster.holds = lambda message: message.node == "n2"
    change(cluster, name, "set")
    cluster.held.clear()
    cluster.holds = lambda message: message.kind is Kind.BACKFILL
    cluster.change("n1", state=NodeState.DOWN)
    assert retry_of_exec(cluster, name) is Status.OK
    assert entry(cluster, "n3", name) == expected


def retry_of_exec(cluster: Cluster, name: bytes) -> Status:
    """At n2, where the key is not watched."""
    fields, body = Transact((name,), (), 2, stamps=(1,)), pack_words([])
    retry = Request(Kind.TRANSACT, 99, cluster.map.version, 0, CLIENT, False, fields, body)
    origin = Origin(CLIENT, 99, Kind.TRANSACT, cluster.now + 10, is_in_doubt=True, client=CLIENT)
    at_once = handle(cluster["n2"].shard, retry, origin, cluster.now)
    cluster.run()
    return (at_once or cluster.answers[99])[0]


@pytest.mark.slow
def test_the_retry_of_an_exec_sends_the_replicas_the_whole_of_a_value_on_disk() -> None:
    cluster = Cluster(replicas=3)
    (name,) = cluster.keys_of("n1", "n2", "n3")
    cluster.fail("n2", Tier.HOT)
    cluster.fail("n2", Tier.WARM)
    values = cluster.fill([name])
    cluster.tick(1.0, 15)
    cluster.change("n1", state=NodeState.DOWN)
    assert retry_of_exec(cluster, name) is Status.OK
    assert entry(cluster, "n3", name) == (values[name], NEVER)


def test_the_retry_of_an_exec_is_in_doubt_if_it_would_send_more_than_a_transaction_may(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(owner, "MAX_TRANSACTION_BYTES", 10)
    cluster, name = three()
    cluster.change("n1", state=NodeState.DOWN)
    assert retry_of_exec(cluster, name) is Status.UNKNOWN_OUTCOME


@pytest.mark.parametrize("read", [Get, Peek])
def test_a_write_that_only_a_replica_had_stays_once_it_has_been_read(
    read: type[Get | Peek],
) -> None:
    cluster, name = three()
    cluster.fill(cluster.keys_of("n1", "n2", "n3", count=2)[1:], 10)  # says that all is replicated
    cluster.holds = lambda message: message.node == "n2"
    change(cluster, name, "set")
    cluster.holds = lambda message: message.kind is Kind.BACKFILL
    cluster.held.clear()
    cluster.change("n1", state=NodeState.DOWN)
    cluster.fail("n2", Tier.HOT)
    assert cluster.ask("n2", read((name,)))[0] is Status.OK
    cluster.recover("n2", Tier.HOT, keep=True)
    assert cluster.get(name) == b"new"
    cluster.release()
    cluster.run_until_stable()
    assert cluster.lacking({name: b"new"}) == []


@pytest.mark.slow
def test_three_copies_outlive_two_owners_that_die_one_after_the_other() -> None:
    cluster = Cluster(replicas=3)
    values = cluster.fill(map(key, range(100)), 100)
    dies(cluster, "n1")
    dies(cluster, "n2")
    assert {name: cluster.get(name) for name in values} == values


@pytest.mark.slow
def test_the_third_copy_helps_a_new_owner_that_has_lost_a_tier() -> None:
    cluster = Cluster(replicas=3)
    values = cluster.fill(cluster.keys_of("n1", "n2", "n3", count=20), 100)
    cluster.fail("n2", Tier.HOT)
    cluster.recover("n2", Tier.HOT)
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert cluster.lacking(values) == []


@pytest.mark.slow
@pytest.mark.parametrize(("count", "replicas"), [(3, 2), (3, 3), (4, 3)])
def test_a_new_owner_that_was_out_of_sync_takes_the_entries_of_a_replica(
    count: int, replicas: int
) -> None:
    cluster = Cluster(count, replicas)
    cluster.change("n2", out_of_sync=("n1",))
    values = cluster.fill(map(key, range(100)), 100)
    dies(cluster, "n1")
    assert {name: cluster.get(name) for name in values} == values
    cluster.run_until_stable()
    assert cluster.lacking(values) == []


@pytest.mark.slow
@pytest.mark.parametrize(("count", "replicas"), [(4, 2), (5, 2), (6, 3)])
@pytest.mark.parametrize("lacking", [*product(("out_of_sync", "catching_up"), repeat=2)])
def test_the_temporary_replica_of_two_replicas_hands_on_the_entries_of_a_dead_owner(
    count: int, replicas: int, lacking: tuple[str, str]
) -> None:
    cluster = Cluster(count, replicas)
    cluster.change("n2", out_of_sync=("n1",))
    cluster.change("n3", out_of_sync=("n1",))
    cluster.run_until_stable()
    names = [name for name in map(key, range(400)) if cluster.holders(name)[0] == "n1"]
    values = cluster.fill(names, 100)
    cluster.holds = lambda message: True
    for node, state in zip(("n2", "n3"), lacking, strict=True):
        cluster.change(node, **{"out_of_sync": (), state: ("n1",)})
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert {name: cluster.get(name) for name in values} == values
    assert cluster.lacking(values) == []


@pytest.mark.slow
def test_a_temporary_replica_stays_while_the_first_of_two_replicas_has_not_caught_up() -> None:
    cluster = Cluster(4)
    cluster.change("n2", out_of_sync=("n1",))
    cluster.change("n3", out_of_sync=("n1",))
    cluster.run_until_stable()
    values = cluster.fill(cluster.keys_of("n1", "n4", count=40), 100)
    cluster.holds = lambda message: message.node == "n2"
    cluster.change("n2", out_of_sync=(), catching_up=("n1",))
    cluster.change("n3", out_of_sync=(), catching_up=("n1",))
    cluster.run_until_stable()
    assert "n3" not in cluster.incomplete
    cluster.holds = lambda message: True
    cluster.change("n3", catching_up=())
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert {name: cluster.get(name) for name in values} == values


@pytest.mark.slow
def test_a_replica_that_catches_up_with_the_owner_of_other_slots_keeps_its_entries() -> None:
    cluster, name = Cluster(6, 3), key("k")
    owner, successor, replica, *_, other = ring_of(cluster.map).preference(slot_of(name))
    cluster.change(other, state=NodeState.DOWN)
    cluster.change(replica, catching_up=(other,))
    cluster.run_until_stable()
    values = cluster.fill([name], 100)
    cluster.holds = lambda message: True
    cluster.change(successor, out_of_sync=(owner,))
    dies(cluster, owner)
    cluster.run_until_stable()
    assert cluster.get(name) == values[name]


@pytest.mark.slow
def test_members_that_were_backfilling_count_the_loss_of_the_last_one_that_served() -> None:
    cluster = Cluster(replicas=3)
    cluster.holds = lambda message: True
    for node in ("n1", "n2"):
        cluster.change(node, state=NodeState.DOWN)
    for node in ("n1", "n2"):
        cluster.change(node, state=NodeState.UP, incarnation=f"{node}#2", backfilling=True)
    one, two, three = cluster.map.members
    serving = (replace(member, backfilling=False) for member in (one, two))
    cluster.use((*serving, replace(three, state=NodeState.DOWN)), is_new_ring=True)
    assert cluster["n1"].counter("slots_lost") > 0


def test_a_new_owner_that_has_skipped_maps_takes_the_entries_of_a_replica() -> None:
    cluster, name = three()
    cluster.map = replace(cluster.map, version=cluster.map.version + 1)
    cluster["n3"].shard.use_map(MapState(cluster.map), cluster.now)
    cluster["n3"].shard.use_ownership("n3#1", False, cluster.now)
    expected = cluster.get(name)
    dies(cluster, "n1")
    assert entry(cluster, "n2", name) is None
    assert cluster.get(name) == expected


@pytest.mark.slow
def test_a_prefix_delete_that_is_sent_again_leaves_no_doubt_in_slots_that_have_left() -> None:
    cluster = Cluster(6, 3)
    cluster.change("n2", out_of_sync=("n1",))
    cluster.change("n4", out_of_sync=("n1",))
    cluster.run_until_stable()
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    cluster.send("n1", DeletePrefix(key(""), 0))
    cluster.change("n2", out_of_sync=())
    cluster.change("n4", out_of_sync=())
    cluster.held.clear()
    cluster.holds = lambda message: message.node == "n3" and message.kind is Kind.REPLICATE
    cluster.tick(0.5)
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert cluster.incomplete == {}


@pytest.mark.slow
def test_only_slots_with_unreplicated_changes_are_copied_again() -> None:
    cluster = Cluster(replicas=3)
    cluster.fill(map(key, range(200)), 100)
    dies(cluster, "n1")
    cluster.run_until_stable()
    assert sum(node.counter("backfilled_entries") for node in cluster.nodes.values()) <= 3


def test_no_uncommitted_suffix_is_kept_with_two_copies() -> None:
    cluster = Cluster()
    cluster.fill(map(key, range(20)), 100)
    assert not any(node.shard.sender.uncommitted for node in cluster.nodes.values())


def test_writes_are_shed_while_a_replicas_uncommitted_suffix_is_too_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sender, "MAX_UNREPLICATED_BYTES", 5000)
    cluster, name = three()
    owner, slots = cluster["n1"].shard.sender, [slot_of(name)]
    cluster.holds = lambda message: message.node == "n3" and message.kind is Kind.REPLICATE
    for _ in range(5):
        assert not owner.is_full(slots)
        cluster.store(name, bytes(1000))
    assert owner.is_full(slots)
    cluster.release()
    assert not owner.is_full(slots)


def test_a_replica_that_may_only_have_too_much_keeps_a_slot_from_counting_as_lost() -> None:
    cluster = Cluster(replicas=3)
    (name,) = cluster.keys_of("n1", "n2", "n3")
    cluster.holds = lambda message: message.node == "n2"
    cluster.store(name, b"only n3 gets this")
    cluster["n2"].shard.store.lose((slot_of(name),), "unreadable")
    dies(cluster, "n1")
    assert cluster.incomplete == {"n2": 1, "n3": 1}
    cluster.run_until_stable()
    assert cluster["n2"].counter("slots_lost") == 0
