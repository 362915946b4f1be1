"""Requests that ZeroMQ has received and the shard has not read."""

from __future__ import annotations

import socket
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tiercluster.node.workers import unread_requests
from tiercluster.node.workers.unread_requests import HEARTBEAT_BYTES_PER_S, UnreadRequests

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts")


class World:
    """Two connections, which this reads as ZeroMQ's thread would."""

    def __init__(self, stack: ExitStack) -> None:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.ends: dict[bytes, tuple[socket.socket, socket.socket]] = {}
        for name in (b"a", b"b"):
            client = stack.enter_context(socket.create_connection(listener.getsockname(), 120))
            self.ends[name] = client, stack.enter_context(listener.accept()[0])
        names = {ours.fileno(): name for name, (_, ours) in self.ends.items()}
        self.counters = Counter[str]()
        self.unread = UnreadRequests(names, names, self.counters)
        self.unread.look(0.0)

    def send(self, name: bytes, size: int, *, is_read: bool = False) -> None:
        client, ours = self.ends[name]
        client.sendall(bytes(size))
        data = ours.recv(size, socket.MSG_WAITALL)
        if is_read:
            self.unread.read(ours.fileno(), [data])


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(unread_requests, "MOST_BYTES", 5000)
    with ExitStack() as stack:
        yield World(stack)


def test_above_the_limit_the_connection_with_the_most_is_closed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unread_requests, "LOOKS", 1)
    world.send(b"a", 2000)
    world.send(b"b", 4000)
    world.unread.look(0.0)
    assert not world.counters
    for _ in range(3):
        world.unread.look(0.0)
    assert world.counters == {"clients_dropped_memory": 1}
    assert world.unread.dropped == {b"b"}
    assert world.ends[b"b"][0].recv(1) == b""


def test_what_was_read_and_heartbeats_do_not_count(world: World) -> None:
    for second in range(1, 20):
        world.send(b"a", 6000, is_read=True)
        world.send(b"b", HEARTBEAT_BYTES_PER_S)
        world.unread.look(second)
    assert not world.counters
