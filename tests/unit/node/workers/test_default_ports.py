"""The direct port that a node takes by default, and an HTTP port that asks no name server."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.process import NodeProcess, environment
from tiercluster.common.ports import reserved_ports
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.default_ports import addresses_of_members, is_reserved
from tiercluster.node.workers.http import HttpPort
from tiercluster.testing.nodes import PROGRAM
from tiercluster.tiermap import Member, TierMap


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


def test_only_the_ports_of_members_on_this_machine_are_reserved() -> None:
    settings = NodeSettings(peers=(("n2", "127.0.0.1:7601"), ("n3", "192.0.2.1:7602")))
    member = Member("n4", "127.0.0.1:7603", raft="127.0.0.1:7604")
    saved_map = TierMap(members=(member,), voters_since=1)
    addresses = addresses_of_members(settings, saved_map)
    reserved = [port for port in range(7600, 7606) if is_reserved(port, addresses)]
    assert reserved == [7601, 7603, 7604]


def start_node(stack: ExitStack, folder: Path, node: str, port: int, *flags: str) -> NodeProcess:
    command = [*PROGRAM, "start", f"--id={node}", f"--listen=127.0.0.1:{port}", "--cold=64MiB"]
    command += [f"--data={folder / node}-data", *flags]
    process = NodeProcess(command, folder / node, environment())
    stack.callback(process.kill)
    return process


@pytest.mark.slow
def test_voters_whose_ports_are_200_apart_start_in_either_order(tmp_path: Path) -> None:
    with ExitStack() as stack:
        low = stack.enter_context(reserved_ports(range(0, 500, 100))) + 100
        high = low + 200

        first = start_node(stack, tmp_path, "high", high, f"--peer=low=127.0.0.1:{low + 100}")
        # The Raft worker starts after the direct port is bound.
        wait_until(lambda: is_listening(high + 100), "the first node has its ports")
        assert not is_listening(low + 100)

        second = start_node(stack, tmp_path, "low", low, f"--peer=high=127.0.0.1:{high + 100}")
        first.wait_ready()
        second.wait_ready()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.slow
def test_a_node_names_the_stranger_that_has_its_raft_port(tmp_path: Path) -> None:
    with ExitStack() as stack:
        low = stack.enter_context(reserved_ports(range(0, 500, 100))) + 100
        start_node(stack, tmp_path, "high", low + 200).wait_ready()

        refused = start_node(stack, tmp_path, "low", low)
        assert refused.wait() == 1
        cause = f"port {low + 200}, it has taken {low + 100} as its direct port"
        assert cause in refused.err.read_text()


def test_the_http_port_binds_without_a_reverse_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostbyaddr", lookup := Mock(side_effect=socket.herror))
    HttpPort("127.0.0.1:0", Mock()).server_close()
    lookup.assert_not_called()
