"""Links to other nodes: an address may have passed to another node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import zmq

from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import Kind, Refusal, Reply, Status, StatusQuery
from tiercluster.node.shard.events import PeerReplied
from tiercluster.node.workers.peer_links import PeerLinks
from tiercluster.tiermap import Member, TierMap


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    yield context
    context.destroy(0)


@pytest.mark.parametrize("who", ["n2", "n3"])
def test_only_the_node_that_was_asked_is_heard(
    context: zmq.Context[zmq.Socket[bytes]], who: str
) -> None:
    """A lease that n3 grants, say, must not count as granted by n2."""
    (port,) = free_ports(1)
    node = context.socket(zmq.ROUTER)
    node.routing_id = who.encode()
    node.bind(f"tcp://127.0.0.1:{port}")
    poller, bad = zmq.Poller(), list[str]()
    links = PeerLinks(context, poller, "n1", None, lambda: bad.append("bad"))
    links.use_map(TierMap(members=(Member("n2", f"127.0.0.1:{port}"),)))
    wait_until(lambda: links.send("n2", Kind.STATUS, 1, 1, StatusQuery()), "connected")
    sender, *_ = node.recv_multipart()
    said = Reply(Kind.STATUS, 1, 1, 0, Status.SHED, Refusal("busy"))
    node.send_multipart([sender, *encode_reply(said)])
    [(socket, _)] = poller.poll(60_000)
    assert links.receive(socket) == (PeerReplied("n2", said) if who == "n2" else None)
    assert not bad
    links.close()
    node.close(0)
