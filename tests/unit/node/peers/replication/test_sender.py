"""The owner's side of replication: sending, resending, and which answers wait."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import map_of
from tiercluster.cluster.protocol.messages import QUERY_SEQ, Confirmed, OpKind, Replicate
from tiercluster.cluster.protocol.routing import SLOTS, holders, slot_of, slots_of
from tiercluster.node.peers.replication.stream import (
    MAX_BYTES,
    MAX_MESSAGE_OPS,
    MAX_QUERY_S,
    QUERY_S,
    REFUSED_PAUSE_S,
    WINDOW,
    Op,
)
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY, Batch
from tiercluster.node.store.tiers.entry import NEVER

from .sender_world import N1, N2, N3, SenderUnderTest


def test_a_slot_that_has_moved_away_is_not_backfilled() -> None:
    """The member that is backfilled first owns the slots; this one was backfilling a third. Its
    messages would be refused, and all behind them would wait."""
    backfilling_members = [replace(member, backfilling=True) for member in (N2, N3)]
    world = SenderUnderTest(map_of(1, N1, *backfilling_members))
    table = holders(map_of(2, N1, N2, backfilling_members[1]))
    slot = next(s for s in range(SLOTS) if table[s] == ("n2", "n1", "n3"))
    mine = next(s for s in range(SLOTS) if table[s] == ("n1", "n2", "n3"))
    world.use(map_of(2, N1, N2, backfilling_members[1]))
    world.streams.send_backfill("n3", slot, b"theirs", 1, 0, NEVER, b"v")
    world.streams.send_backfill("n3", mine, b"ours", 1, 0, NEVER, b"v")
    world.streams.send_backfill_done("n3", (slot, mine))
    ((node, message),) = world.flush()
    assert (node, message.keys, message.backfilled) == ("n3", (b"ours",), (mine,))


def test_the_writes_of_a_turn_go_in_one_message_to_each_replica() -> None:
    world = SenderUnderTest()
    a, b, c = world.key_to("n2"), world.key_to("n2", number=1), world.key_to("n3")
    for name in (a, b, c):
        world.put(name)
    messages = dict(world.flush())
    assert messages["n2"].keys == (a, b)
    assert messages["n3"].keys == (c,)
    assert {m.seq for m in messages.values()} == {1}
    assert world.flush() == []


def test_a_message_is_closed_at_its_limits() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    for _ in range(MAX_MESSAGE_OPS + 1):
        world.put(name)
    assert [len(m.keys) for _, m in world.flush()] == [MAX_MESSAGE_OPS, 1]


def test_a_clear_closes_its_message_and_the_end_of_a_backfill_does_not() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    world.put(name)
    world.streams.clear(b"\0k", (slot_of(name), slot_of(world.key_to("n3"))), 7)
    world.put(name)
    world.streams.send_backfill_done("n2", (slot_of(name),))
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


def send_some(world: SenderUnderTest, count: int) -> list[tuple[str, Replicate]]:
    name, sent = world.key_to("n2"), []
    for _ in range(count):
        world.put(name)
        sent += world.flush()
    return sent


def numbers(sent: list[tuple[str, Replicate]]) -> list[int]:
    return [message.seq for _, message in sent]


def test_a_silent_replica_gets_queries_with_backoff_and_no_second_copy() -> None:
    world = SenderUnderTest()
    [first] = send_some(world, 1)
    assert world.tick(QUERY_S * 0.9) == []
    [(_, query)] = world.tick(QUERY_S * 0.2)
    assert (query.seq, query.keys) == (QUERY_SEQ, ())
    assert numbers(world.tick(QUERY_S * 1.1)) == [QUERY_SEQ]
    assert world.tick(QUERY_S * 1.5) == []
    assert numbers(world.tick(QUERY_S * 0.6)) == [QUERY_SEQ]
    assert [len(world.tick(MAX_QUERY_S * 1.01)) for _ in range(5)] == [1] * 5
    world.confirm(first)
    assert world.tick(100.0) == []
    assert numbers(send_some(world, 1)) == [2]


def test_a_replica_that_keeps_confirming_is_not_queried() -> None:
    world = SenderUnderTest()
    for message in send_some(world, 5):
        assert world.tick(QUERY_S * 0.9) == []
        world.confirm(message)


def test_only_what_the_answer_to_a_query_lacks_is_resent() -> None:
    world = SenderUnderTest()
    first, second, _ = send_some(world, 3)
    [query] = world.tick(QUERY_S * 1.1)
    world.confirm(first)
    assert send_some(world, 1) == []
    world.confirm(query, second[1].seq)
    assert numbers(world.flush()) == [3, 4]
    world.confirm(query, second[1].seq)  # a second query was under way
    assert (world.flush(), world.streams.resent) == ([], 1)


def test_refused_messages_are_resent_once_however_slowly_the_refusals_arrive() -> None:
    world = SenderUnderTest()
    queries = []
    for message in send_some(world, 3):
        world.confirm(message, 0, "not yet")
        queries += world.tick(QUERY_S / 2)
    assert set(numbers(queries)) == {QUERY_SEQ}
    for query in queries:
        world.confirm(query, 0)
    assert numbers(world.flush()) == [1, 2, 3]


def test_a_refused_message_and_its_successors_are_resent_after_a_short_pause() -> None:
    world = SenderUnderTest()
    [first] = send_some(world, 1)
    world.confirm(first, 0, "not yet")
    assert send_some(world, 1) == []
    assert numbers(world.resend(REFUSED_PAUSE_S)) == [1, 2]


def test_a_replica_that_answers_no_query_is_unreachable_even_if_no_message_has_left() -> None:
    world = SenderUnderTest()
    send_some(world, 1)
    world.streams.not_sent("n2", 1, world.now)
    assert numbers(world.tick(REFUSED_PAUSE_S)) == [QUERY_SEQ]
    world.tick(10.0)
    world.streams.contact.pong_received("n2", world.now)
    assert "n2" in world.streams.unreachable(world.now, 0.5)


def test_a_peer_that_goes_on_refusing_is_asked_less_and_less_often() -> None:
    world = SenderUnderTest()
    world.put(world.key_to("n2"))
    world.confirm(world.flush()[0], 0, "not yet")
    for _ in range(200):
        for message in world.tick(REFUSED_PAUSE_S):
            world.confirm(message, 0, "not yet")
    assert 20 < world.streams.refused < 35


def test_a_long_queue_that_was_refused_is_sent_to_its_end() -> None:
    """Nothing new is written meanwhile that would push the rest."""
    world = SenderUnderTest()
    count = 2 * WINDOW + 5
    first, *_ = send_some(world, count)
    world.hold(world.key_to("n2"))
    world.confirm(first, 0, "not yet")
    applied = 0
    for _ in range(2 * count):
        for message in world.tick(0.02):
            if message[1].seq == applied + 1:
                applied += 1
            world.confirm(message, applied)
        if applied == count:
            break
    assert applied == count
    assert world.now < 102.0
    assert world.released() == [(1, True)]


def test_a_message_carries_the_ttl_that_is_left_when_it_is_sent() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    world.streams.put(slot_of(name), name, 1, 0, world.now + 10.0, b"v")
    assert world.flush()[0][1].ttls == (10.0,)
    assert world.resend(4.0)[0][1].ttls == (6.0,)


def test_an_answer_of_another_incarnation_or_stream_confirms_nothing() -> None:
    world = SenderUnderTest()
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
    world = SenderUnderTest()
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
    world = SenderUnderTest()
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
    world = SenderUnderTest()
    world.put(world.key_to("n2"))
    world.confirm(world.flush()[0])
    world.tick(60.0)
    for node in ("n2", "n3"):
        world.streams.contact.pong_received(node, world.now)
    world.put(world.key_to("n2"))
    assert world.streams.unreachable(world.now, 0.5) == set()


def test_a_peer_that_answers_no_ping_is_unreachable_unless_this_node_stalled() -> None:
    world = SenderUnderTest()
    world.tick(0.6)
    assert world.streams.unreachable(world.now, 0.5) == {"n2", "n3"}
    world.streams.contact.pong_received("n3", world.now)
    assert world.streams.unreachable(world.now, 0.5) == {"n2"}
    world.streams.stalled(world.now)
    assert world.streams.unreachable(world.now, 0.5) == set()


def test_each_replica_gets_its_part_of_a_bulk_write_in_one_message_and_in_order() -> None:
    world = SenderUnderTest()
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


def test_a_copy_counts_as_an_unconfirmed_change_only_if_it_is_resent() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    world.streams.send_backfill("n2", slot_of(name), name, 1, 0, NEVER, b"v")
    inherited = Op(OpKind.PUT, slot_of(name), name, 2, 0, NEVER, b"v", NO_IDEMPOTENCY_KEY)
    world.streams.uncommitted.add("i3", 1, [inherited], None)
    for _ in range(2):  # as after each map
        world.streams.send_uncommitted()
        assert world.streams.unconfirmed_versions() == {slot_of(name): {2}}
