"""The owner's side of replication: sending, resending, and which answers wait."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import map_of
from tiercluster.cluster.protocol.messages import Confirmed
from tiercluster.cluster.protocol.routing import SLOTS, holders, slot_of, slots_of
from tiercluster.node.peers.replication.stream import (
    MAX_BYTES,
    MESSAGE_OPS,
    REFUSED_PAUSE_S,
    RESEND_MESSAGES,
    RESEND_S,
)
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY, Batch
from tiercluster.node.store.tiers.entry import NEVER

from .sender_world import N1, N2, N3, World


def test_a_slot_that_has_moved_away_is_not_backfilled() -> None:
    """The member that is backfilled first owns the slots; this one was backfilling a third. Its
    messages would be refused, and all behind them would wait."""
    backfilling_members = [replace(member, backfilling=True) for member in (N2, N3)]
    world = World(map_of(1, N1, *backfilling_members))
    table = holders(map_of(2, N1, N2, backfilling_members[1]))
    slot = next(s for s in range(SLOTS) if table[s] == ("n2", "n1", "n3"))
    mine = next(s for s in range(SLOTS) if table[s] == ("n1", "n2", "n3"))
    world.use(map_of(2, N1, N2, backfilling_members[1]))
    world.streams.send_backfill("n3", slot, b"theirs", 1, 0, NEVER, b"v")
    world.streams.send_backfill("n3", mine, b"ours", 1, 0, NEVER, b"v")
    world.streams.backfilled("n3", (slot, mine))
    ((node, message),) = world.flush()
    assert (node, message.keys, message.backfilled) == ("n3", (b"ours",), (mine,))


def test_the_writes_of_a_turn_go_in_one_message_to_each_replica() -> None:
    world = World()
    a, b, c = world.key_to("n2"), world.key_to("n2", number=1), world.key_to("n3")
    for name in (a, b, c):
        world.put(name)
    messages = dict(world.flush())
    assert messages["n2"].keys == (a, b)
    assert messages["n3"].keys == (c,)
    assert {m.seq for m in messages.values()} == {1}
    assert world.flush() == []


def test_a_message_is_closed_at_its_limits() -> None:
    world = World()
    name = world.key_to("n2")
    for _ in range(MESSAGE_OPS + 1):
        world.put(name)
    assert [len(m.keys) for _, m in world.flush()] == [MESSAGE_OPS, 1]


def test_a_clear_closes_its_message_and_the_end_of_a_backfill_does_not() -> None:
    world = World()
    name = world.key_to("n2")
    world.put(name)
    world.streams.clear(b"\0k", (slot_of(name), slot_of(world.key_to("n3"))), 7)
    world.put(name)
    world.streams.backfilled("n2", (slot_of(name),))
    world.put(name)
    told = [
        (m.seq, len(m.keys), m.prefix, m.cleared, m.backfilled)
        for node, m in world.flush()
        if node == "n2"
    ]
    assert told == [
        (1, 1, b"\0k", (slot_of(name),), ()),
        (2, 2, b"", (), (slot_of(name),)),
    ]


def test_unconfirmed_messages_are_resent_with_backoff() -> None:
    world = World()
    world.put(world.key_to("n2"))
    first = world.flush()
    assert world.tick(RESEND_S * 0.9) == []
    assert world.tick(RESEND_S * 0.2) == first
    assert world.tick(RESEND_S * 1.5) == []
    assert world.tick(RESEND_S * 0.6) == first
    world.confirm(first[0])
    assert world.tick(100.0) == []


def test_a_refused_message_and_its_successors_are_resent_after_a_short_pause() -> None:
    world = World()
    name = world.key_to("n2")
    world.put(name)
    [first] = world.flush()
    world.confirm(first, 0, "not yet")
    world.put(name)
    assert world.flush() == []
    again = world.tick(REFUSED_PAUSE_S)
    assert [m.seq for _, m in again] == [1, 2]


def test_a_peer_that_goes_on_refusing_is_asked_less_and_less_often() -> None:
    world = World()
    world.put(world.key_to("n2"))
    world.confirm(world.flush()[0], 0, "not yet")
    for _ in range(200):
        for message in world.tick(REFUSED_PAUSE_S):
            world.confirm(message, 0, "not yet")
    assert 20 < world.streams.refused < 35


def test_a_long_queue_that_was_refused_is_sent_to_its_end() -> None:
    """Nothing new is written meanwhile that would push the rest."""
    world = World()
    name = world.key_to("n2")
    count = 2 * RESEND_MESSAGES + 5
    for _ in range(count):
        world.put(name)
        first = world.flush()
    world.hold(name)
    world.confirm(first[0], 0, "not yet")
    applied = 0
    for _ in range(2 * count):
        for message in world.tick(0.02):
            if message[1].seq == applied + 1:
                applied += 1
                world.confirm(message)
        if applied == count:
            break
    assert applied == count
    assert world.now < 102.0
    assert world.released() == [(1, True)]


def test_a_message_carries_the_ttl_that_is_left_when_it_is_sent() -> None:
    world = World()
    name = world.key_to("n2")
    world.streams.put(slot_of(name), name, 1, 0, world.now + 10.0, b"v")
    assert world.flush()[0][1].ttls == (10.0,)
    assert world.tick(4.0)[0][1].ttls == (6.0,)


def test_an_answer_of_another_incarnation_or_stream_confirms_nothing() -> None:
    world = World()
    world.put(world.key_to("n2"))
    [(node, sent)] = world.flush()
    for confirmed in (
        Confirmed("other", sent.epoch, 1, ""),
        Confirmed(sent.to, sent.epoch + 1, 1, ""),
    ):
        world.streams.confirmed(node, confirmed, world.now)
    world.streams.confirmed("n9", Confirmed(sent.to, sent.epoch, 1, ""), world.now)
    assert world.streams.is_busy


def test_the_stream_to_a_peer_that_lags_too_far_is_full() -> None:
    world = World()
    name, other = world.key_to("n2"), world.key_to("n3")
    value = bytes(2**20)
    for _ in range(MAX_BYTES // len(value) + 1):
        world.put(name, value)
    assert world.streams.is_full([slot_of(name)])
    assert not world.streams.is_full([slot_of(other)])
    messages = world.flush()
    world.confirm(messages[-1])
    assert not world.streams.is_full([slot_of(name)])
    assert world.streams.backlog("n2") == 0


def test_a_peer_that_confirms_nothing_for_long_is_unreachable_until_it_does() -> None:
    world = World()
    for node in ("n2", "n3"):
        world.streams.contact.pong_received(node, world.now)
    world.put(world.key_to("n2"))
    [message] = world.flush()
    world.tick(0.6)
    for node in ("n2", "n3"):
        world.streams.contact.pong_received(node, world.now)
    assert world.streams.unreachable(world.now, 0.5) == {"n2"}
    world.confirm(message)
    assert world.streams.unreachable(world.now, 0.5) == set()


def test_a_write_after_a_quiet_time_makes_nobody_unreachable() -> None:
    """The write is queued and the heartbeat comes before it was sent."""
    world = World()
    world.put(world.key_to("n2"))
    world.confirm(world.flush()[0])
    world.tick(60.0)
    for node in ("n2", "n3"):
        world.streams.contact.pong_received(node, world.now)
    world.put(world.key_to("n2"))
    assert world.streams.unreachable(world.now, 0.5) == set()


def test_a_peer_that_answers_no_ping_is_unreachable_unless_this_node_stalled() -> None:
    world = World()
    world.tick(0.6)
    assert world.streams.unreachable(world.now, 0.5) == {"n2", "n3"}
    world.streams.contact.pong_received("n3", world.now)
    assert world.streams.unreachable(world.now, 0.5) == {"n2"}
    world.streams.stalled(world.now)
    assert world.streams.unreachable(world.now, 0.5) == set()


def test_each_replica_gets_its_part_of_a_bulk_write_in_one_message_and_in_order() -> None:
    world = World()
    first, other, second = world.key_to("n2"), world.key_to("n3"), world.key_to("n2", number=1)
    keys, expiries = (first, other, second, first), (NEVER, 105.0, NEVER, 101.0)
    values = b"a", b"bb", b"ccc", b"dddd"
    world.streams.put_all(
        Batch(slots_of(keys), keys, range(7, 11), b"\1\2\3\4", expiries, values), NO_IDEMPOTENCY_KEY
    )
    assert sorted(
        (to, m.keys, m.versions, m.flags, m.sizes, m.ttls) for to, m in world.flush()
    ) == [
        ("n2", (first, second, first), (7, 9, 10), b"\1\3\4", (1, 3, 4), (None, None, 1.0)),
        ("n3", (other,), (8,), b"\2", (2,), (5.0,)),
    ]
    assert all(map(world.must_wait, keys))
