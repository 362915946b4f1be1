"""Which connections a node hangs up on."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from tiercluster.node import memory_budget
from tiercluster.node.access import backpressure
from tiercluster.node.access.backpressure import (
    CLIENT_TIMEOUT_S,
    CLOGGED_BYTES,
    HEARTBEAT_BYTES_PER_S,
    MAX_JOINED_BYTES,
    OVERFLOW_FACTOR,
    RECEIPT_BYTES,
    SHORT_TIMEOUT_S,
    SMALL_CONNECTION_BYTES,
    Connection,
    ConnectionLimits,
    Output,
    UnreadAnswers,
    UnreadRequests,
)
from tiercluster.node.memory_budget import (
    MAX_ANSWER_BYTES,
    MAX_DIRECT_PORT_BYTES,
    MAX_UNREAD_REQUEST_BYTES,
)


class TcpWorld:
    def __init__(self) -> None:
        self.answers = UnreadAnswers({}, Mock())
        self.limits = ConnectionLimits[Connection](self._drop, self.answers)
        self.dropped: list[tuple[Connection, str]] = []

    def _drop(self, connection: Connection, reason: str) -> None:
        self.dropped.append((connection, reason))
        self.limits.remove(connection)

    def connect(
        self, *, is_authenticated: bool = True, held_bytes: int = 0, application: int = 0
    ) -> Connection:
        connection = Connection(0.0, application, is_authenticated, held_bytes=held_bytes)
        self.limits.add(connection)
        self.limits.count_memory(connection)
        return connection


@pytest.mark.parametrize("is_authenticated", [True, False])
def test_answers_do_not_extend_the_time_to_authenticate(is_authenticated: bool) -> None:
    world = TcpWorld()
    connection = world.connect(is_authenticated=is_authenticated)
    connection.sent(b"a refusal", 9, CLIENT_TIMEOUT_S - 1)
    world.limits.drop_slow(CLIENT_TIMEOUT_S + 1)
    assert world.dropped == ([] if is_authenticated else [(connection, "unknown")])


def test_the_answer_to_a_bulk_get_of_small_values_leaves_in_one_send() -> None:
    output, pieces = Output(), (b"header", bytes(100 * 1024))
    output.add(pieces)
    assert output.take() == b"".join(pieces)


@pytest.mark.parametrize(
    ("excess", "copied"), [(0, [True]), (1, [True, True]), (MAX_JOINED_BYTES, [True, False])]
)
def test_output_is_joined_only_up_to_the_limit(excess: int, copied: list[bool]) -> None:
    output, header = Output(), b"header"
    value = Random(0).randbytes(MAX_JOINED_BYTES - len(header) + excess)
    output.add((header, value))
    sends = list(iter(output.take, b""))
    assert b"".join(sends) == header + value
    assert [memoryview(frame).obj is not value for frame in sends] == copied


def test_a_client_is_dropped_once_it_has_read_nothing_for_long() -> None:
    world = TcpWorld()
    connection = world.connect()
    connection.sent(b"a long answer", 1, 5.0)
    world.limits.drop_slow(5.0 + CLIENT_TIMEOUT_S)
    assert not world.dropped
    world.limits.drop_slow(6.0 + CLIENT_TIMEOUT_S)
    assert world.dropped == [(connection, "not_reading")]


def test_unsent_answers_on_the_direct_port_hold_up_reads_until_their_client_is_dropped() -> None:
    world = TcpWorld()
    connection = world.connect(application=1)
    connection.output.add([bytes(2**20)] * (MAX_ANSWER_BYTES // 2**20 - 1))
    world.limits.count_memory(connection)
    assert [world.answers.has_used_up_share(application) for application in (1, 2)] == [True, False]

    world.limits.drop_slow(SHORT_TIMEOUT_S + 1)
    assert world.dropped == [(connection, "not_reading")]
    assert world.answers.size_bytes == 0


def test_unidentified_clients_are_dropped_for_memory_first_and_modest_ones_never() -> None:
    world = TcpWorld()
    world.connect(is_authenticated=False, held_bytes=SMALL_CONNECTION_BYTES)
    unidentified = world.connect(is_authenticated=False, held_bytes=SMALL_CONNECTION_BYTES + 1)
    largest = world.connect(held_bytes=MAX_DIRECT_PORT_BYTES)
    assert world.dropped == [(unidentified, "memory"), (largest, "memory")]


def test_only_large_answers_are_refused_when_too_many_are_unread() -> None:
    unread, receipt = UnreadAnswers({1: b"c"}, Mock()), Mock(done=False)
    unread.sent(b"c", OVERFLOW_FACTOR * MAX_ANSWER_BYTES + 1, receipt, 0.0)
    assert unread.has_room_for(b"c", RECEIPT_BYTES - 1)
    assert not unread.has_room_for(b"c", RECEIPT_BYTES)
    receipt.done = True
    unread.recount(0.0)
    assert unread.has_room_for(b"c", RECEIPT_BYTES)


def test_the_unread_answers_of_one_application_hold_up_only_its_own_reads() -> None:
    identities = {fd: bytes((1, fd)) for fd in range(MAX_ANSWER_BYTES // CLOGGED_BYTES + 1)}
    identities[99], hang_up = b"\2", Mock()
    unread = UnreadAnswers(identities, hang_up, lambda identity: identity[0])
    for identity in identities.values():
        unread.sent(identity, CLOGGED_BYTES, Mock(done=False), 0.0)
    assert [unread.is_clogged(identity) for identity in (b"\1new", b"\2")] == [True, False]
    unread.recount(SHORT_TIMEOUT_S + 1)
    assert list(identities) == [99]


def test_many_small_connections_of_one_application_give_way_to_a_large_one_of_another() -> None:
    world = TcpWorld()
    small = [
        world.connect(held_bytes=SMALL_CONNECTION_BYTES, application=1)
        for _ in range(MAX_DIRECT_PORT_BYTES // SMALL_CONNECTION_BYTES)
    ]
    world.connect(held_bytes=2 * SMALL_CONNECTION_BYTES, application=2)
    assert world.dropped == [(identity, "memory") for identity in small[:2]]


class RequestsWorld:
    """Two connections, with the descriptors 1 and 2."""

    def __init__(self) -> None:
        self.received, self.hang_up = {1: 0, 2: 0}, Mock()
        identities = {1: b"a", 2: b"b"}
        self.unread = UnreadRequests(
            identities, identities, self.received.__getitem__, self.hang_up
        )
        self.unread.recount(0.0)


def test_above_the_limit_the_connection_with_most_unread_requests_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, half = RequestsWorld(), MAX_UNREAD_REQUEST_BYTES // 2
    monkeypatch.setattr(backpressure, "RECOUNT_BATCH_SIZE", 1)
    world.received.update({1: half, 2: half + 1})
    world.unread.recount(0.0)
    assert not world.hang_up.called
    for _ in range(3):
        world.unread.recount(0.0)
    world.hang_up.assert_called_once_with(2, "memory", half + 1)
    assert world.unread.dropped == {b"b"}


def test_requests_that_were_read_and_heartbeats_do_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_UNREAD_REQUEST_BYTES", 5000)
    world = RequestsWorld()
    for second in range(1, 20):
        world.received[1] += 6000
        world.unread.read(1, [bytes(6000)])
        world.received[2] += HEARTBEAT_BYTES_PER_S
        world.unread.recount(second)
    assert not world.hang_up.called
