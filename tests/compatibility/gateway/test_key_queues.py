"""The order of changes at a gateway whose calls are held up, and whose clients give up.

The model is a second gateway that gets the same commands one after the other. That it then answers
as Redis does is the subject of test_differential.py.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, cast

import pytest

from tests.harness.gateways import Connection, encoded, gateway_thread
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.seeds import seeds
from tests.harness.served_cluster import ServedCluster
from tests.harness.stores import StoreUnderTest
from tiercluster import AsyncClient
from tiercluster.gateway import key_queues, memory, server

from .random_commands import KEYS, Commands

MiB = 2**20
ROUNDS = 10
COMMANDS_PER_ROUND = 8


class SlowCache:
    """A client whose next call a test can hold up, as a restarting node would."""

    def __init__(self, cache: AsyncClient) -> None:
        self._cache = cache
        self._gates: list[threading.Event] = []

    @contextmanager
    def held_up(self) -> Iterator[None]:
        self._gates.append(gate := threading.Event())
        try:
            yield
        finally:
            self._gates.clear()
            gate.set()

    async def __aenter__(self) -> None:
        await self._cache.__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._cache.aclose()

    async def _wait_if_held_up(self) -> None:
        if self._gates:
            await asyncio.to_thread(self._gates.pop().wait, WAIT_TIMEOUT_S)

    async def scan(self, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        await self._wait_if_held_up()
        async for key in self._cache.scan(*arguments, **options):
            yield key

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            await self._wait_if_held_up()
            return await getattr(self._cache, name)(*arguments, **options)

        return call


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with ServedCluster(1) as cluster:
        yield cluster.address


@pytest.fixture
def cache(address: str, namespace: str) -> SlowCache:
    return SlowCache(StoreUnderTest(address, namespace).async_client())


@pytest.fixture
def port(cache: SlowCache) -> Iterator[int]:
    with gateway_thread(cast(AsyncClient, cache)) as port:
        yield port


@pytest.fixture
def other(port: int) -> Iterator[Connection]:
    with Connection(port) as connection:
        yield connection


def begin(port: int, *words: bytes, behind: bytes = b"") -> Connection:
    """Send a command on a new connection, and return when the gateway has begun it."""
    connection = Connection(port)
    connection.socket.sendall(encoded(b"PING") + encoded(*words) + behind)
    connection.read()
    with Connection(port) as later:  # accepting it takes more turns of the loop than a command
        later.ask(b"PING")
    return connection


def give_up(connection: Connection) -> Connection:
    """Send the gateway the same as closing would, but stay able to see the command end."""
    connection.socket.shutdown(socket.SHUT_WR)
    return connection


def contents(gateway: Connection) -> list[object]:
    """Return the value of each key, and then the lifetime of each."""
    lifetimes = [int(gateway.ask(b"TTL", key).text) for key in KEYS]
    return [*gateway.ask(b"MGET", *KEYS).items, *lifetimes]


def agree(ours: object, theirs: object) -> bool:
    if isinstance(ours, int) and isinstance(theirs, int) and min(ours, theirs) > 0:
        return abs(ours - theirs) < 500  # the lifetimes of `Commands` are 1,000 s apart
    return ours == theirs


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_abandoned_commands_take_effect_in_the_order_in_which_they_came(
    address: str, namespace: str, cache: SlowCache, port: int, other: Connection, seed: int
) -> None:
    # Which commands change a key is left to the gateway to know.
    drawn = (words for words in iter(Commands(seed).draw, None) if set(words) & set(KEYS))
    model_cache = StoreUnderTest(address, f"{namespace}-model").async_client()
    with gateway_thread(model_cache) as model_port, Connection(model_port) as model:
        for _ in range(ROUNDS):
            requests = [next(drawn) for _ in range(COMMANDS_PER_ROUND)]
            with ExitStack() as stack:
                with cache.held_up():
                    begun = [stack.enter_context(give_up(begin(port, *w))) for w in requests]
                for connection, words in zip(begun, requests, strict=True):
                    connection.read()
                    model.ask(*words)
            assert all(map(agree, contents(other), contents(model))), requests


def test_a_change_of_several_keys_is_overtaken_at_none_of_them(
    cache: SlowCache, port: int, other: Connection
) -> None:
    with ExitStack() as stack:
        with cache.held_up():
            requests = b"SET a 1", b"MSET a 2 b 2", b"SET b 3"
            begun = [stack.enter_context(begin(port, *words.split())) for words in requests]
            assert other.ask(b"GET", b"b").text is None
            assert other.ask(b"SET", b"c", b"4").text == b"OK"
        assert [connection.read().text for connection in begun] == [b"OK"] * 3
    assert [item.text for item in other.ask(b"MGET", b"a", b"b").items] == [b"2", b"3"]


def test_the_very_next_command_of_an_abandoned_pipeline_is_dropped(
    cache: SlowCache, port: int, other: Connection
) -> None:
    with cache.held_up():
        with begin(port, b"SET", b"a", b"1", behind=encoded(b"MSET", b"b", b"old")):
            pass
        other.ask(b"SET", b"b", b"new")
    assert other.ask(b"INCR", b"a").text == b"2"
    assert other.ask(b"APPEND", b"b", b"er").text == b"5"
    assert other.ask(b"GET", b"b").text == b"newer"


def test_an_abandoned_pipeline_is_dropped_before_any_reset_can_arrive(
    cache: SlowCache, port: int, other: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "PATIENT_S", 0.0)
    with cache.held_up():
        left = give_up(begin(port, b"SET", b"a", b"1", behind=encoded(b"MSET", b"b", b"old")))
        other.ask(b"SET", b"b", b"new")
    with left:
        while left.socket.recv(100):
            pass
    assert other.ask(b"GET", b"b").text == b"new"


def test_a_group_starts_no_further_command_once_its_client_has_left(
    cache: SlowCache, port: int, other: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "PATIENT_S", 0.0)
    behind = encoded(b"SET", b"b", b"old", b"XX")
    with cache.held_up():
        left = give_up(begin(port, b"SET", b"a", b"1", behind=behind))
        other.ask(b"SET", b"b", b"new")
    with left:
        while left.socket.recv(100):
            pass
    assert [item.text for item in other.ask(b"MGET", b"a", b"b").items] == [b"1", b"new"]


def test_a_bulk_write_of_a_pipeline_is_overtaken_at_none_of_its_keys(
    cache: SlowCache, port: int, other: Connection
) -> None:
    with cache.held_up():
        first = begin(port, b"SET", b"a", b"1", behind=encoded(b"SET", b"b", b"old"))
        second = begin(port, b"SET", b"b", b"new")
    with first, second:
        assert [first.read().text, first.read().text, second.read().text] == [b"OK"] * 3
    assert other.ask(b"GET", b"b").text == b"new"


def test_reads_that_are_stuck_hold_up_no_other_read(
    address: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "MAX_OPENING", 1)
    cache = SlowCache(StoreUnderTest(address, namespace).async_client())
    with (
        gateway_thread(cast(AsyncClient, cache)) as port,
        Connection(port) as other,
        cache.held_up(),
        begin(port, b"GET", b"stuck"),
    ):
        other.socket.settimeout(WAIT_TIMEOUT_S / 2)
        assert other.ask(b"GET", b"b").text is None


def test_a_change_that_has_waited_too_long_is_refused(
    cache: SlowCache, port: int, other: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_queues, "MAX_WAIT_S", -1)
    with cache.held_up():
        first = begin(port, b"SET", b"a", b"1")
        second = begin(port, b"SET", b"a", b"2")
    with first, second:
        assert second.read().text.startswith(b"TRYAGAIN")
    assert other.ask(b"INCR", b"a").text == b"2"


@pytest.mark.parametrize("has_given_up", [False, True])
def test_a_change_that_waits_for_memory_neither_blocks_its_key_nor_comes_back_abandoned(
    port: int, other: Connection, monkeypatch: pytest.MonkeyPatch, has_given_up: bool
) -> None:
    other.ask(b"SET", b"a", bytes(MiB))
    monkeypatch.setattr(memory, "BUDGET_BYTES", 0)
    with Connection(port) as deaf:
        deaf.socket.sendall(encoded(b"ECHO", bytes(12 * MiB)))
        deaf.socket.recv(1)
        waiting = begin(port, b"GETSET", b"a", b"old")
        if has_given_up:
            give_up(waiting)
        assert other.ask(b"SET", b"a", b"new").text == b"OK"
    with waiting:
        assert waiting.read().text.startswith(b"TRYAGAIN" if has_given_up else b"new")
    assert other.ask(b"GET", b"a").text == (b"new" if has_given_up else b"old")
