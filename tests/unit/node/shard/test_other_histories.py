"""What the shard makes of members with another history: of another cluster, or given up."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.core_world import WITH_N2, CoreWorld
from tiercluster.cluster.wire import Fields, Kind, Pong, Recovered, Reply, Request, Status
from tiercluster.node.events import PeerReplied, Requested
from tiercluster.node.messages import Overruled
from tiercluster.tiermap import Member, NodeState

N1, N2 = WITH_N2.members
OURS = replace(WITH_N2, founded="n1#1")
LOST = Member("n3", "c:1", state=NodeState.DOWN)
RECOVERED = replace(OURS, members=(replace(N1, raft="a:2"), N2, LOST), recovered_in=OURS.version)


class World(CoreWorld):
    told: tuple[str, ...] = ()  # of a recovery

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        self.told += (node,) * (kind is Kind.PEER_RECOVERED)
        return True

    def pong(self, version: int, founded: str) -> None:
        pong = Pong("n2", "x", int(self.now * 1000), version, "", 400, 0, founded)
        self.step(PeerReplied("n2", Reply(Kind.PEER_PING, 0, version, 0, Status.OK, pong)))


@pytest.mark.parametrize(("founded", "counts"), [("n1#1", True), ("z#1", False)])
def test_an_answer_of_another_cluster_counts_for_nothing(founded: str, counts: bool) -> None:
    world = World(OURS)
    world.pass_by(1.0)
    world.pong(OURS.version, founded)
    assert (world.core._lease.held_until > world.now) is counts


def test_a_voter_tells_of_a_recovery_those_that_are_out_or_behind() -> None:
    world = World(RECOVERED)
    assert set(world.told) == {"n3"}
    world.pong(RECOVERED.version - 1, "n1#1")
    assert set(world.told) == {"n2", "n3"}


@pytest.mark.parametrize(
    ("told", "is_news"),
    [
        (Recovered("b:1", "n1#1", 99), True),
        (Recovered("b:1", "n1#1", OURS.version), False),
        (Recovered("b:1", "z#1", 99), False),
        (Recovered("no address", "n1#1", 99), False),
    ],
)
def test_control_hears_of_a_recovery_that_our_map_lacks(told: Recovered, is_news: bool) -> None:
    world = World(OURS)
    world.step(Requested(b"n2", Request(Kind.PEER_RECOVERED, 0, 0, 0, bytes(8), False, told)))
    assert any(isinstance(report, Overruled) for report in world.reports) is is_news
