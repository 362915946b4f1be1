"""What an owner's answers wait for, and what it remembers, beside its replicas' confirmations."""

from __future__ import annotations

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.shard_world import CLIENT
from tiercluster.cluster.protocol.codec import decode_request, encode_request
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Departure,
    Kind,
    LedgerLag,
    OpKind,
    Replicate,
    Request,
    SlotHistory,
)
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.peers.replication.lag import MAX_LAGGING_KEYS
from tiercluster.node.peers.replication.sender import POLL_S, SETTLE_S
from tiercluster.node.peers.replication.stream import MESSAGE_LOGS, MESSAGE_OPS, Op
from tiercluster.node.peers.replication.uncommitted_suffix import UncommittedSuffix
from tiercluster.node.store.entries.change_log import MAX_CHANGES, MAX_EVENTS
from tiercluster.node.store.tables.suspended import ANY_VERSION, MAX_PREFIXES
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.values.keys import namespaced_key
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES

from .sender_world import N1, N2, N3, World

DUE = 8  # the commit that ends a lag


def confirm_lagging(world: World, message: tuple[str, Replicate], *, is_awaited: bool) -> None:
    node, sent = message
    lag = LedgerLag(sent.seq, DUE, is_awaited)
    reply = Confirmed(sent.to, sent.epoch, sent.seq, "", lag=lag, durable=DUE - 1)
    world.streams.confirmed(node, reply, world.now)


def write(world: World) -> bytes:
    name = world.key_to("n2")
    world.put(name)
    world.hold(name)
    return name


def test_the_answers_that_a_departure_releases_wait_until_the_new_replica_has_the_log() -> None:
    world = World()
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


def test_answers_wait_for_the_commit_of_a_ledger_that_stands_in() -> None:
    world = World()
    name = write(world)
    confirm_lagging(world, world.flush()[0], is_awaited=True)
    assert not world.released()
    assert world.must_wait(name)
    assert not world.must_wait(world.key_to("n2", number=1))
    assert world.streams.unsettled(()) == ([name], [])
    world.confirm(world.tick(POLL_S)[0])
    assert world.released() == [(1, True)]


def test_the_lag_of_another_ledger_delays_nothing_and_is_remembered_until_its_commit() -> None:
    world = World()
    name = write(world)
    confirm_lagging(world, world.flush()[0], is_awaited=False)
    assert world.released() == [(1, True)]
    assert world.streams.unsettled(()) == ([], [])
    assert world.streams.unsettled(("n2",)) == ([name], [])
    world.confirm(world.tick(SETTLE_S)[0])
    assert world.streams.unsettled(("n2",)) == ([], [])


def test_a_reply_that_was_overtaken_ends_no_lag() -> None:
    world = World()
    write(world)
    (first,) = world.flush()
    name = write(world)
    confirm_lagging(world, world.flush()[0], is_awaited=True)
    world.confirm(first)
    assert world.must_wait(name)


def test_a_lag_of_too_many_keys_is_unknown_until_its_commit() -> None:
    world = World()
    slot = slot_of(world.key_to("n2"))
    for keys in MAX_LAGGING_KEYS, 1:
        assert world.streams.knows_lag("n2", slot)
        for number in range(keys):
            world.streams.drop(slot, b"%d" % number)
        confirm_lagging(world, world.flush()[-1], is_awaited=False)
    assert not world.streams.knows_lag("n2", slot)
    assert len(world.streams.unsettled(("n2",))[0]) == MAX_LAGGING_KEYS
    world.confirm(world.tick(SETTLE_S)[0])
    assert world.streams.knows_lag("n2", slot)


def test_a_replica_remembers_a_change_until_the_owners_ledger_has_it() -> None:
    suffix = UncommittedSuffix()
    suffix.add("owner", 0, [Op(OpKind.DROP, 0, b"k", 0, 0, NEVER, b"", b"")], None, DUE)
    suffix.mark_replicated("owner", 0, DUE - 1)
    assert suffix
    suffix.mark_replicated("owner", 0, DUE)
    assert not suffix


@pytest.mark.parametrize("intervals", [1, MAX_EVENTS])
def test_full_logs_and_the_writes_after_them_fit_the_wire(intervals: int) -> None:
    world = World()
    slot = slot_of(world.key_to("n2"))
    longest = namespaced_key(b"n" * MAX_NAMESPACE_BYTES, b"k" * MAX_KEY_BYTES)
    keys = (ANY_VERSION,) * (MAX_CHANGES // intervals)
    prefixes = ((longest, ANY_VERSION),) * (MAX_PREFIXES // intervals)
    departures = (Departure("n" * 64, 2**40, 2**62, 2**40),) * (MAX_EVENTS - intervals)
    log = SlotHistory(slot, 1, ((2**40, keys, prefixes),) * intervals, departures, True, True)
    world.streams.send_logs([log] * 2 * MESSAGE_LOGS)
    for _ in range(MESSAGE_OPS):
        world.streams.drop(slot, longest)
    messages = [message for _, message in world.flush()]
    assert [len(message.logs) for message in messages if message.logs] == [MESSAGE_LOGS] * 2
    for message in messages:
        request = Request(Kind.REPLICATE, 1, 1, 0, CLIENT, False, message)
        assert decode_request(encode_request(request)).fields == message
