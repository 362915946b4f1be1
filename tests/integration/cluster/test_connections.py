"""A node at its limit of connections, and the value of that limit."""

from __future__ import annotations

import resource
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness import zmtp
from tests.harness.cluster import ClusterUnderTest, wait_until
from tiercluster.errors import Unavailable

OPEN_FILES = 400


class Limited(ClusterUnderTest):
    def launcher(self, node: str) -> list[str]:
        return ["sh", "-c", f'ulimit -Sn 200 && ulimit -Hn {OPEN_FILES} && exec "$@"', "sh"]


@pytest.mark.slow
@pytest.mark.linux
def test_a_client_over_the_connection_limit_is_told_why_and_served_once_others_leave(
    tmp_path: Path,
) -> None:
    with Limited(tmp_path, nodes=1) as cluster:
        allowed = resource.prlimit(cluster.processes["n1"].pid, resource.RLIMIT_NOFILE)
        assert allowed == (OPEN_FILES, OPEN_FILES)
        with cluster.client(timeout=10) as client:
            with ExitStack() as others:
                for _ in range(OPEN_FILES // 2 + 10):
                    others.enter_context(zmtp.connect(cluster.ports["n1"].client))
                wait_until(lambda: "connections_full" in cluster.log("n1"), "the log says it")
                with pytest.raises(Unavailable, match="as many connections as its open file limit"):
                    client.get("k")
            wait_until(lambda: client.set("k", 1), "there is room")


@pytest.mark.slow
def test_a_flood_of_connections_to_the_raft_port_leaves_the_node_alive(tmp_path: Path) -> None:
    """It accepts 256, so that descriptors remain for the node's files."""
    with ClusterUnderTest(tmp_path, nodes=1) as cluster, ExitStack() as others:
        address = "127.0.0.1", cluster.ports["n1"].raft
        for _ in range(400):
            others.enter_context(socket.create_connection(address, 2))
        assert cluster.order("tier", "drain", "n1/cold", "--wait").code == 0
        assert cluster.is_alive("n1")
