"""Redis clients of two nodes that have keys, behind a password and TLS.

On a busy machine a node may be voted out for a moment: the tests wait wherever that matters.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.cache import CacheConfig
from redis.retry import Retry

from tests.harness.certificates import certify
from tests.harness.cluster import wait_until
from tests.harness.redis_cluster import RedisClusterUnderTest

PASSWORD = "open sesame"

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="it makes the certificate")


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("secrets")
    (directory / "password").write_text(f"{PASSWORD}\n")
    certify(directory, "first")
    return directory


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, secrets: Path
) -> Iterator[RedisClusterUnderTest]:
    directory = tmp_path_factory.mktemp("cluster")
    keys = directory / "keys"
    made = RedisClusterUnderTest(
        directory,
        nodes=2,
        faults=False,
        flags=["--redis-secrets", str(secrets)],
        env={"TIERCLUSTER_CREDENTIALS": str(keys)},
    )
    assert made.cli("keygen", "--out", str(keys)).code == 0
    with made:
        yield made


def connect(
    cluster: RedisClusterUnderTest,
    secrets: Path,
    password: str = PASSWORD,
    node: str = "n1",
    **more: Any,
) -> redis.Redis:
    return redis.Redis(
        port=cluster.redis_port(node),
        host="127.0.0.1",
        password=password,
        ssl=True,
        ssl_ca_certs=str(secrets / "tls.crt"),
        socket_timeout=20,
        retry=Retry(ConstantBackoff(0.2), 100, (redis.exceptions.ClusterDownError,)),
        **more,
    )


def test_any_node_serves_any_key(cluster: RedisClusterUnderTest, secrets: Path) -> None:
    with connect(cluster, secrets) as one, connect(cluster, secrets, node="n2") as other:
        keys = {b"key%d" % i: b"%d" % i for i in range(200)}
        assert one.mset(keys)
        assert other.mget(list(keys)) == list(keys.values())
        assert sorted(one.scan_iter(count=7)) == sorted(keys)
        assert other.dbsize() == 200
        assert one.flushdb()
        assert other.dbsize() == 0


def test_increments_at_both_nodes_are_all_counted(
    cluster: RedisClusterUnderTest, secrets: Path
) -> None:
    with connect(cluster, secrets) as one, connect(cluster, secrets, node="n2") as other:
        pipes = [client.pipeline(transaction=False) for client in (one, other) * 3]
        for pipe in pipes:
            for _ in range(10):
                pipe.incr("n").append("a{n}", "x").incrbyfloat("f{n}", 0.5)
        with ThreadPoolExecutor() as threads:
            answers = list(threads.map(lambda pipe: pipe.execute(raise_on_error=False), pipes))
        unknown = sum(isinstance(one, Exception) for answer in answers for one in answer)
        for counted in (int(one.get("n")), one.strlen("a{n}"), 2 * float(one.get("f{n}"))):
            assert 60 - unknown <= counted <= 60


def test_only_a_cluster_client_is_answered_with_moved(
    cluster: RedisClusterUnderTest, secrets: Path
) -> None:
    with connect(cluster, secrets) as client:
        keys = [f"k{i}" for i in range(20)]
        assert [client.get(key) for key in keys] == [None] * 20

        def moved(first: str) -> int:
            pipe = client.pipeline(transaction=False)
            pipe.execute_command(first)
            for key in keys:
                pipe.get(key)
            answers = pipe.execute(raise_on_error=False)
            return sum(isinstance(answer, redis.exceptions.MovedError) for answer in answers)

        assert moved("READONLY") == 0
        wait_until(lambda: 0 < moved("CLUSTER SLOTS") < 20, "both nodes own keys")


def test_a_cluster_client_finds_both_owners(cluster: RedisClusterUnderTest, secrets: Path) -> None:
    def ports() -> set[int]:
        with redis.RedisCluster(
            host="127.0.0.1",
            port=cluster.redis_port(),
            password=PASSWORD,
            ssl=True,
            ssl_ca_certs=str(secrets / "tls.crt"),
            socket_timeout=20,
        ) as client:
            assert client.set("x", 1)
            assert client.get("x") == b"1"
            assert client.keyslot("{a}b") == client.cluster_keyslot("{a}b")
            return {node.port for node in client.get_primaries()}

    wait_until(lambda: ports() == set(map(cluster.redis_port, cluster.ids)), "both own keys")


def test_tracked_values_of_another_node_are_invalidated_at_once(
    cluster: RedisClusterUnderTest, secrets: Path
) -> None:
    names = [f"kept{i}" for i in range(20)]
    with (
        connect(cluster, secrets, node="n2") as other,
        connect(cluster, secrets, protocol=3, cache_config=CacheConfig()) as keeper,
    ):
        for value in ("1", "2"):
            newest = [value.encode()] * len(names)
            assert other.mset(dict.fromkeys(names, value))
            wait_until(partial(_reads, keeper, names, newest), "the newest values")


def _reads(client: redis.Redis, names: list[str], values: list[bytes]) -> bool:
    return [client.get(name) for name in names] == values


def test_the_port_requires_its_password_and_tls(
    cluster: RedisClusterUnderTest, secrets: Path
) -> None:
    with connect(cluster, secrets, PASSWORD) as client:
        big = os.urandom(2**20)
        for i in range(10):  # some keys are the other node's, which is asked with this one's key
            assert client.set(f"k{i}", big)
            assert client.get(f"k{i}") == big
    with connect(cluster, secrets, "wrong") as client, pytest.raises(redis.AuthenticationError):
        client.get("k1")
    with connect(cluster, secrets, "") as client, pytest.raises(redis.AuthenticationError):
        client.get("k1")
    with (
        redis.Redis(port=cluster.redis_port(), socket_timeout=20, retry=None) as client,
        pytest.raises(redis.ConnectionError),
    ):
        client.get("k1")


def test_a_new_certificate_and_password_are_used_without_a_restart(
    cluster: RedisClusterUnderTest, secrets: Path, tmp_path: Path
) -> None:
    with connect(cluster, secrets, PASSWORD) as before:
        before.set("k", 1)
        certify(secrets, "second")
        (secrets / "password").write_text("another")
        cluster.processes["n1"].send(signal.SIGHUP)

        def is_renewed() -> bool:
            try:
                with connect(cluster, secrets, "another") as client:
                    return client.get("k") == b"1"
            except redis.ConnectionError:
                return False

        wait_until(is_renewed, "the new certificate is shown")
        assert before.get("k") == b"1"  # existing connections stay open


@pytest.mark.slow
def test_a_node_refuses_to_start_with_an_unprotected_public_port(
    cluster: RedisClusterUnderTest, tmp_path: Path
) -> None:
    start = ["start", "--data", str(tmp_path), "--redis", "127.0.0.1:1"]
    past_keys = cluster.program(*start)
    assert past_keys.code == 6
    assert "bypass the credentials" in past_keys.err
    assert "--redis-secrets" in past_keys.err
    (tmp_path / "password").write_text("x")
    far = cluster.program(*start[:-1], "0.0.0.0:1", "--redis-secrets", str(tmp_path))
    assert far.code == 2
    assert "tls.crt" in far.err
