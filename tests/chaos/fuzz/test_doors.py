"""Nothing that is sent to a port, with or without a key, ends a node."""

from __future__ import annotations

import socket
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness import zmtp
from tests.harness.cluster import ClusterUnderTest, wait_until
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import KINDS, Hello, Kind, Request, Role

from .doors import Doors

OF_CLIENTS = {kind.name for kind, spec in KINDS.items() if spec.role is Role.CLIENT}


def fuzzed(directory: Path, seed: int, turns: int, nodes: int, has_keys: bool) -> Counter[str]:
    keys = directory / "keys"
    env = {"TIERCLUSTER_CREDENTIALS": str(keys)} if has_keys else {}
    cluster = ClusterUnderTest(directory, nodes=nodes, faults=False, env=env)
    if has_keys:
        assert cluster.cli("keygen", "--out", str(keys), "--client", "web").code == 0
    own = str(keys / "clients" / "web") if has_keys else None
    with cluster, closing(Doors(cluster, seed, own)) as doors:
        try:
            for _ in range(turns):
                doors.turn()
            with cluster.client(namespace="calm", credentials=own) as client:
                assert client.set("k", 1)
                assert client.get("k") == 1
        finally:
            for node in cluster.ids:
                assert "Traceback" not in cluster.log(node), cluster.log(node)[-3000:]
                assert cluster.is_alive(node)
    return +doors.tally


@pytest.mark.slow
@pytest.mark.parametrize("has_keys", [False, True])
def test_requests_at_their_edges_leave_a_node_serving(tmp_path: Path, has_keys: bool) -> None:
    tally = fuzzed(tmp_path, 1, 25, 1, has_keys)
    assert tally.keys() >= OF_CLIENTS | {"http"}
    assert ("direct" in tally) is not has_keys


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("nodes", "has_keys"), [(1, False), (3, False), (3, True)])
def test_many_such_requests_leave_a_cluster_serving(
    tmp_path: Path, seed: int, nodes: int, has_keys: bool
) -> None:
    assert fuzzed(tmp_path, seed, 400, nodes, has_keys).keys() >= OF_CLIENTS | {"http"}


@pytest.mark.parametrize("is_old", [False, True])
def test_a_connection_that_could_not_be_told_apart_or_closed_is_not_served(
    tmp_path: Path, is_old: bool
) -> None:
    """One has an identity like those of the direct port; the other speaks ZMTP 1.0, for which
    ZeroMQ names no descriptor."""
    hello = encode_request(Request(Kind.HELLO, 1, 0, 0, bytes(8), False, Hello()))[0]
    with ClusterUnderTest(tmp_path, nodes=1) as cluster, cluster.admin() as admin:
        port = cluster.ports["n1"].client
        if is_old:
            connection = socket.create_connection(("127.0.0.1", port))
            connection.sendall(b"\2\0a" + bytes((len(hello) + 1, 0)) + hello)
        else:
            connection = zmtp.connect(port, b"12345678")
            connection.sendall(zmtp.message([hello]))

        def is_counted() -> bool:
            status = admin.status_of(cluster.address("n1"))
            return status is not None and "bad_requests" in status.counters

        with connection:
            wait_until(is_counted, "the request is refused")
