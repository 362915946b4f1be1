"""Which connections a node hangs up on."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tiercluster.node.backpressure import (
    FAIR_BYTES,
    MAX_HELD_BYTES,
    SLOW_S,
    Connection,
    ConnectionLimits,
    Output,
)


class TcpWorld:
    def __init__(self) -> None:
        self.limits = ConnectionLimits[Connection](self._drop)
        self.dropped: list[tuple[Connection, str]] = []

    def _drop(self, connection: Connection, reason: str) -> None:
        self.dropped.append((connection, reason))
        self.limits.remove(connection)

    def connect(self, *, is_identified: bool = True, held_bytes: int = 0) -> Connection:
        connection = Connection(0.0)
        connection.protocol = Mock(
            is_identified=is_identified, held_bytes=held_bytes, output=Output()
        )
        self.limits.add(connection)
        self.limits.count_memory(connection)
        return connection


@pytest.mark.parametrize("is_identified", [True, False])
def test_answers_do_not_extend_the_time_to_authenticate(is_identified: bool) -> None:
    world = TcpWorld()
    connection = world.connect(is_identified=is_identified)
    connection.sent(b"-NOAUTH\r\n", 9, SLOW_S - 1)
    world.limits.drop_slow(SLOW_S + 1)
    assert world.dropped == ([] if is_identified else [(connection, "unknown")])


def test_a_client_is_dropped_once_it_has_read_nothing_for_long() -> None:
    world = TcpWorld()
    connection = world.connect()
    connection.sent(b"a long answer", 1, 5.0)
    world.limits.drop_slow(5.0 + SLOW_S)
    assert not world.dropped
    world.limits.drop_slow(6.0 + SLOW_S)
    assert world.dropped == [(connection, "not_reading")]


def test_unidentified_clients_are_dropped_for_memory_first_and_modest_ones_never() -> None:
    world = TcpWorld()
    world.connect(is_identified=False, held_bytes=FAIR_BYTES)
    unidentified = world.connect(is_identified=False, held_bytes=FAIR_BYTES + 1)
    largest = world.connect(held_bytes=MAX_HELD_BYTES)
    assert world.dropped == [(unidentified, "memory"), (largest, "memory")]
