"""A server that is reached only through a tunnel or a proxy, which may be slow and far."""

from __future__ import annotations

import asyncio
import os
import pickle
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from tests.harness.cluster import WAIT_TIMEOUT_S, ClusterUnderTest, wait_until
from tests.harness.options import preferring_entries
from tests.harness.ports import free_ports
from tests.harness.tunnel import DOWN, UP, Tunnel
from tiercluster import AsyncClient, Client
from tiercluster.cli.main import cli
from tiercluster.cluster.large import storing
from tiercluster.cluster.session.pool import MAX_SESSIONS
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable

pytestmark = pytest.mark.linux  # a tunnel listens on 127.0.0.2

MIB = 2**20
ADVERTISED = "127.0.0.1:1"  # where nothing answers
NAME = "cache.invalid:7701"  # only the proxy resolves it
SLOW_BYTES_PER_S = 2e6
TIERS = {"hot": "128MiB", "warm": "64MiB", "cold": "512MiB"}


class Hidden(ClusterUnderTest):
    def command(self, node: str) -> list[str]:
        return [*super().command(node), f"--advertise={ADVERTISED}"]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Hidden(tmp_path_factory.mktemp("server"), nodes=1, sizes=TIERS) as cluster:
        yield cluster.address("n1")


def test_a_member_is_reached_where_it_has_answered(server: str) -> None:
    large = os.urandom(9 * MIB)
    with Tunnel(server) as tunnel, Client(tunnel.address, timeout=WAIT_TIMEOUT_S) as cache:
        assert cache.set("large", large)
        tunnel.hang_up()
        assert cache.get("large") == large
        with ThreadPoolExecutor(4) as threads:  # their sessions begin with the map
            assert all(threads.map(cache.exists, ["large"] * 20))
        assert min(tunnel.carried) > len(large)


def test_a_proxy_carries_every_connection_and_resolves_the_names(server: str) -> None:
    large = os.urandom(9 * MIB)
    with Tunnel({NAME: server}) as proxy:
        url = f"socks5://{proxy.address}"
        with Client(NAME, proxy=url, timeout=WAIT_TIMEOUT_S) as cache:
            assert cache.set("proxied", large)
            with pickle.loads(pickle.dumps(cache)) as copy:
                assert copy.get("proxied") == large
        assert min(proxy.carried) > len(large)
        for words, env in (["--proxy", url], {}), ([], {"TIERCLUSTER_PROXY": url}):
            done = CliRunner().invoke(cli, ["ttl", "proxied", "--cluster", NAME, *words], env=env)
            assert done.exit_code == 0, done.output


def test_a_proxy_that_is_not_running_is_named() -> None:
    url = f"socks5://127.0.0.1:{free_ports(1)[0]}"
    for _ in range(5):  # with ZeroMQ's own SOCKS, closing would abort the process
        with (
            Client(NAME, proxy=url, timeout=WAIT_TIMEOUT_S) as cache,
            pytest.raises(Unavailable, match=f"through the proxy at {url[9:]}: Could not connect"),
        ):
            cache.get("k")
    wait_until(lambda: all(t.name != "tiercluster-proxy" for t in threading.enumerate()), "ended")


@pytest.mark.slow
def test_a_member_that_cannot_be_reached_gets_both_remedies(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    with ClusterUnderTest(tmp_path_factory.mktemp("three")) as cluster:
        known = {NAME: cluster.address("n1")}
        with Tunnel(known) as proxy, Client(NAME, proxy=f"socks5://{proxy.address}") as cache:
            key = next(k for k in map(str, range(99)) if cache.explain(k).owner == "n2")
            with pytest.raises(TierclusterError, match=f"not reached {cluster.address('n2')}"):
                cache.get(key)
    with Client(NAME) as cache, pytest.raises(TierclusterError, match=r"ssh -L.*socks5://"):
        cache.get("k")


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("round_trip_s", [0.0, 0.3])
@pytest.mark.parametrize("size_bytes", [7 * MIB, 12 * MIB])
def test_a_value_that_takes_longer_than_the_timeout_crosses_once(
    server: str, round_trip_s: float, size_bytes: int
) -> None:
    value = os.urandom(size_bytes)
    with Tunnel(server, round_trip_s, SLOW_BYTES_PER_S) as tunnel, Client(tunnel.address) as cache:
        assert preferring_entries(cache).set("slow", value)
        assert cache.get("slow") == value
        assert max(tunnel.carried) < 1.05 * size_bytes


@pytest.mark.slow
@pytest.mark.alone
def test_many_writes_at_once_share_a_slow_link(server: str) -> None:
    values = {f"many {number}": os.urandom(MIB) for number in range(24)}

    async def store(address: str) -> None:
        async with AsyncClient(address) as cache:
            writes = [cache.set(key, value) for key, value in values.items()]
            assert all(
                await asyncio.gather(
                    *writes, cache.incr("counted", initial=0), cache.set("small", 1)
                )
            )
            assert await asyncio.gather(*map(cache.get, values)) == list(values.values())
            assert await cache.get("counted") == 1

    with Tunnel(server, 0.04, 3 * SLOW_BYTES_PER_S) as tunnel:
        asyncio.run(store(tunnel.address))
        assert max(tunnel.carried) < 1.05 * len(values) * MIB


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("round_trip_s", [0.0, 0.04])
def test_many_small_values_at_once_share_a_slow_link(server: str, round_trip_s: float) -> None:
    values = {f"small {number}": os.urandom(50_000) for number in range(200)}

    async def read(cache: AsyncClient, number: int) -> object:
        await asyncio.sleep(number * 0.002)  # so that the reads are not merged
        return await cache.get(f"small {number}")

    async def store(address: str) -> None:
        async with AsyncClient(address) as cache:
            assert all(await asyncio.gather(*map(cache.set, values, values.values())))
            if round_trip_s:
                reads = (read(cache, number) for number in range(len(values)))
                assert await asyncio.gather(*reads) == list(values.values())

    with Tunnel(server, round_trip_s, SLOW_BYTES_PER_S) as tunnel:
        asyncio.run(store(tunnel.address))
        assert max(tunnel.carried) < (1.1 if round_trip_s else 2.0) * len(values) * 50_000


@pytest.mark.slow
@pytest.mark.alone
def test_a_burst_of_writes_may_outlast_the_timeout(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each write arrives in one piece, so the node has no long message to report."""
    monkeypatch.setattr("tiercluster.cluster.protocol.round_trip.LAN_S", 1000.0)  # never far
    monkeypatch.setattr("tests.harness.tunnel.CHUNK_BYTES", 2**16)

    async def write(cache: AsyncClient, number: int) -> bool:
        await asyncio.sleep(number * 0.02)
        return await cache.set(f"burst {number}", os.urandom(10_000))

    async def store(address: str) -> list[bool]:
        async with AsyncClient(address) as cache:
            await cache.get("burst")
            return await asyncio.gather(*[write(cache, number) for number in range(30)])

    with Tunnel(server, bytes_per_s=100_000) as tunnel:
        assert all(asyncio.run(store(tunnel.address)))


@pytest.mark.slow
@pytest.mark.alone
def test_long_messages_to_a_silent_member_do_not_hide_the_next_map(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster, cluster.client("n1", timeout=2.5) as cache:
        keys = [key for key in map(str, range(30)) if cache.explain(key).owner == "n1"]
        assert cache.set(keys[0], 0)  # a replica can judge retries only from its first message on
        cluster.freeze("n1")
        assert cache.set(keys[0], os.urandom(200_000))
        cluster.thaw("n1")


@pytest.mark.slow
def test_a_pause_while_the_client_connects_does_not_make_a_member_far(server: str) -> None:
    async def block() -> None:
        for _ in range(6):
            time.sleep(0.2)
            await asyncio.sleep(0)

    async def slacks() -> list[float]:
        async with AsyncClient(server, timeout=WAIT_TIMEOUT_S) as cache:
            await asyncio.gather(cache.get("k"), block())
            for _ in range(20):
                await cache.get("k")
            sessions = cache._connection.sessions()  # noqa: SLF001
            return [link.path.slack_s for session in sessions for link in session.members]

    assert asyncio.run(slacks()) == [0.0]


@pytest.mark.slow
@pytest.mark.alone
def test_threads_beyond_the_sessions_wait_for_slow_reads(server: str) -> None:
    value, count = os.urandom(MIB), MAX_SESSIONS + 6
    with Client(server) as near:
        assert near.set("shared", value)
    tunnel = Tunnel(server, 0.04, 2 * SLOW_BYTES_PER_S)
    with tunnel, Client(tunnel.address) as cache, ThreadPoolExecutor(count) as threads:
        assert list(threads.map(cache.get, ["shared"] * count)) == [value] * count


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("way", [UP, DOWN])
def test_the_timeout_counts_from_the_last_progress(server: str, way: int) -> None:
    value = os.urandom(7 * MIB)
    with Client(server) as near:
        assert preferring_entries(near).set("stalls", value)
    with Tunnel(server, 0.0, SLOW_BYTES_PER_S) as tunnel, Client(tunnel.address) as cache:
        preferring_entries(cache)
        tunnel.stalls_at[way] = 4 * MIB
        with pytest.raises((DeadlineExceeded, Unavailable)):
            cache.set("stalls", value) if way == UP else cache.get("stalls")
        assert 0.7 < time.monotonic() - tunnel.stalled_at < 1.5


def test_a_new_client_sends_a_distant_server_all_values_of_a_batch_at_once(server: str) -> None:
    values = {f"batch {number}": os.urandom(MIB) for number in range(4)}
    with (
        Tunnel(server, 0.04) as tunnel,
        Client(tunnel.address, timeout=WAIT_TIMEOUT_S) as cache,
        patch.object(storing, "Upload", wraps=storing.Upload) as single_uploads,
    ):
        assert cache.set_many(values, persist=True) == []
        assert cache.get_many(values) == values
    single_uploads.assert_not_called()
