"""A cluster on IPv6: every port of its nodes, every client, by address and by name."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import AsyncClient, Client


def _has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


pytestmark = pytest.mark.skipif(not _has_ipv6(), reason="this machine has no ::1")


class Ipv6Cluster(ClusterUnderTest):
    def host(self, node: str) -> str:
        return "[::1]"


@pytest.mark.slow
def test_a_cluster_on_ipv6_serves_every_client(tmp_path: Path) -> None:
    async def read(addresses: str) -> object:
        async with AsyncClient(addresses, timeout=WAIT_TIMEOUT_S) as client:
            return await client.get("k")

    with Ipv6Cluster(tmp_path) as cluster:
        assert cluster.wait_until_stable()["quorum"] is True
        addresses = cluster.addresses
        with Client(f"localhost:1,{addresses}", timeout=WAIT_TIMEOUT_S) as client:
            assert client.set("k", 1)
            assert client.get("k") == 1
        with Client.from_url(f"tier://{addresses}/?timeout={WAIT_TIMEOUT_S}") as client:
            assert client.get("k") == 1
        assert asyncio.run(read(addresses)) == 1
        assert cluster.cli("get", "k").out.strip() == "1"
        with urllib.request.urlopen(f"http://[::1]:{cluster.ports['n1'].http}/healthz") as page:
            assert page.status == 200


HOSTS = "127.0.0.1 localhost\n::1 localhost only-ipv6\n"
CLIENT = """
import sys
from tiercluster import Client
for nodes in sys.argv[1:]:
    with Client(nodes, timeout=60) as client:
        assert client.set("k", 1) and client.get("k") == 1, nodes
"""


@pytest.mark.root
@pytest.mark.parametrize("listen", ["only-ipv6", "localhost", "[::1]", "127.0.0.1"])
def test_a_host_name_reaches_the_node_at_whichever_address_it_listens_on(
    tmp_path: Path, listen: str
) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text(HOSTS)
    mount = f'mount --bind {hosts} /etc/hosts && exec "$@"'
    there = ["unshare", "--mount", "sh", "-c", mount, "sh"]

    class Named(ClusterUnderTest):
        def host(self, node: str) -> str:
            return listen

        def launcher(self, node: str) -> list[str]:
            return there

    with Named(tmp_path, nodes=1, flags=["--insecure"]) as cluster:
        port = cluster.ports["n1"].client
        names = ["localhost", "only-ipv6"] if listen in ("only-ipv6", "[::1]") else ["localhost"]
        addresses = [f"{name}:{port}" for name in names]
        subprocess.run([*there, sys.executable, "-c", CLIENT, *addresses], check=True)


@pytest.mark.slow
def test_an_ipv6_port_that_is_taken_is_reported(tmp_path: Path) -> None:
    cluster = Ipv6Cluster(tmp_path, nodes=1)
    (port,) = free_ports(1)
    with socket.create_server(("::1", port), family=socket.AF_INET6):
        started = cluster.program(
            "start", "--listen", f"[::1]:{port}", "--data", str(tmp_path / "d")
        )
    assert started.code == 1
    assert started.err.strip().endswith("address already in use; is another node running?")
