"""What the bytes on a connection say: progress, silence or a lost attempt to connect."""

from __future__ import annotations

import socket
from math import inf

import pytest

from tiercluster.cluster.net.pulse import (
    LOADED_SILENT_S,
    LOOK_S,
    MAX_HANDSHAKES,
    QUEUED_SILENT_S,
    REDIAL_S,
    SILENT_S,
    NetworkPath,
    Pulse,
)
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.platforms.traffic import Traffic, traffic_of

PONG_BYTES = 40


class Wire:
    def __init__(self, route: NetworkPath | None = None) -> None:
        self.now, self.received_bytes = 100.0, 0
        self.round_trip = RoundTrip()
        self.pulse = Pulse(
            self.round_trip, route or NetworkPath(), lambda _: Traffic(self.received_bytes)
        )

    def passes(self, seconds: float, bytes_each: int = 0, *, has_message: bool = False) -> bool:
        """Look regularly; True as soon as the connection counts as dead."""
        for _ in range(round(seconds / LOOK_S)):
            self.now += LOOK_S
            self.received_bytes += bytes_each
            if self.pulse.check(self.now, has_message=has_message):
                return True
        return False

    def connect(self, round_trip_s: float = 0.0) -> Wire:
        self.received_bytes = 0
        self.pulse.note_dialling(self.now)
        self.pulse.check(self.now, has_message=False)
        self.passes(round_trip_s)
        self.pulse.note_connected(7, self.now)
        self.pulse.note_opened(self.now)
        self.passes(LOOK_S, 300)
        return self


def test_heartbeats_keep_a_connection_alive_but_are_no_progress() -> None:
    wire = Wire().connect()
    assert not wire.passes(10.0, PONG_BYTES)
    assert wire.pulse.progress_at < 0
    assert not wire.passes(SILENT_S - LOOK_S)
    assert wire.passes(3 * LOOK_S)


@pytest.mark.parametrize(("tcp_s", "is_near"), [(0.0005, True), (0.04, False), (inf, False)])
def test_only_the_round_trip_of_tcp_shows_that_a_slow_member_is_near(
    tcp_s: float, is_near: bool
) -> None:
    wire = Wire()
    wire.pulse = Pulse(wire.round_trip, NetworkPath(), lambda _: Traffic(300, round_trip_s=tcp_s))
    assert wire.connect(0.3).pulse.is_near == is_near


def test_a_far_member_may_be_silent_for_longer() -> None:
    wire = Wire().connect(0.3)
    assert wire.pulse.shaken_at > 100
    assert not wire.passes(2.0)
    assert wire.passes(2.0)


def test_a_long_message_is_progress_and_may_stall() -> None:
    wire = Wire().connect()
    wire.passes(1.0, 1400)
    assert wire.pulse.progress_at == wire.now
    assert not wire.passes(LOADED_SILENT_S - 2 * LOOK_S)
    assert wire.passes(4 * LOOK_S)


def test_long_messages_that_are_only_sent_do_not_keep_a_dead_connection() -> None:
    wire, is_dead = Wire().connect(), False
    for _ in range(4):
        wire.pulse.sent_long(wire.now)
        is_dead |= wire.passes(1.0)
    assert is_dead


@pytest.mark.parametrize(("round_trip_s", "silent_s"), [(0.0, SILENT_S), (0.05, QUEUED_SILENT_S)])
def test_a_long_message_on_a_far_route_excuses_its_other_connections_for_a_while(
    round_trip_s: float, silent_s: float
) -> None:
    route = NetworkPath()
    busy, other = Wire(route).connect(round_trip_s), Wire(route).connect(round_trip_s)
    while not other.passes(LOOK_S):
        busy.passes(LOOK_S, 1400)
    assert silent_s < other.now - 100 < silent_s + LOADED_SILENT_S + 1


def test_whole_messages_that_wait_to_be_read_are_no_progress() -> None:
    wire = Wire().connect()
    wire.passes(1.0, 50_000, has_message=True)
    assert wire.pulse.progress_at < 0


def test_without_the_kernels_figures_no_connection_is_given_up() -> None:
    wire = Wire()
    wire.pulse.note_connected(7, wire.now)
    wire.pulse.note_opened(wire.now)
    assert not wire.passes(10.0)


def test_a_lost_attempt_to_connect_is_repeated_once() -> None:
    wire = Wire()
    wire.pulse.note_dialling(wire.now)
    assert wire.passes(REDIAL_S + LOOK_S)
    wire.pulse.note_dialling(wire.now)
    assert not wire.passes(10.0)


def test_handshakes_that_lead_nowhere_stop_counting_as_progress() -> None:
    wire = Wire()
    for _ in range(MAX_HANDSHAKES):
        last = wire.connect(0.1).pulse.shaken_at
    assert wire.connect(0.1).pulse.shaken_at == last
    wire.pulse.answered()
    assert wire.connect(0.1).pulse.shaken_at > last


@pytest.mark.linux
def test_the_kernel_counts_the_bytes_of_a_real_connection() -> None:
    server = socket.create_server(("127.0.0.1", 0))
    with server, socket.create_connection(server.getsockname()) as near, server.accept()[0] as far:
        far.sendall(bytes(1234))
        near.recv(1234, socket.MSG_WAITALL)
        assert traffic_of(near.fileno()).received_bytes == 1234
        assert 0 < traffic_of(near.fileno()).round_trip_s < 1
    assert traffic_of(-1) == Traffic()
