"""When an owner goes, its replicas become equal again, and neither gives up what it has."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from tests.unit.node.engine_maps import apply_to_slots, apply_to_tiers
from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key, put
from tiercluster.cluster.protocol.messages import (
    Delete,
    DeletePrefix,
    Fields,
    Get,
    Kind,
    Peek,
    Status,
    Touch,
)
from tiercluster.cluster.protocol.routing import ring_of, slot_of
from tiercluster.node.peers.replication import sender
from tiercluster.node.peers.replication.replica_state import CopyEvent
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
    for change in changes.split(", "):
        cluster.send(at, *requests[change])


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


def with_pair() -> tuple[Cluster, list[bytes]]:
    """Two keys of one slot, with replicated values."""
    cluster = Cluster(replicas=3)
    tags = ([key(f"{{{tag}}}{end}") for end in "ab"] for tag in range(100))
    pair = next(pair for pair in tags if cluster.holders(pair[0]) == ("n1", "n2", "n3"))
    cluster.fill([*pair, *cluster.keys_of("n1", "n2", "n3")], 10)
    return cluster, pair


def dies_and_nobody_backfills(cluster: Cluster) -> None:
    cluster.held.clear()
    cluster.holds = lambda message: message.node == "n1" or message.kind is Kind.BACKFILL
    cluster.change("n1", state=NodeState.DOWN)


def test_an_owner_that_is_new_to_a_slot_gets_the_last_writes_from_its_replica() -> None:
    cluster, pair = with_pair()
    for name in pair:
        cluster.send("n1", put(name, b"both"), b"both")
    shard = cluster["n2"].shard
    shard.replica_state.epoch += 1
    # No short history of maps makes an owner of a node that has just begun its copy anew.
    shard.replica_state._reset_copy(slot_of(pair[0]), CopyEvent.GAINED)  # noqa: SLF001
    shard.store.set_min_epochs(shard.replica_state.min_epochs, shard.replica_state.epoch)
    dies_and_nobody_backfills(cluster)
    change(cluster, pair[0], "set", at="n2")
    assert cluster.ask("n2", Get(tuple(pair)))[2] == b"new" + b"both"


def test_a_new_owner_whose_tier_fails_adopts_the_writes_that_only_its_replica_got() -> None:
    cluster, pair = with_pair()
    cluster.holds = lambda message: message.node == "n2"
    for name in pair:
        change(cluster, name, "set")
    dies_and_nobody_backfills(cluster)
    cluster.fail("n2", Tier.HOT)
    assert cluster.answers[cluster.send("n2", Get((pair[0],)))][2] == b"new"
    assert not cluster["n2"].shard.replica_state.slots_lost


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
    apply_to_tiers(cluster["n3"].shard, MapState(cluster.map), cluster.now)
    apply_to_slots(cluster["n3"].shard, "n3#1", False, cluster.now)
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
    cluster["n2"].shard.store.record_loss((slot_of(name),), "unreadable")
    dies(cluster, "n1")
    assert cluster.incomplete == {"n2": 1, "n3": 1}
    cluster.run_until_stable()
    assert cluster["n2"].counter("slots_lost") == 0


def test_a_backfills_copy_is_unsettled_only_if_another_holder_may_lack_its_write() -> None:
    """No disk restores an unsettled key after a crash."""
    cluster = Cluster(replicas=3)
    old, changed = cluster.keys_of("n1", "n2", "n3", count=2)
    cluster.change("n3", out_of_sync=("n1",))
    cluster.fill([old, changed], 10)
    cluster.holds = lambda message: message.node == "n2" and message.kind is Kind.REPLICATE
    change(cluster, changed, "set")
    cluster.change("n3", out_of_sync=())
    for _ in range(100):
        if not (entry(cluster, "n3", old) and entry(cluster, "n3", changed)):
            cluster.tick()
    assert entry(cluster, "n3", old)
    assert cluster["n3"].shard.sender.changes_in_flight() == ([changed], [])
