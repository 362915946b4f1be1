"""Answers that a ZeroMQ client has not read."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import zmq

from tests.harness import zmtp
from tests.harness.cluster import wait_until
from tiercluster.cluster.net.listener import source_of
from tiercluster.node.workers import unread_answers
from tiercluster.node.workers.unread_answers import CROWDED_SLOW_S, SLOW_S, UnreadAnswers

ANSWER = [b"head", bytes(8 * 2**20)]


class World:
    """A client that has been sent five large answers."""

    def __init__(self, stack: ExitStack) -> None:
        router = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.ROUTER))
        router.linger, router.sndhwm = 0, 10
        self.counters = Counter[str]()
        self.unread = UnreadAnswers(router, self.counters)
        port = router.bind_to_random_port("tcp://127.0.0.1")
        self.client: socket.socket = stack.enter_context(zmtp.connect(port, b"c"))
        self.client.settimeout(120)
        self.client.sendall(zmtp.message([b"request"]))
        self.unread.identities[source_of(router.recv_multipart(copy=False)[-1])] = b"c"
        self.router = router
        for _ in range(5):
            assert self.unread.send(b"c", ANSWER, 0.0)

    def is_empty(self) -> bool:
        self.router.poll(0)
        self.unread.look(0.0)
        return not self.unread.size_bytes


@pytest.fixture
def world() -> Iterator[World]:
    with ExitStack() as stack:
        yield World(stack)


def test_a_connection_is_clogged_until_it_has_read(world: World) -> None:
    world.unread.look(0.0)
    assert world.unread.is_clogged(b"c")
    assert not world.unread.is_clogged(b"other")
    left = 5 * len(zmtp.message(ANSWER))
    while left:
        left -= len(world.client.recv(2**20))
    wait_until(world.is_empty, "all answers have left")
    assert not world.unread.is_clogged(b"c")


@pytest.mark.parametrize("is_crowded", [True, False])
def test_a_client_that_never_reads_is_hung_up_on(
    world: World, is_crowded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_crowded:
        monkeypatch.setattr(unread_answers, "CROWDED_BYTES", 2**20)
    assert world.unread.is_clogged(b"other") is is_crowded
    patience_s = CROWDED_SLOW_S if is_crowded else SLOW_S
    world.unread.look(patience_s - 1)
    assert not world.counters
    world.unread.look(2 * patience_s)
    assert world.counters == {"clients_dropped_not_reading": 1}
    wait_until(world.is_empty, "its answers are freed")


def test_an_answer_without_room_is_not_lost_in_silence(world: World) -> None:
    assert not all(world.unread.send(b"c", [b"small"], 0.0) for _ in range(100))
    assert world.unread.send(b"gone", [b"small"], 0.0)


def test_smaller_answers_are_counted_together(world: World) -> None:
    before = world.unread.size_bytes
    for _ in range(2):
        assert world.unread.send(b"c", [bytes(300_000)], 0.0)
    assert world.unread.size_bytes == before + 600_000
