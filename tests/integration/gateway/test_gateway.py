"""The gateway, as redis-py and hostile clients see it.

tests/compatibility/gateway compares its commands with those of Redis.
"""

from __future__ import annotations

import asyncio
import gc
import os
import re
import socket
import threading
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis
from click.testing import CliRunner

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.gateways import Connection, encoded, gateway_process, gateway_thread
from tests.harness.pages import DOCS
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.stores import StoreUnderTest, cluster_only
from tiercluster import AsyncClient, AsyncFile, Client, async_local, local
from tiercluster.cli.main import cli
from tiercluster.gateway import keys, memory, server, strings
from tiercluster.gateway.commands import COMMANDS

MiB = 2**20


def redis_at(port: int, **options: Any) -> redis.Redis:
    return redis.Redis("127.0.0.1", port, socket_timeout=WAIT_TIMEOUT_S, retry=None, **options)


@pytest.fixture
def port(store: StoreUnderTest, caplog: pytest.LogCaptureFixture) -> Iterator[int]:
    with gateway_thread(store.async_client()) as port:
        yield port
    assert not caplog.get_records("call")


@pytest.fixture
def gateway(port: int) -> Iterator[redis.Redis]:
    with redis_at(port) as client:
        yield client


@pytest.fixture
def cache(store: StoreUnderTest) -> Iterator[Client]:
    with store.client() as cache:
        yield cache


def is_served(port: int) -> bool:
    with suppress(ConnectionError), Connection(port) as connection:
        return connection.ask(b"PING").text == b"PONG"
    return False


def assert_closed(connection: Connection) -> None:
    with pytest.raises(ConnectionError):
        connection.read()


@contextmanager
def memory_taken(port: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Overdraw the gateway's budget, by a reply that nobody reads."""
    monkeypatch.setattr(memory, "BUDGET_BYTES", MiB)
    with Connection(port) as deaf:
        deaf.socket.sendall(encoded(b"ECHO", bytes(12 * MiB)))
        deaf.socket.recv(1)
        yield


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The keys for which `AsyncClient.open` has ended."""
    ended = []
    open_ = AsyncClient.open

    async def noted(cache: AsyncClient, key: bytes) -> AsyncFile:
        try:
            return await open_(cache, key)
        finally:
            ended.append(key)

    monkeypatch.setattr(AsyncClient, "open", noted)
    return ended


@pytest.fixture
def traced() -> Iterator[None]:
    """Trace allocations, and leave cycles of garbage in memory."""
    gc.disable()
    tracemalloc.start()
    yield
    tracemalloc.stop()
    gc.enable()


# --- commands -------------------------------------------------------------------------------------


def test_python_reads_strings_as_bytes_and_shares_counters(
    gateway: redis.Redis, cache: Client
) -> None:
    gateway.set("n", 5, ex=1000)
    assert cache.get("n") == b"5"
    assert (gateway.incr("n"), cache.incr("n"), gateway.get("n")) == (6, 7, b"7")
    assert 900 < gateway.ttl("n") <= 1000


def test_only_bytes_text_and_numbers_are_served(gateway: redis.Redis, cache: Client) -> None:
    cache.set_many({"text": "grüße", "float": 1.5, "dict": {}})
    assert gateway.mget("text", "float", "dict", "absent") == ["grüße".encode(), b"1.5", None, None]
    with pytest.raises(redis.ResponseError, match=r"WRONGTYPE.*a Python dict"):
        gateway.get("dict")


def test_a_value_in_parts_is_served_whole_and_by_range(gateway: redis.Redis, cache: Client) -> None:
    value = os.urandom(9 * MiB)
    gateway.set("large", value)
    assert gateway.get("large") == value == cache.get("large")
    assert (gateway.strlen("large"), gateway.getrange("large", -3, -1)) == (len(value), value[-3:])


def test_a_read_that_an_overwrite_overtakes_gets_the_new_value(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = AsyncFile.read

    async def overtaken(file: AsyncFile, size: int) -> bytes:
        cache.set("a", b"new")
        return await read(file, size)

    with (
        local(place) as cache,
        gateway_thread(async_local(place)) as port,
        redis_at(port) as client,
    ):
        cache.set("a", bytes(2 * MiB))
        monkeypatch.setattr(AsyncFile, "read", overtaken)
        assert client.get("a") == b"new"


def test_appends_through_two_gateways_are_all_kept(store: StoreUnderTest, port: int) -> None:
    def append(port: int) -> list[int]:
        with redis_at(port) as client:
            return [client.append("log", "x") for _ in range(10)]

    with gateway_thread(store.async_client()) as other, ThreadPoolExecutor(4) as pool:
        lengths = [length for some in pool.map(append, [port, other] * 2) for length in some]
    assert sorted(lengths) == list(range(1, 41))


@cluster_only
def test_an_update_that_always_loses_says_so(
    gateway: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose(*arguments: object) -> bool:
        return False

    monkeypatch.setattr(AsyncClient, "add", lose)
    with pytest.raises(redis.ResponseError, match="nothing was applied"):
        gateway.append("log", "x")


@cluster_only
def test_nothing_of_a_transaction_is_applied(gateway: redis.Redis) -> None:
    with pytest.raises(redis.ResponseError, match=r"pipeline\(transaction=False\)"):
        gateway.pipeline().set("a", 1).incr("b").execute()
    assert gateway.exists("a", "b") == 0
    with pytest.raises(redis.ResponseError, match="'hset': it is not supported"):
        gateway.hset("a", "b", "c")


def test_any_connection_continues_a_scan_until_newer_ones_replace_it(
    gateway: redis.Redis, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "MAX_SCANS", 2)
    gateway.mset({"a": 1, b"\xff": 2})
    (oldest, _), (cursor, first), _ = (gateway.scan(count=1) for _ in range(3))
    with redis_at(port) as other:
        end, second = other.scan(cursor)
    assert (end, sorted(first + second)) == (0, [b"a", b"\xff"])
    with pytest.raises(redis.ResponseError, match="start the scan again"):
        gateway.scan(oldest)


def test_an_outage_is_an_error_and_not_a_miss() -> None:
    with gateway_thread(AsyncClient("127.0.0.1:1", timeout=0.05)) as port, redis_at(port) as client:
        for read in (client.get, client.mget):
            with pytest.raises(redis.ResponseError):
                read("a")
        assert client.ping()


def test_the_guide_lists_exactly_the_commands() -> None:
    rows = re.findall(
        r"^\| \w+ \| (`.*)", (DOCS / "reference/cluster/gateway.md").read_text(), re.MULTILINE
    )
    assert set(re.findall(r"`([A-Z]+)`", " ".join(rows))) == set(map(str.upper, COMMANDS))


# --- pipelines ------------------------------------------------------------------------------------


def replies_to(port: int, *requests: bytes) -> list[bytes | None]:
    """Send requests, whose words are separated by spaces, at once; return the replies' texts."""
    with Connection(port) as connection:
        connection.socket.sendall(b"".join(encoded(*words.split(b" ")) for words in requests))
        return [connection.read().text for _ in requests]


def test_the_sets_of_a_pipeline_share_one_call_for_each_expiry(store: StoreUnderTest) -> None:
    cache = store.async_client()
    forms = b"SET a%d 1", b"set b%d 2 ex 1000", b"SETEX c%d 1000 3", b"PSETEX d%d 5000000 4"
    requests = [form % number for number in range(50) for form in forms]
    with gateway_thread(cache) as port:
        assert replies_to(port, *requests) == [b"OK"] * 200
        assert asyncio.run(cache.stats()).calls == 3

        values = replies_to(port, b"GET a49", b"GET b49", b"GET c49", b"GET d49")
        ttls = replies_to(port, b"TTL a0", b"TTL b0", b"TTL c0", b"TTL d0")
    assert values == [b"1", b"2", b"3", b"4"]
    assert [round(int(ttl), -3) for ttl in ttls] == [0, 1000, 1000, 5000]


def test_the_gets_of_a_pipeline_and_the_keys_of_mget_share_one_call(
    store: StoreUnderTest, cache: Client
) -> None:
    cache.set_many({"bytes": b"", "counter": -7, **{f"k{n}": b"%d" % n for n in range(100)}})
    names = [b"bytes", b"counter", b"absent", *(b"k%d" % n for n in range(100)), b"k0"]
    values = [b"", b"-7", None, *(b"%d" % n for n in range(100)), b"0"]

    client = store.async_client()
    with gateway_thread(client) as port, redis_at(port) as gateway:
        assert replies_to(port, *(b"GET " + name for name in names)) == values
        assert gateway.mget(names) == values
        stats = asyncio.run(client.stats())
    assert (stats.calls, stats.misses) == (2, 2)


def test_values_that_cannot_be_read_in_bulk_keep_their_places(
    port: int, gateway: redis.Redis, cache: Client
) -> None:
    values = {"plain": b"1", "long": bytes(MiB), "text": "2", "list": [3]}
    cache.set_many(values)
    cache.set_many({f"t{n}": b"%d" % n for n in range(40)}, tags=["valid"])
    cache.set("stale", b"4", tags=["invalid"])
    cache.invalidate_tag("invalid")
    names = [b"list", b"plain", b"long", b"stale", b"text", *(b"t%d" % n for n in range(40))]
    expected = [b"1", bytes(MiB), None, b"2", *(b"%d" % n for n in range(40))]

    wrong_type, *replies = replies_to(port, *(b"GET " + name for name in names), b"GET plain")
    assert wrong_type.startswith(b"WRONGTYPE")
    assert replies == [*expected, b"1"]
    assert gateway.mget(names) == [None, *expected]


@cluster_only
def test_values_that_exceed_one_reply_of_a_node_are_all_read(
    gateway: redis.Redis, cache: Client
) -> None:
    values = {f"k{n}": Random(n).randbytes(30_000) for n in range(600)}
    cache.set_many(values)
    assert gateway.mget(values) == list(values.values())


def test_a_bad_get_in_a_pipeline_fails_alone(port: int) -> None:
    replies_to(port, b"SET a 1")
    before, bad_key, after = replies_to(port, b"GET a", b"GET " + b"k" * 2000, b"GET b")
    assert (before, after) == (b"1", None)
    assert b"a key must be" in bad_key


@cluster_only
def test_keys_that_are_read_in_bulk_count_toward_the_limit_on_a_reply(
    gateway: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_VALUE_BYTES", 25)
    gateway.mset({"a": bytes(10), "b": bytes(10)})
    assert gateway.mget("a", "b") == [bytes(10)] * 2
    with pytest.raises(redis.ResponseError, match="would exceed"):
        gateway.mget("a", "b", "a")


def test_a_pipeline_keeps_the_order_for_each_key(port: int) -> None:
    steps = b"GET k%d", b"SET k%d 5", b"INCR k%d", b"SET k%d 7", b"APPEND k%d 0", b"GETDEL k%d"
    replies = None, b"OK", b"6", b"OK", b"2", b"70"
    for count in 1, 3, 40:
        requests = [step % number for step in steps for number in range(count)]
        assert replies_to(port, *requests) == [reply for reply in replies for _ in range(count)]


def test_a_bad_set_in_a_pipeline_fails_alone(port: int) -> None:
    too_long = b"SET %b 1" % (b"k" * 2000)
    requests = b"SET a 1", too_long, b"SETEX b 0 2", b"INCR a", b"SET c 3", b"EXISTS a b c"
    stored, bad_key, bad_time, *others = replies_to(port, *requests)
    assert (stored, others) == (b"OK", [b"2", b"OK", b"2"])
    assert b"a key must be" in bad_key
    assert bad_time == b"ERR invalid expire time in 'setex' command"


@cluster_only
def test_a_pipeline_is_answered_up_to_its_noise(port: int) -> None:
    with Connection(port) as connection:
        connection.socket.sendall(encoded(b"SET", b"a", b"1") + encoded(b"GET", b"a") + b"*x\r\n")
        assert [connection.read().text, connection.read().text] == [b"OK", b"1"]
        assert connection.read().text.startswith(b"ERR Protocol error")


@cluster_only
def test_the_limit_on_a_reply_applies_to_each_command_of_a_pipeline(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_VALUE_BYTES", 3000)
    monkeypatch.setattr(server, "GROUP_BYTES", 3000)
    value = b"x" * 2000
    replies_to(port, b"MSET a %b b %b c %b" % (value, value, 2 * value))

    *fitting, too_large = replies_to(port, b"GET a", b"GETDEL b", b"GET b", b"GET a", b"GET c")
    assert fitting == [value, value, None, value]
    assert b"would exceed" in too_large


# --- connections ----------------------------------------------------------------------------------


@cluster_only
@pytest.mark.parametrize(
    "noise",
    [
        b"\x16\x03\x01",
        b"GET / HTTP/1.1\r\n\r\n",
        b"POST / HTTP/1.1\r\n\r\n",
        b"*99999999999\r\n",
        b"*1\r\n$99999999999\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$1\r\nab\r\n",
        b"*" + b"1" * 40,
    ],
)
def test_noise_closes_its_connection_alone(port: int, noise: bytes) -> None:
    with Connection(port) as good, Connection(port) as bad:
        bad.socket.sendall(noise + encoded(b"SET", b"a", b"1"))
        assert bad.read().text.startswith(b"ERR Protocol error")
        assert_closed(bad)
        assert good.ask(b"EXISTS", b"a").text == b"0"


@cluster_only
def test_long_pipelines_that_exceed_the_budget_all_end(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "BUDGET_BYTES", 2 * MiB)
    word = os.urandom(MiB)

    def send_and_then_read(count: int) -> bool:
        with Connection(port) as connection:
            connection.socket.sendall(count * encoded(b"ECHO", word))
            connection.socket.shutdown(socket.SHUT_WR)
            return all(connection.read().text == word for _ in range(count))

    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(send_and_then_read, [24] * 3))


@cluster_only
def test_a_stalled_client_is_closed_and_an_idle_one_is_not(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "STALL_S", 0.05)
    monkeypatch.setattr(server, "MAX_REQUEST_BYTES", MiB)
    with Connection(port) as idle, Connection(port) as silent, Connection(port) as deaf:
        idle.ask(b"PING")
        silent.socket.sendall(b"*1\r\n$1000\r\n")
        assert_closed(silent)
        with pytest.raises(ConnectionError):
            deaf.socket.sendall(500 * encoded(b"ECHO", bytes(MiB // 8)))
        assert idle.ask(b"PING").text == b"PONG"


@cluster_only
def test_replies_and_strings_have_a_limit(
    gateway: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_VALUE_BYTES", 10)
    monkeypatch.setattr(strings, "MAX_VALUE_BYTES", 10)
    gateway.set("a", "sixsix")
    with pytest.raises(redis.ResponseError, match="read fewer keys"):
        gateway.mget("a", "a")
    with pytest.raises(redis.ResponseError, match="maximum allowed size"):
        gateway.append("a", "sixsix")
    assert gateway.get("a") == b"sixsix"


@cluster_only
def test_no_value_is_loaded_before_there_is_room_for_it(
    gateway: redis.Redis, cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_VALUE_BYTES", 10)
    monkeypatch.delattr(AsyncClient, "gets")
    cache.set_many({"text": "x" * 11, "bytes": bytes(11)})
    for command, key in (("STRLEN", "text"), ("GETDEL", "text"), ("GETDEL", "bytes")):
        with pytest.raises(redis.ResponseError, match="would exceed"):
            gateway.execute_command(command, key)


@cluster_only
@pytest.mark.parametrize("letter", [b"x", "x"], ids=["bytes", "text"])
@pytest.mark.usefixtures("traced")
def test_a_read_that_waits_for_memory_holds_no_values(
    port: int, cache: Client, opened: list[bytes], monkeypatch: pytest.MonkeyPatch, letter: Any
) -> None:
    size_bytes = MiB // 2
    cache.set("a", letter * size_bytes)
    with Connection(port) as reader:
        with memory_taken(port, monkeypatch):
            tracemalloc.clear_traces()
            reader.socket.sendall(encoded(b"MGET", *[b"a"] * 16))
            wait_until(lambda: len(opened) == 16, "the sizes are known")
            assert is_served(port)
            held_bytes, _ = tracemalloc.get_traced_memory()
        assert held_bytes < 4 * size_bytes
        assert [item.text for item in reader.read().items] == [b"x" * size_bytes] * 16


@cluster_only
def test_only_few_values_of_unknown_size_are_under_way(
    store: StoreUnderTest, opened: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    under_way: list[int] = []
    open_ = AsyncClient.open

    async def counted(cache: AsyncClient, key: bytes) -> AsyncFile:
        under_way.append(len(under_way) + 1 - len(opened))
        return await open_(cache, key)

    monkeypatch.setattr(AsyncClient, "open", counted)
    monkeypatch.setattr(memory, "MAX_OPENING", 3)
    monkeypatch.setattr(memory, "STUCK_S", WAIT_TIMEOUT_S)
    with gateway_thread(store.async_client()) as port, redis_at(port) as client:
        assert client.mget(["a"] * 16) == [None] * 16
    assert max(under_way) == 3


@cluster_only
def test_a_pipeline_is_accepted_while_it_waits_and_dropped_when_its_client_leaves(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_left = threading.Event()

    async def wait(_: object) -> bool:
        return await asyncio.to_thread(has_left.wait, WAIT_TIMEOUT_S + 1)

    monkeypatch.setitem(COMMANDS, "wait", wait)
    pipeline = encoded(b"WAIT") + 100 * encoded(b"PING") + encoded(b"SET", b"a", b"old")
    with gateway_thread(store.async_client(), max_connections=1) as port, store.client() as cache:
        with Connection(port) as connection:
            connection.socket.sendall(pipeline + encoded(b"ECHO", bytes(24 * MiB)))
        has_left.set()
        wait_until(lambda: is_served(port), "the gateway has ended the connection")
        assert "a" not in cache


@cluster_only
def test_connections_have_a_limit(store: StoreUnderTest) -> None:
    with gateway_thread(store.async_client(), max_connections=1) as port:
        with Connection(port), Connection(port) as second:
            assert second.read().text == b"ERR max number of clients reached"
        wait_until(lambda: is_served(port), "the place is free again")


@cluster_only
def test_without_the_password_a_client_gets_no_data_memory_or_time(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    with gateway_thread(store.async_client(), b"sesame") as port:
        with Connection(port) as stranger:
            assert stranger.ask(b"AUTH", b"wrong").text.startswith(b"WRONGPASS")
            for request in (b"HELLO 3", b"MULTI", b"EXEC", b"GET a"):
                assert stranger.ask(*request.split()).text.startswith(b"NOAUTH")
            stranger.socket.sendall(b"*1\r\n$100000\r\n")
            assert b"too large" in stranger.read().text
        for protocol in (2, 3):
            with redis_at(port, password="sesame", protocol=protocol) as client:
                assert client.set("a", bytes(100_000))
        monkeypatch.setattr(server, "AUTHENTICATION_S", 0.01)
        with Connection(port) as stranger:
            assert_closed(stranger)


# --- the command ----------------------------------------------------------------------------------


def test_the_command_serves_a_new_local_cache(tmp_path: Path, place: Path) -> None:
    with gateway_process(tmp_path, f"--local={place}") as port, redis_at(port) as client:
        client.set("greeting", "hello")
    with local(place) as cache:
        assert cache.get("greeting") == b"hello"


@pytest.mark.parametrize(
    ("flag", "code", "advice"),
    [
        ("--listen=0.0.0.0:6379", 6, "pass --password-file"),
        ("--listen=a:b", 2, "expected HOST:PORT"),
        (f"--password-file={os.devnull}", 2, "must contain one line"),
    ],
)
def test_the_command_refuses_to_start(flag: str, code: int, advice: str) -> None:
    result = CliRunner().invoke(cli, ["gateway", flag])
    assert (result.exit_code, advice in result.stderr) == (code, True)


@pytest.mark.slow
def test_the_gateway_has_the_rights_of_its_token(tmp_path: Path) -> None:
    keygen = ["keygen", f"--out={tmp_path}/keys", "--client=ci", "--read=team", "--token"]
    token = CliRunner().invoke(cli, keygen).stdout.strip()
    env = {"TIERCLUSTER_CREDENTIALS": f"{tmp_path}/keys"}
    with ClusterUnderTest(tmp_path, nodes=1, env=env) as cluster:
        assert cluster.cli("set", "a", "hello", "--namespace=team").code == 0
        flags = f"--cluster={cluster.addresses}", f"--credentials={token}", "--namespace=team"
        with gateway_process(tmp_path, *flags) as port, redis_at(port) as client:
            with pytest.raises(redis.exceptions.NoPermissionError, match="team"):
                client.set("a", "other")
            assert client.get("a") == b"hello"
