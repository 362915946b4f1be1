"""100,000 commands or keys at once through one of three nodes, and clients that hang up."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.certificates import certify
from tests.harness.cluster import wait_until
from tests.harness.redis_cluster import RedisClusterUnderTest

pytestmark = pytest.mark.slow

KEYS = [b"key%d" % number for number in range(100_000)]
SIZES = {"hot": "256MiB", "warm": "16MiB", "cold": "256MiB"}


def value_of(key: bytes) -> bytes:
    return key.ljust(1024, b".")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisClusterUnderTest]:
    with RedisClusterUnderTest(tmp_path_factory.mktemp("sizes"), sizes=SIZES) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: RedisClusterUnderTest) -> Iterator[redis.Redis]:
    once = Retry(NoBackoff(), 0)
    with redis.Redis(port=cluster.redis_port(), socket_timeout=300, retry=once) as client:
        client.flushall()
        yield client


def set_and_get(client: redis.Redis, keys: list[bytes], is_batch: bool) -> None:
    pipeline = client.pipeline(transaction=is_batch)
    for key in keys:
        pipeline.set(key, value_of(key), ex=600).get(key)
    assert pipeline.execute() == [answer for key in keys for answer in (True, value_of(key))]


def test_one_command_takes_all_keys(client: redis.Redis) -> None:
    assert client.mset({key: value_of(key) for key in KEYS})
    assert client.mget(KEYS) == list(map(value_of, KEYS))
    assert client.exists(*KEYS) == client.touch(*KEYS) == len(KEYS)
    assert client.unlink(*KEYS[::2]) == client.delete(*KEYS) == len(KEYS) // 2


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_pipeline_is_sent_before_any_answer_is_read(client: redis.Redis, is_batch: bool) -> None:
    set_and_get(client, KEYS[:50_000], is_batch)


def test_a_batch_stores_all_keys(client: redis.Redis) -> None:
    batch = client.pipeline()
    for key in KEYS:
        batch.set(key, value_of(key), ex=600)
    assert batch.execute() == [True] * len(KEYS)


def test_a_batch_counts_one_key_up(client: redis.Redis) -> None:
    batch = client.pipeline()
    for _ in KEYS:
        batch.incr("counter")
    assert batch.execute() == [*range(1, len(KEYS) + 1)]


def test_a_pipeline_passes_tls(tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = tmp_path_factory.mktemp("tls")
    (directory / "password").write_text("open sesame")
    certify(directory, "first")
    flags, trusted = ["--redis-secrets", str(directory)], str(directory / "tls.crt")
    with RedisClusterUnderTest(directory, nodes=1, sizes=SIZES, flags=flags) as cluster:
        url = f"rediss://:open%20sesame@127.0.0.1:{cluster.redis_port()}"
        with redis.Redis.from_url(url, ssl_ca_certs=trusted, socket_timeout=300) as client:
            set_and_get(client, KEYS[:50_000], is_batch=False)


@pytest.mark.parametrize("resets", [False, True])
def test_a_hang_up_loses_only_an_unfinished_batch(
    cluster: RedisClusterUnderTest, client: redis.Redis, resets: bool
) -> None:
    keys = KEYS[:1000]
    lines = [b"INCR " + key for key in keys]
    lines += [b"MULTI", *lines, b"EXEC", b"MULTI", *lines, b""]
    with socket.create_connection(("127.0.0.1", cluster.redis_port())) as hasty:
        hasty.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        hasty.sendall(b"\r\n".join(lines))
    wait_until(lambda: client.exists(*keys) and len(client.client_list()) == 1, "it is done")
    assert client.mget(keys) == [b"2"] * len(keys)
