"""The map subscriber's thread, with a member that is played by hand."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import cbor2
import pytest
import zmq

from tests.harness.cluster import wait_until
from tiercluster.cluster.protocol.codec import decode_request, encode_reply
from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Propose, Reply, Status
from tiercluster.common.codec import PROTOCOL
from tiercluster.node.control import map_subscription
from tiercluster.node.workers.map_subscriber import MapSubscriberWorker
from tiercluster.tiermap import Member, TierMap, encode_map


class MapSubscriberUnderTest:
    """A map subscriber that has subscribed to its seed."""

    def __init__(self, member: zmq.Socket[bytes]) -> None:
        self.member = member
        member.linger, member.rcvtimeo = 0, 120_000
        address = f"127.0.0.1:{member.bind_to_random_port('tcp://127.0.0.1')}"
        self.delivered: list[Any] = []
        self.subscriber = MapSubscriberWorker("n1", address, self.delivered.append)
        self.subscriber.start()
        self._identity, *frames = member.recv_multipart()
        assert decode_request(frames).kind is Kind.SUBSCRIBE

    def send_map(self, version: int) -> None:
        update = MapUpdate(0, encode_map(TierMap("c", version, 1, (Member("n2", "a:2"),))))
        frames = encode_reply(Reply(Kind.SUBSCRIBE, 0, 0, 0, Status.OK, update))
        self.member.send_multipart([self._identity, *frames])

    def send_another_protocol(self) -> None:
        self.member.send_multipart([self._identity, cbor2.dumps([PROTOCOL + 1, "whatever"])])


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[MapSubscriberUnderTest]:
    # A busy machine takes its time.
    monkeypatch.setattr(map_subscription, "UPSTREAM_TIMEOUT_S", math.inf)
    monkeypatch.setattr(map_subscription, "PROPOSAL_TIMEOUT_S", 0.0)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as member:
        world = MapSubscriberUnderTest(member)
        yield world
        world.subscriber.stop(120)


def test_a_member_of_another_version_is_named_and_not_believed(
    world: MapSubscriberUnderTest, caplog: pytest.LogCaptureFixture
) -> None:
    world.send_another_protocol()
    text = f"speaks protocol {PROTOCOL + 1}, this node {PROTOCOL}: upgrade this node"
    wait_until(lambda: text in caplog.text, "it is logged")
    assert world.delivered == []


def test_a_map_is_delivered_and_a_barrier_is_proposed(world: MapSubscriberUnderTest) -> None:
    world.send_map(2)
    wait_until(lambda: world.delivered, "the map is delivered")
    assert world.delivered[0].state.map.version == 2
    world.subscriber.barrier("t")
    while (request := decode_request(world.member.recv_multipart()[1:])).kind is not Kind.PROPOSE:
        pass
    assert request.fields == Propose(map_subscription.barrier_frame("n1", "t"))
