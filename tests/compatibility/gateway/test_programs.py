"""Real Redis clients, through a gateway process with a password, to three real nodes."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from tests.harness.cluster import ClusterUnderTest
from tests.harness.gateways import gateway_process
from tests.harness.pages import left_to
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, NodeProcess, environment, output_of
from tiercluster import Client

NPM_PACKAGES = {"ioredis": "6.2.0", "redis": "6.4.0"}
TIMEOUT_S = 300

pytestmark = pytest.mark.slow


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("cluster"), flags=["--cold=1GiB"]) as cluster:
        cluster.wait_until_stable()
        yield cluster


@pytest.fixture
def url(cluster: ClusterUnderTest, namespace: str, tmp_path: Path) -> Iterator[str]:
    (password := tmp_path / "password").write_text("sesame\n")
    flags = f"--cluster={cluster.addresses}", f"--namespace={namespace}"
    with gateway_process(tmp_path, f"--password-file={password}", *flags) as port:
        yield f"redis://default:sesame@127.0.0.1:{port}"


@pytest.fixture
def cache(cluster: ClusterUnderTest, namespace: str) -> Iterator[Client]:
    with cluster.client(namespace=namespace) as cache:
        yield cache


@needs("redis-cli")
def test_redis_cli_sets_gets_loads_and_scans(url: str) -> None:
    script = r"""
        cli="redis-cli --no-auth-warning -u $URL"
        $cli set greeting hello ex 100
        echo get greeting | $cli -3
        printf '*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n' | $cli --pipe | tail -1
        $cli --scan | sort
    """
    said = output_of(["sh", "-ec", script], environment(URL=url), TIMEOUT_S)
    assert said.splitlines() == ["OK", "hello", "errors: 0, replies: 1", "greeting", "n"]


@needs("redis-cli")
def test_the_guide_works(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    start, use = (
        code.replace("6379", str(port)).replace("127.0.0.1:7701", cluster.addresses)
        for code in left_to("test_the_guide_works")
    )
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = environment(TIERCLUSTER_CLUSTER=cluster.addresses, PATH=path)
    gateway = NodeProcess(["sh", "-c", f"exec {start}"], tmp_path / "gateway", env)
    try:
        gateway.wait_ready()
        assert output_of(["sh", "-ec", use], env, TIMEOUT_S) == "OK\nhello\n"
    finally:
        gateway.kill()


@needs("npm")
@pytest.mark.parametrize("name", NPM_PACKAGES)
def test_a_client_for_node_js_shares_values_with_python(
    name: str, url: str, cache: Client, tmp_path: Path
) -> None:
    install = ["npm", "install", "--no-audit", "--no-fund", f"--prefix={tmp_path}"]
    output_of([*install, f"{name}@{NPM_PACKAGES[name]}"], environment(), TIMEOUT_S)
    cache.set("from-python", "hello")
    command = ["node", str(Path(__file__).with_name("client.js")), name, url]
    output_of(command, environment(NODE_PATH=str(tmp_path / "node_modules")), TIMEOUT_S)
    assert cache.get(name) == "grüße".encode()


@needs("ccache")
def test_a_build_hits_from_an_empty_local_ccache(url: str, tmp_path: Path) -> None:
    (tmp_path / "answer.c").write_text("int answer(void) { return 42; }")
    (tmp_path / "main.c").write_text("int answer(void); int main(void) { return answer() - 42; }")
    script = """
        rm -f *.o; ccache gcc -c answer.c; ccache gcc -c main.c; gcc *.o; ./a.out
        ccache --print-stats
    """

    def compilations(machine: str) -> int:
        remote = f"{url}|connect-timeout=10000"
        env = environment(CCACHE_DIR=str(tmp_path / machine), CCACHE_REMOTE_STORAGE=remote)
        said = output_of(["sh", "-ec", script], env, TIMEOUT_S, cwd=tmp_path)
        counts = {name: int(count) for name, count in map(str.split, said.splitlines())}
        assert counts["remote_storage_error"] == 0
        assert counts["cache_miss"] + counts["remote_storage_hit"] >= 2
        return counts["cache_miss"]

    assert compilations("first") == 2
    assert compilations("second") == 0


def test_100_mb_go_through_and_outlive_their_owner(
    url: str, cache: Client, cluster: ClusterUnderTest
) -> None:
    value = os.urandom(100 * 10**6)
    with redis.Redis.from_url(url, socket_timeout=WAIT_TIMEOUT_S) as client:
        assert client.set("large", value)
        assert cache.get("large") == value
        cluster.kill(owner := cache.explain("large").owner)
        assert client.get("large") == value
    cluster.restart(owner)
