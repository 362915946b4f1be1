"""Sends the same random commands to a gateway and to Redis 7.0, and compares every reply.

Redis is thus also an independent check of the client's calls, on both stores. The differences that
are excused here are those that docs/reference/cluster/gateway.md lists.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import pytest

from tests.harness.gateways import Answer, Connection, encoded, gateway_thread
from tests.harness.real_redis import real_redis, redis_version
from tests.harness.seeds import seeds
from tests.harness.served_cluster import ServedCluster
from tests.harness.stores import StoreUnderTest

from .random_commands import KEYS, Commands

COMMANDS_PER_SEED = 1000
COMMANDS_PER_PIPELINE = 50
FAR_S = 10**14  # three million years
# Only the code of these errors is compared. All others must have the words of Redis.
OWN_WORDS = (b"SELECT", b"CLIENT", b"INCRBYFLOAT")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not redis_version().startswith("7.0."), reason="needs Redis 7.0"),
]


@pytest.fixture(params=["cluster", "local"])
def gateway(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Connection]:
    with ServedCluster(3, replicas=2) as cluster:
        store = StoreUnderTest(tmp_path if request.param == "local" else cluster.address, "")
        with gateway_thread(store.async_client()) as port, Connection(port) as connection:
            yield connection


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[Connection]:
    with real_redis(tmp_path) as port, Connection(port) as connection:
        yield connection


def ask(server: Connection, request: list[bytes]) -> Answer:
    """Return the reply; for SCAN all pages in order, and for HELLO without the version and ID."""
    answer = server.ask(*request)
    name = request[0].upper()
    if name == b"HELLO":
        items = [item for at, item in enumerate(answer.items) if at not in (3, 7)]
        return answer._replace(items=items)
    if name != b"SCAN" or answer.mark == "-":
        return answer
    cursor, page = answer.items
    rest = () if cursor.text == b"0" else ask(server, [name, cursor.text, *request[2:]]).items
    return Answer("*", b"", sorted([*page.items, *rest]))


def agree(name: bytes, ours: Answer, theirs: Answer, slack_s: float) -> bool:
    if ours == theirs or ours.mark != theirs.mark:
        return ours == theirs
    if ours.mark == "-":
        if name in OWN_WORDS:
            return ours.text.split()[0] == theirs.text.split()[0]
        # A word that an error quotes is cut short, and made valid UTF-8.
        return ours.text[:100] == theirs.text.decode(errors="replace").encode()[:100]
    if name in (b"TTL", b"PTTL"):
        unit = 1000 if name == b"PTTL" else 1
        low, high = sorted(int(answer.text) / unit for answer in (ours, theirs))
        return low > FAR_S or (low > 0 and high - low <= 1 + slack_s)
    if name == b"INCRBYFLOAT":
        first, second = (Decimal(answer.text.decode()) for answer in (ours, theirs))
        return 0 < abs(first - second) <= max(abs(second), 100) / 10**17
    return False


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_the_gateway_answers_as_redis_does(
    gateway: Connection, redis: Connection, seed: int
) -> None:
    began = time.monotonic()

    def compare(*words: bytes) -> None:
        name = words[0].upper()
        ours = ask(gateway, list(words))
        is_refused = ours.mark == "-" and b"a key must be 1 to" in ours.text
        if is_refused and b"" in words:
            return
        theirs = ask(redis, list(words))
        assert agree(name, ours, theirs, time.monotonic() - began), (request, words, ours, theirs)
        if name == b"INCRBYFLOAT" and ours.mark == "$":  # go on from the same last digits
            redis.ask(b"SET", words[1], ours.text, b"KEEPTTL")

    commands = Commands(seed)
    for _ in range(COMMANDS_PER_SEED):
        request = commands.draw()
        if request[0].upper() == b"SCAN" and request[1:2] not in ([], [b"0"]):
            continue  # only the cursors that the gateway has given out are valid
        compare(*request)
        for key in sorted(set(request) & set(KEYS)):
            compare(b"GET", key)
            compare(b"PTTL", key)


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_the_gateway_answers_a_pipeline_as_redis_does(
    gateway: Connection, redis: Connection, seed: int
) -> None:
    began = time.monotonic()
    commands = Commands(seed)
    # Left out are the commands whose differences the test above has to repair as it goes.
    comparable = (
        words
        for words in iter(commands.draw, None)
        if b"" not in words and words[0].upper() not in (b"SCAN", b"HELLO", b"INCRBYFLOAT")
    )

    for number in range(COMMANDS_PER_SEED // COMMANDS_PER_PIPELINE):
        pipeline = [[b"SET", key, b"%d" % number] for key in KEYS[number % 2 :: 2]]
        pipeline += [next(comparable) for _ in range(COMMANDS_PER_PIPELINE)]
        pipeline += [[name, key] for key in KEYS for name in (b"GET", b"PTTL")]
        for server in gateway, redis:
            server.socket.sendall(b"".join(encoded(*words) for words in pipeline))

        for words in pipeline:
            ours = gateway.read()
            theirs = redis.read()
            slack_s = time.monotonic() - began
            assert agree(words[0].upper(), ours, theirs, slack_s), (words, ours, theirs)
