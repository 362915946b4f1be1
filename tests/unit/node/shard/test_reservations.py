"""Large writes get room in turn, and keep it until they are answered."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.cluster.protocol.codec import decode_request, encode_request
from tiercluster.cluster.protocol.messages import Kind, Request, Slow, Status, Store
from tiercluster.node.shard.reservations import MAX_WAIT_S, UNUSED_S, Reservations

MIB = 2**20


def write(rid: int, slow: Slow, timeout_s: float = 30.0) -> Request:
    fields = Store(0, (b"\0k",), (MIB,), b"\0", (None,))
    deadline_ms = int(timeout_s * 1000)
    return Request(Kind.STORE, rid, 1, deadline_ms, b"client-1", False, fields, slow=slow)


class ReservationsUnderTest:
    """A node with room for two writes."""

    def __init__(self) -> None:
        self.answers: list[tuple[int, Status]] = []
        self.unanswered: set[int] = set()
        self.reservations = Reservations(
            2 * MIB,
            answer=lambda identity, rid, kind, status: self.answers.append((rid, status)),
            is_unanswered=lambda identity, client, rid: rid in self.unanswered,
        )

    def ask(self, *rids: int, waited_ms: int = 0, timeout_s: float = 30.0) -> None:
        for rid in rids:
            request = write(rid, Slow(asked_bytes=MIB, waited_ms=waited_ms), timeout_s)
            self.reservations.ask(b"a", decode_request(encode_request(request)), 0.0)

    def tick(self, now: float) -> list[tuple[int, Status]]:
        self.reservations.tick(now)
        answers, self.answers = self.answers, []
        return answers


def test_room_is_reserved_until_the_write_is_answered() -> None:
    world = ReservationsUnderTest()
    world.ask(1, 2, 3)
    assert world.tick(0.0) == [(1, Status.PROCEED), (2, Status.PROCEED)]

    world.unanswered.add(11)
    world.reservations.note_write(b"a", replace(write(11, Slow(room_of=1)), body=bytes(MIB)), 0.0)
    assert world.tick(0.1) == []

    world.unanswered.clear()
    assert world.tick(0.2) == [(3, Status.PROCEED)]


def test_the_call_that_has_waited_longest_comes_first() -> None:
    world = ReservationsUnderTest()
    world.ask(1, 2)
    world.ask(3, waited_ms=5000)
    assert world.tick(0.0) == [(3, Status.PROCEED), (1, Status.PROCEED)]


def test_a_client_is_told_to_ask_again_well_before_its_timeout() -> None:
    world = ReservationsUnderTest()
    world.ask(1, 2, 3)
    world.ask(4, timeout_s=0.4)
    world.tick(0.0)
    assert world.tick(0.11) == [(4, Status.SHED)]
    world.reservations.note_arriving(MAX_WAIT_S)  # so that the first two keep their room
    assert world.tick(MAX_WAIT_S) == [(3, Status.SHED)]


def test_room_that_is_not_used_is_given_to_others() -> None:
    world = ReservationsUnderTest()
    world.ask(1, 2)
    world.tick(0.0)
    world.ask(3)
    assert world.tick(UNUSED_S) == [(3, Status.PROCEED)]


def test_room_is_kept_while_its_write_may_be_queued_behind_others() -> None:
    world = ReservationsUnderTest()
    world.ask(1, 2)
    world.tick(0.0)
    world.ask(3)
    world.reservations.note_arriving(MAX_WAIT_S - UNUSED_S / 2)
    assert MAX_WAIT_S > UNUSED_S
    assert world.tick(MAX_WAIT_S) == [(3, Status.SHED)]


def test_a_repeated_request_reserves_no_more_room() -> None:
    world = ReservationsUnderTest()
    world.ask(1)
    world.tick(0.0)
    world.ask(1, 2)
    assert world.tick(0.1) == [(1, Status.PROCEED), (2, Status.PROCEED)]
