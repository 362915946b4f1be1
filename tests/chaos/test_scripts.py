"""Lua scripts on three real nodes: at any port, while a node dies, and as a flood."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.cluster import wait_until
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.redis_cluster import RedisClusterUnderTest

pytestmark = pytest.mark.slow

INCR = "return redis.call('incr', KEYS[1])"
KEYS = [f"k{number}" for number in range(12)]
FLOOD_S = 4.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RedisClusterUnderTest]:
    with RedisClusterUnderTest(tmp_path, faults=False) as cluster:
        yield cluster


def connect(cluster: RedisClusterUnderTest, node: str) -> redis.Redis:
    port, never = cluster.redis_port(node), Retry(NoBackoff(), 0)
    return redis.Redis(port=port, retry=never, socket_timeout=WAIT_TIMEOUT_S)


def test_a_loaded_script_runs_at_every_port_and_outlives_its_node(
    cluster: RedisClusterUnderTest,
) -> None:
    with connect(cluster, "n1") as first:
        sha = first.script_load(INCR)
    with redis.RedisCluster(host="127.0.0.1", port=cluster.redis_port("n1")) as routed:
        assert [routed.eval(INCR, 1, key) for key in KEYS] == [1] * len(KEYS)
        assert routed.eval_ro("return redis.call('get', KEYS[1])", 1, KEYS[0]) == b"1"
        assert routed.eval("return 7", 0) == 7
    cluster.kill("n1")
    with connect(cluster, "n2") as second:
        wait_until(lambda: _has_all(second), "the others have taken over")
        assert [second.evalsha(sha, 1, key) for key in KEYS] == [2] * len(KEYS)
    cluster.restart("n1")
    with connect(cluster, "n1") as again:
        wait_until(lambda: _has_all(again), "n1 serves")
        assert [again.evalsha(sha, 1, key) for key in KEYS] == [3] * len(KEYS)
        with again.lock("lock", timeout=10) as lock:
            assert lock.extend(5)
        assert not again.exists("lock")


def _has_all(client: redis.Redis) -> bool:
    try:
        return client.exists(*KEYS) == len(KEYS)
    except redis.RedisError:
        return False


def test_endless_scripts_at_every_port_cost_no_node_its_place(
    cluster: RedisClusterUnderTest,
) -> None:
    def flood(node: str) -> list[object]:
        answers: list[object] = []
        with connect(cluster, node) as client:
            while time.monotonic() < until:
                pipe = client.pipeline(transaction=False)
                for key in keys:
                    pipe.eval("local x = 1 while true do x = x % 7 + x ^ 0.3 end", 1, key)
                answers += pipe.execute(raise_on_error=False)
        return answers

    with cluster.client() as ours:
        keys = [key for key in map(str, range(99)) if ours.explain(key).owner == "n1"][:8]
        version, until = ours.explain("k").version, time.monotonic() + FLOOD_S
        with ThreadPoolExecutor(6) as threads:
            answers = [one for some in threads.map(flood, [*cluster.ids] * 2) for one in some]
        assert any("too much work" in str(answer) for answer in answers)
        assert ours.set(keys[0], 1)
        assert ours.explain("k").version == version


WITHOUT_LUA_ON_N2 = """
import runpy, sys
if "n2" in sys.argv:
    sys.modules["lupa"] = None
runpy.run_module("tiercluster", run_name="__main__")
"""


@pytest.mark.parametrize("asked", ["n1", "n2"], ids=["only the owner", "the asked node"])
def test_a_node_that_lacks_lua_is_named_with_what_to_install(tmp_path: Path, asked: str) -> None:
    program = (sys.executable, "-u", "-c", WITHOUT_LUA_ON_N2)
    advice = r"on node n2: pip install 'tiercluster\[lua\]'"
    with (
        RedisClusterUnderTest(tmp_path, faults=False, program=program) as cluster,
        cluster.client() as ours,
        connect(cluster, asked) as client,
        connect(cluster, "n3") as with_lua,
    ):
        key_of = {ours.explain(key).owner: key for key in map(str, range(99))}
        key, sha = key_of["n2"], with_lua.script_load(INCR)
        with pytest.raises(redis.ResponseError, match=advice):
            client.eval(INCR, 1, key)
        with pytest.raises(redis.ResponseError, match=advice):
            client.evalsha(sha, 1, key)
        transaction = client.pipeline(transaction=True)
        transaction.eval(INCR, 1, key)
        with pytest.raises(redis.ResponseError, match=advice):
            transaction.execute()
        assert client.incr(key) == 1
        assert with_lua.evalsha(sha, 1, key_of["n1"]) == 1


@pytest.mark.linux
@pytest.mark.parametrize("flag", ["--scripts", "--no-scripts"])
def test_lua_is_loaded_before_the_first_script_unless_scripts_are_off(
    tmp_path: Path, flag: str
) -> None:
    program = ("sh", "-c", f'exec "$0" -u -m tiercluster "$@" {flag}', sys.executable)
    with RedisClusterUnderTest(tmp_path, nodes=1, program=program) as cluster:
        mapped = Path(f"/proc/{cluster.processes['n1'].pid}/maps").read_text()
    assert ("/lupa/" in mapped) == (flag == "--scripts")
