"""The direct port that a node takes by default, and an HTTP port that asks no name server."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.http import HttpPort


def test_the_default_direct_port_is_never_one_that_the_node_needs_otherwise() -> None:
    assert NodeSettings().default_direct_port == 7601
    assert NodeSettings(raft="127.0.0.1:7601").default_direct_port is None
    assert NodeSettings(http="0.0.0.0:7601").default_direct_port is None
    assert NodeSettings(listen="127.0.0.1:80").default_direct_port is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_taken", [False, True])
def test_a_node_takes_the_default_direct_port_or_else_a_free_one(
    tmp_path: Path, is_taken: bool
) -> None:
    cluster = ClusterUnderTest(tmp_path, nodes=1, env={"TIERCLUSTER_INSECURE": "true"})
    default_address = "127.0.0.1", cluster.ports["n1"].client - 100
    with ExitStack() as stack:
        if is_taken:
            stack.enter_context(socket.create_server(default_address))
        stack.enter_context(cluster)
        socket.create_connection(default_address).close()
        assert ("direct_port_moved" in cluster.log("n1")) == is_taken

        cluster.wait_until_stable()
        with cluster.client() as client:
            assert client.set("large", os.urandom(9_000_000))
        with cluster.admin() as admin:
            wait_until(lambda: admin.status_of("n1").count("part_bytes_direct"), "it is counted")


def test_the_http_port_binds_without_a_reverse_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostbyaddr", lookup := Mock(side_effect=socket.herror))
    HttpPort("127.0.0.1:0", Mock()).server_close()
    lookup.assert_not_called()
