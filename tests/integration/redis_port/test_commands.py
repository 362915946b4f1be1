"""Redis clients at the Redis port of a real node.

EXAMPLES are also played to Redis itself where it is installed: both must give these answers.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
import redis
from redis.cache import CacheConfig

from tests.differential.servers import NO_CONTROL, beside_redis, has_control
from tests.harness.cluster import wait_until
from tests.harness.real_redis import real_redis
from tests.harness.redis_cluster import RedisClusterUnderTest
from tiercluster import Client

from .examples import Wire, play, play_results


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisClusterUnderTest]:
    directory, sizes = tmp_path_factory.mktemp("redis"), {"cold": "256MiB"}  # takes 8 MiB values
    with RedisClusterUnderTest(directory, nodes=1, faults=False, sizes=sizes) as cluster:
        yield cluster


@pytest.fixture
def wire(cluster: RedisClusterUnderTest) -> Iterator[Wire]:
    wire = Wire(cluster.redis_port())
    wire.ask("FLUSHALL")
    yield wire
    wire.socket.close()


@pytest.fixture
def client(cluster: RedisClusterUnderTest, wire: Wire) -> Iterator[redis.Redis]:
    with redis.Redis(port=cluster.redis_port()) as client:
        yield client


@pytest.fixture
def ours(cluster: RedisClusterUnderTest) -> Iterator[Client]:
    with Client(f"127.0.0.1:{cluster.ports['n1'].client}", timeout=20) as client:
        yield client


def test_commands_are_answered_as_by_redis(cluster: RedisClusterUnderTest, wire: Wire) -> None:
    assert play(cluster.redis_port()) == []
    assert play_results(cluster.redis_port()) == []


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="Redis is not installed")
def test_redis_gives_the_same_answers(tmp_path: Path) -> None:
    with real_redis(tmp_path) as port:
        assert play(port) == []
        assert play_results(port) == []


def test_the_largest_value_passes_through_a_script(client: redis.Redis) -> None:
    add = "return redis.call('exists',KEYS[1])<1 and redis.call('setex',KEYS[1],ARGV[2],ARGV[1])"
    assert client.eval(add, 1, "k", bytes(2**23), 60) == b"OK"
    assert client.eval("return redis.call('get', KEYS[1])", 1, "k") == bytes(2**23)


@pytest.mark.slow
def test_random_commands_are_answered_as_by_redis(
    cluster: RedisClusterUnderTest, tmp_path: Path
) -> None:
    if not has_control():
        pytest.skip(NO_CONTROL)
    with beside_redis(cluster, tmp_path) as servers:
        for report in filter(None, map(servers.report, range(20))):
            pytest.fail(report, pytrace=False)


def test_our_clients_and_redis_clients_read_each_others_values(
    client: redis.Redis, ours: Client
) -> None:
    for value in ("grüße", b"\0\xff", 5, -(2**63), 2**70, 1.5):
        ours.set("k", value)
        data = value if isinstance(value, bytes) else str(value).encode()
        assert client.get("k") == data
        assert client.mget("k") == [data]
    client.set("n", 41)
    assert ours.incr("n") == 42
    assert ours.get("n") == 42
    assert client.incr("n") == 43
    client.set("b", "text")
    assert ours.get("b") == b"text"


def test_a_database_is_a_namespace_and_flushall_leaves_other_namespaces(
    wire: Wire, ours: Client
) -> None:
    names = ["redis-db1", "redis-db15", "redis-db16", "redis-db0", "shop"]
    for name in names:
        ours.namespaced(name).set("k", name)
    wire.socket.sendall(b"SELECT 1\r\nGET k\r\nSELECT 15\r\nGET k\r\nFLUSHALL\r\n")
    assert [wire.receive() for _ in range(5)] == [b"OK", b"redis-db1", b"OK", b"redis-db15", b"OK"]
    assert [ours.namespaced(name).get("k") for name in names] == [None, None, *names[2:]]
    assert b" db=15 " in wire.ask("CLIENT INFO")


def test_a_value_that_is_not_text_is_answered_with_wrongtype(
    client: redis.Redis, ours: Client
) -> None:
    ours.set("k", {"a": 1})
    with pytest.raises(redis.ResponseError, match="wrong kind of value"):
        client.get("k")
    assert client.mget("k") == [None]
    assert client.type("k") == b"object"
    assert client.expire("k", 100, lt=True)
    assert ours.get("k") == {"a": 1}


def test_answers_come_in_the_order_of_the_commands(wire: Wire) -> None:
    for i in range(300):
        wire.send(b"SET", b"k%d" % (i % 50), b"%d" % i)
        wire.send(b"GET", b"k%d" % (i % 50))
        wire.send(b"PING", b"%d" % i)
    for i in range(300):
        assert [wire.receive() for _ in range(3)] == [b"OK", b"%d" % i, b"%d" % i]


def test_a_scan_sees_every_key_once(client: redis.Redis) -> None:
    keys = {b"key%d" % i for i in range(500)}
    client.mset(dict.fromkeys(keys, 1))
    assert sorted(client.scan_iter(count=7)) == sorted(keys)
    assert sorted(client.scan_iter("*9")) == sorted(key for key in keys if key.endswith(b"9"))
    assert client.dbsize() == 500


def test_resp3_has_maps_and_its_own_null(cluster: RedisClusterUnderTest, wire: Wire) -> None:
    assert wire.ask("HELLO 3 SETNAME me")[b"proto"] == 3
    assert wire.ask("CLIENT GETNAME") == b"me"
    assert wire.ask("CONFIG GET save") == {b"save": b""}
    assert str(wire.ask("HELLO 4")) == "NOPROTO unsupported protocol version"
    with redis.Redis(port=cluster.redis_port(), protocol=3) as client:
        assert client.get("none") is None


def test_a_tracking_client_gets_an_invalidation_when_a_value_changes(
    cluster: RedisClusterUnderTest, ours: Client
) -> None:
    """Uses redis-py's client-side cache."""
    port = cluster.redis_port()
    names = [f"kept{i}" for i in range(30)]
    ours.set_many(dict.fromkeys(names, b"old"))
    with redis.Redis(port=port, protocol=3, cache_config=CacheConfig()) as keeper:
        for _ in range(2):
            assert [keeper.get(name) for name in names] == [b"old"] * len(names)
        cache = keeper.get_cache()
        assert cache is not None
        assert cache.size == len(names)
        assert keeper.mget(names) == [b"old"] * len(names)
        ours.set_many(dict.fromkeys(names, b"new"))
        wait_until(lambda: [keeper.get(name) for name in names] == [b"new"] * len(names), 5)
        assert keeper.get("none") is None
        ours.set("none", b"there")
        assert keeper.get("none") == b"there"
        keeper.set(names[0], "5", px=200)
        assert keeper.get(names[0]) == b"5"
        wait_until(lambda: keeper.get(names[0]) is None, 5)


def test_no_read_invalidates_a_tracked_key_until_it_changes(wire: Wire, ours: Client) -> None:
    ours.set("k", b"v", ttl=600)
    wire.ask("HELLO 3")
    wire.ask("CLIENT TRACKING ON")
    for key in ("k", "absent"):
        for read in ("GET", "PTTL", "EXPIRETIME", "EXISTS", "TYPE", "STRLEN", "MEMORY USAGE"):
            wire.ask(f"{read} {key}")
            assert wire.ask("PING") == b"PONG", read
            ours.set(key, b"new")
            assert wire.receive() == [b"invalidate", [key.encode()]]
            ours.delete("absent")
    for command in ("SCAN 0", "INFO", "MULTI", "PTTL k", "GET k", "EXEC"):
        wire.ask(command)
    assert wire.ask("PING") == b"PONG"
    wire.ask("FLUSHDB")
    assert wire.receive() == [b"invalidate", [b"k"]]
    wire.ask("GET k")
    wire.ask("CLIENT TRACKING OFF")
    assert [wire.ask("SET k v"), wire.ask("PING")] == [b"OK", b"PONG"]


def test_memory_usage_is_the_size_of_key_and_value(client: redis.Redis, ours: Client) -> None:
    ours.set_many({"small": b"12345", "large": bytes(9 * 2**20)})
    assert client.memory_usage("small") == 10
    assert client.memory_usage("large") == 5 + 9 * 2**20


def test_doctor_and_the_metrics_name_the_unknown_commands_that_were_tried(
    cluster: RedisClusterUnderTest, wire: Wire
) -> None:
    for command in ("hset h f v", "hunter2", "SLOWLOG LEN", "MULTI", "HSET h f v", "DISCARD"):
        wire.ask(command)
    said = cluster.cli("doctor", "--json").out
    assert "tried to use hashes, which this cache does not support (calls: HSET 2)" in said
    assert "SLOWLOG 1" in said
    assert "hunter2" not in said.lower()

    def metrics() -> bytes:
        with urlopen(f"http://127.0.0.1:{cluster.ports['n1'].http}/metrics", timeout=20) as answer:
            return bytes(answer.read())

    wait_until(lambda: b'redis_unknown_commands_total{command="HSET"} 2' in metrics(), "counted")


@pytest.mark.parametrize(
    ("mode", "word", "other"), [("OPTIN", "YES", "NO"), ("OPTOUT", "NO", "YES")]
)
def test_client_caching_is_accepted_only_in_its_tracking_mode(
    wire: Wire, mode: str, word: str, other: str
) -> None:
    wire.ask("HELLO 3")
    assert wire.ask(f"CLIENT TRACKING ON {mode}") == b"OK"
    assert wire.ask("CLIENT TRACKINGINFO")[b"flags"] == [b"on", mode.lower().encode()]
    assert wire.ask(f"CLIENT CACHING {word}") == b"OK"
    assert "is only valid" in str(wire.ask(f"CLIENT CACHING {other}"))
    assert "can't specify both" in str(wire.ask("CLIENT TRACKING ON OPTIN OPTOUT"))
    assert "supports only the options" in str(wire.ask("CLIENT TRACKING ON BCAST"))


@pytest.mark.alone
@pytest.mark.parametrize(
    "sent",
    [
        b"*3\r\n$3\r\nSET\r\n*300000000\r\n",
        b"*300000000\r\n",
        b"*1\r\n$99999999999\r\n",
        b"*1\r\n:5\r\n",
        b"*x\r\n",
        pytest.param(b"x" * 70_000, id="a long line"),
    ],
)
def test_malformed_input_is_refused_at_once(wire: Wire, sent: bytes) -> None:
    began = time.monotonic()
    wire.socket.sendall(b"PING\r\n" + sent)
    assert wire.receive() == b"PONG"
    assert "Protocol error" in str(wire.receive())
    with pytest.raises(ConnectionError):
        wire.receive()
    assert time.monotonic() - began < 20


def test_a_client_that_does_not_read_is_served_only_up_to_a_limit(
    cluster: RedisClusterUnderTest, wire: Wire
) -> None:
    wire.send(b"SET", b"k", b"x" * 2**20)
    assert wire.receive() == b"OK"
    wire.socket.setblocking(False)
    request = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
    with contextlib.suppress(BlockingIOError):
        while True:
            wire.socket.send(request * 1000)
    with Wire(cluster.redis_port()).socket as other:  # the others are
        other.sendall(b"PING\r\n")
        assert other.recv(100) == b"+PONG\r\n"


def test_a_client_that_has_sent_its_last_byte_still_gets_its_answers(wire: Wire) -> None:
    wire.send(b"EXISTS", *[b"k"] * 20_000)
    wire.socket.shutdown(socket.SHUT_WR)
    assert wire.receive() == 0


def test_a_refused_watch_stops_its_own_pipeline_and_no_later_batch(client: redis.Redis) -> None:
    pipeline = client.pipeline(transaction=False)
    for command in ("WATCH a b", "MULTI", "INCR a", "EXEC"):
        pipeline.pipeline_execute_command(*command.split())
    assert "preceding WATCH failed" in str(pipeline.execute(raise_on_error=False)[-1])
    with client.pipeline() as guarded, pytest.raises(redis.ResponseError, match="same slot"):
        guarded.watch("a", "b")
    assert client.pipeline().incr("a").execute() == [1]
