"""A client that has been upgraded before its nodes."""

from __future__ import annotations

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, errors
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import Kind, Refusal, Reply, Status
from tiercluster.tiermap import Release

# What a node answers to a request that it cannot decode.
NOT_UNDERSTOOD = Reply(Kind.HELLO, 0, 0, 0, Status.BAD_REQUEST, Refusal("Get has 2 fields"), b"")


@pytest.mark.parametrize(("version", "is_newer"), [("0.2.0", False), ("99.0.0", True)])
def test_a_request_that_an_older_node_cannot_read_says_what_to_upgrade(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch, version: str, is_newer: bool
) -> None:
    monkeypatch.setattr("tiercluster.cluster.session.session.THIS_RELEASE", Release.parse(version))
    single["n1"].script(Kind.GET, lambda _: encode_reply(NOT_UNDERSTOOD))

    with (
        Client(single.address, timeout=WAIT_TIMEOUT_S) as client,
        pytest.raises(errors.ProtocolError, match="Get has 2 fields") as raised,
    ):
        client.get("k")

    advice = f"and this client {version}: upgrade the nodes before their clients"
    assert (advice in str(raised.value)) == is_newer
