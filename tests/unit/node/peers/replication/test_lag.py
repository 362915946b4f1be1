"""What an owner's answers wait for, and what it remembers, beside its replicas' confirmations."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.maps import down, map_of
from tests.unit.node.shard_world import CLIENT
from tiercluster.cluster.protocol.codec import decode_request, encode_request
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Delete,
    Departure,
    Kind,
    LedgerLag,
    OpKind,
    Replicate,
    Request,
    SlotHistory,
)
from tiercluster.cluster.protocol.routing import SLOTS, holders, slot_of
from tiercluster.node.peers.replication import sender
from tiercluster.node.peers.replication.sender import STATUS_UPDATE_DELAY_S
from tiercluster.node.peers.replication.stream import MAX_LOGS_PER_MESSAGE, MAX_MESSAGE_OPS, Op
from tiercluster.node.peers.replication.uncommitted_suffix import UncommittedSuffix
from tiercluster.node.store.entries.change_log import MAX_CHANGES, MAX_EVENTS
from tiercluster.node.store.ledger.suspended import ANY_VERSION, MAX_PREFIXES
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import MAX_FILTER_BYTES, Selection
from tiercluster.tiermap import NodeState
from tiercluster.values.keys import namespaced_key
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES

from . import persistent_values
from .sender_world import N1, N2, N3, SenderUnderTest

DUE = 8  # the commit that ends a lag


def confirm_lagging(
    world: SenderUnderTest, message: tuple[str, Replicate], has_row: bytes = b"\1"
) -> None:
    node, sent = message
    lag = LedgerLag(sent.seq, DUE, has_row)
    reply = Confirmed(sent.to, sent.epoch, sent.seq, "", lag=lag, durable=DUE - 1)
    world.streams.confirmed(node, reply, world.now)


def write(world: SenderUnderTest) -> bytes:
    name = world.key_to("n2")
    world.put(name)
    world.hold(name)
    return name


def test_the_answers_that_a_departure_releases_wait_until_the_new_replica_has_the_log() -> None:
    world = SenderUnderTest()
    name = write(world)
    world.flush()
    after = map_of(2, N1, down(N2, 2), N3)
    log = SlotHistory(slot_of(name), 1, (), (), False, False)
    world.streams.use_map(after, N1.incarnation, holders(after), world.now, [log])
    assert not world.released()
    assert world.must_wait(name)
    assert not world.must_wait(world.key_to("n3"))
    world.confirm(world.flush()[0])
    assert world.released() == [(1, True)]


def test_answers_wait_for_the_commit_of_a_replicas_ledger() -> None:
    world = SenderUnderTest()
    name = write(world)
    confirm_lagging(world, world.flush()[0])
    assert not world.released()
    assert world.must_wait(name)
    assert not world.must_wait(world.key_to("n2", number=1))
    assert world.streams.changes_in_flight() == ([name], [])
    world.confirm(world.tick(STATUS_UPDATE_DELAY_S)[0])
    assert world.released() == [(1, True)]


def test_only_the_keys_that_a_prefix_delete_selects_wait_for_a_replicas_ledger() -> None:
    world = SenderUnderTest()
    selected = world.key_to("n2")
    other = world.key_to("n2", number=1)
    assert not other.startswith(selected)
    world.streams.clear(selected, [slot_of(selected), slot_of(other)], 1)
    for message in world.flush():
        confirm_lagging(world, message, has_row=b"")

    assert world.must_wait(selected)
    assert not world.must_wait(other)


def test_a_new_key_does_not_wait_with_a_changed_one_in_its_message() -> None:
    world = SenderUnderTest()
    changed = write(world)
    new = world.key_to("n2", number=1)
    world.put(new)
    confirm_lagging(world, world.flush()[0], has_row=b"\1\0")
    assert world.must_wait(changed)
    assert not world.must_wait(new)


def test_after_a_lost_confirmation_all_changes_of_its_message_wait_but_no_eviction() -> None:
    world = SenderUnderTest()
    changed = write(world)
    evicted = world.key_to("n2", number=1)
    world.streams.evict(slot_of(evicted), evicted)
    world.flush()
    for number in 2, 3:
        world.put(world.key_to("n2", number=number))
    confirm_lagging(world, world.flush()[0], has_row=b"\0\1")
    assert world.must_wait(changed)
    assert not world.must_wait(evicted)


def test_a_reply_that_was_overtaken_ends_no_lag() -> None:
    world = SenderUnderTest()
    write(world)
    (first,) = world.flush()
    name = write(world)
    confirm_lagging(world, world.flush()[0])
    world.confirm(first)
    assert world.must_wait(name)


def test_writes_are_shed_while_too_many_messages_await_a_replicas_ledger(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sender, "MAX_BARRIERS", 3)
    world = SenderUnderTest()
    slots = [slot_of(world.key_to("n2"))]
    for _ in range(3):
        assert not world.streams.is_full(slots)
        write(world)
        confirm_lagging(world, world.flush()[0])
    assert world.streams.is_full(slots)
    assert not world.streams.is_full([slot_of(world.key_to("n3"))])
    world.confirm(world.tick(STATUS_UPDATE_DELAY_S)[0])
    assert not world.streams.is_full(slots)


def with_hung_replica() -> tuple[Cluster, bytes]:
    """Return a cluster, and a key of n1 that has a row on the hung disk of n2."""
    cluster = Cluster()
    (name,) = persistent_values.write(cluster, cluster.keys_of("n1", "n2"))
    cluster.tick(0.3)
    cluster["n2"].holds_cold = True
    return cluster, name


@pytest.mark.slow
def test_an_eviction_awaits_no_replicas_ledger_but_a_later_delete_does() -> None:
    cluster, name = with_hung_replica()
    owner = cluster["n1"].shard.sender
    owner.evict(slot_of(name), name)
    cluster.run()
    assert owner.changes_in_flight() == ([], [])
    cluster.send("n1", Delete((name,)))
    assert owner.changes_in_flight() == ([name], [])


@pytest.mark.slow
def test_a_replica_answers_no_new_owner_before_the_commit_that_the_old_one_awaited() -> None:
    cluster, name = with_hung_replica()
    replica = cluster["n2"].shard.receiver
    slots = [slot_of(cluster.keys_of("n3", "n2")[0])]
    cluster.send("n1", Delete((name,)))
    assert replica.may_answer(slots, cluster.map.version)
    cluster.change("n1", state=NodeState.DOWN)
    assert not replica.may_answer(slots, cluster.map.version)
    cluster["n2"].holds_cold = False
    cluster.tick()
    assert replica.may_answer(slots, cluster.map.version)


def test_a_replica_remembers_a_change_until_the_owners_ledger_has_it() -> None:
    suffix = UncommittedSuffix()
    suffix.add("owner", 0, [Op(OpKind.DROP, 0, b"k", 0, 0, NEVER, b"", b"")], None, DUE)
    suffix.mark_replicated("owner", 0, DUE - 1)
    assert suffix
    suffix.mark_replicated("owner", 0, DUE)
    assert not suffix


@pytest.mark.parametrize("intervals", [1, MAX_EVENTS])
def test_full_logs_and_the_writes_after_them_fit_the_wire(intervals: int) -> None:
    world = SenderUnderTest()
    slot = slot_of(world.key_to("n2"))
    longest = namespaced_key(b"n" * MAX_NAMESPACE_BYTES, b"k" * MAX_KEY_BYTES)
    keys = (ANY_VERSION,) * (MAX_CHANGES // intervals)
    selector = Selection(longest, "?" * MAX_FILTER_BYTES).encode()
    prefixes = ((selector, ANY_VERSION),) * (MAX_PREFIXES // intervals)
    departures = (Departure("n" * 64, 2**40, 2**62),) * (MAX_EVENTS - intervals)
    log = SlotHistory(slot, 1, ((2**40, keys, prefixes),) * intervals, departures, True, True)
    world.streams.send_logs(
        [replace(log, since=since) for since in range(2 * MAX_LOGS_PER_MESSAGE)]
    )
    for _ in range(MAX_MESSAGE_OPS):
        world.streams.drop(slot, longest)
    messages = [message for _, message in world.flush()]
    assert [len(message.logs) for message in messages if message.logs] == [MAX_LOGS_PER_MESSAGE] * 2
    for message in messages:
        request = Request(Kind.REPLICATE, 1, 1, 0, CLIENT, False, message)
        assert decode_request(encode_request(request)).fields == message


def test_what_the_logs_of_a_message_have_in_common_is_sent_once() -> None:
    world = SenderUnderTest()
    slots = [slot for slot in range(SLOTS) if "n2" in world.streams.replicas_of(slot)]
    prefixes = ((b"\0cleared", 7),)
    logs = [
        SlotHistory(slot, 1, ((2, (slot,), prefixes), (3, (-slot,), ())), (), slot % 2 == 0, False)
        for slot in slots[:MAX_LOGS_PER_MESSAGE]
    ]
    world.streams.send_logs(logs)
    message = dict(world.flush())["n2"]
    frames = encode_request(Request(Kind.REPLICATE, 1, 1, 0, CLIENT, False, message))
    assert frames[0].count(b"cleared") == len({log.was_owner_incomplete for log in logs})
    assert set(decode_request(frames).fields.logs) == set(logs)
