"""The limit on a socket's connections, and which one is dropped beyond it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from tiercluster.cluster.net.listener import Connections, ConnectionTable, Listener


def test_a_connection_beyond_the_limit_is_dropped() -> None:
    places = ConnectionTable(3)
    assert [places.add(fd) for fd in (7, 8, 9, 10)] == [(), (), (), (10,)]
    places.discard(10)
    assert places.add(9) == ()  # the same descriptor, a newer connection
    places.discard(8)
    assert places.add(10) == ()
    assert len(places) == 3


def test_a_connection_beyond_the_limit_stays_until_it_is_told_or_has_room() -> None:
    places = ConnectionTable(2, surplus=2)
    assert [places.add(fd) for fd in (1, 2, 3, 4)] == [(), (), (), ()]
    assert places.without_room() == {3, 4}
    assert places.add(5) == (3,)
    places.discard(3)
    places.discard(1)
    assert places.without_room() == {5}
    places.discard(99)  # a stranger
    assert places.without_room() == {5}


@pytest.fixture
def port() -> Iterator[tuple[Listener, Connections, socket.socket]]:
    """A bound socket, and the other end of its only connection."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        with socket.create_server(("127.0.0.1", 0)) as probe:
            host, number = probe.getsockname()
        listener = Listener(router, f"{host}:{number}")
        with closing(Connections(router, ConnectionTable(1))) as connections:
            listener.bind()
            with socket.create_connection((host, number)) as client:
                assert connections.monitor.poll(120_000)
                connections.read_monitor()
                assert len(connections) == 1
                yield listener, connections, client


def test_a_change_of_the_key_forgets_the_connections_that_it_ends(
    port: tuple[Listener, Connections, socket.socket],
) -> None:
    listener, connections, _ = port
    listener.rotate_key(*zmq.curve_keypair())
    assert connections.monitor.poll(120_000)
    connections.read_monitor()
    assert not list(connections)


def test_a_descriptor_that_is_no_connection_to_this_port_is_not_shut(
    port: tuple[Listener, Connections, socket.socket],
) -> None:
    _, connections, client = port
    connections.shut(client.fileno())
    assert client.send(b"\xff") == 1
