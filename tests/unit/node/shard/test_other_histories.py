"""What the shard makes of members with another history: of another cluster, or given up."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.core_world import WITH_N2, CoreWorld
from tests.unit.node.shard_world import settings
from tiercluster.cluster.protocol.messages import (
    ClusterInfo,
    Fields,
    Kind,
    Pong,
    Reply,
    Request,
    Status,
)
from tiercluster.node.common.messages import ClusterHeard, SplitBrainDetected, SplitBrainLost
from tiercluster.node.peers.membership.heartbeats import MAX_MISSING_PER_BEAT
from tiercluster.node.shard.events import PeerReplied, Requested
from tiercluster.tiermap import Member, NodeState, TierMap
from tiercluster.tiermap.types import FORCED_RECONFIGURATION_GAP

N1, N2 = WITH_N2.members
OURS = replace(WITH_N2, cluster_id="n1#1")
LOST = Member("n3", "c:1", state=NodeState.DOWN)
RECOVERED = replace(
    OURS, members=(replace(N1, raft="a:2"), N2, LOST), recovery_version=OURS.version
)


class ShardWithHistory(CoreWorld):
    told: tuple[str, ...] = ()  # which cluster this node is of
    pinged: tuple[str, ...] = ()

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        if isinstance(fields, ClusterInfo):
            self.told, self.info = (*self.told, node), fields
        elif kind is Kind.PEER_PING:
            self.pinged += (node,)
        return True

    def pong(self, version: int, cluster_id: str, digest: str = OURS.digest) -> None:
        pong = Pong("n2", "x", int(self.now * 1000), version, digest, 400, 0, cluster_id)
        self.step(PeerReplied("n2", Reply(Kind.PEER_PING, 0, version, 0, Status.OK, pong)))


@pytest.mark.parametrize(("cluster_id", "counts"), [("n1#1", True), ("z#1", False)])
def test_an_answer_of_another_cluster_counts_for_nothing(cluster_id: str, counts: bool) -> None:
    world = ShardWithHistory(OURS)
    world.pass_by(1.0)
    world.pong(OURS.version, cluster_id)
    _, reason = world.core.serving_state(world.now)
    assert reason.startswith("lease held") is counts


@pytest.mark.parametrize("ahead", [-1, 0, 1])
def test_a_voter_tells_of_a_recovery_those_that_are_out_or_have_another_map(ahead: int) -> None:
    world = ShardWithHistory(RECOVERED)
    world.pong(RECOVERED.version, "n1#1")
    assert set(world.told) == {"n3"}
    world.pong(RECOVERED.version + ahead, "n1#1", "another")
    assert set(world.told) == {"n2", "n3"}


AT = FORCED_RECONFIGURATION_GAP + 4


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_answer", [False, True])
@pytest.mark.parametrize(
    ("told", "news"),
    [
        (
            ClusterInfo(
                "b:1", "n1#1", AT + FORCED_RECONFIGURATION_GAP, "a", AT + FORCED_RECONFIGURATION_GAP
            ),
            [SplitBrainLost("b:1", AT + FORCED_RECONFIGURATION_GAP)],
        ),
        (
            ClusterInfo(
                "b:1", "z#1", AT + FORCED_RECONFIGURATION_GAP, "a", AT + FORCED_RECONFIGURATION_GAP
            ),
            [],
        ),
        (
            ClusterInfo(
                "no address",
                "n1#1",
                AT + FORCED_RECONFIGURATION_GAP,
                "a",
                AT + FORCED_RECONFIGURATION_GAP,
            ),
            [],
        ),
        (ClusterInfo("b:1", "n1#1", AT, "m", AT + 99), []),
        (ClusterInfo("b:1", "n1#1", 0, "", 7), []),
        (ClusterInfo("b:1", "n1#1", AT, "a", AT + 99), [SplitBrainDetected(AT, AT + 99)]),
        (ClusterInfo("b:1", "n1#1", AT + 9, "a", AT + 9), []),  # it must reconfigure first
        (
            ClusterInfo("b:1", "n1#1", 0, "", AT),
            [SplitBrainDetected(AT, AT)],
        ),  # the lost voters went on
    ],
)
def test_control_is_told_of_a_split_brain_that_we_have_lost_or_must_resolve(
    told: ClusterInfo, news: list[object], is_answer: bool
) -> None:
    world = ShardWithHistory(replace(OURS, version=AT + 5, recovery_version=AT, recovery="m"))
    if is_answer:
        world.step(PeerReplied("n2", Reply(Kind.PEER_CLUSTER, 0, 0, 0, Status.OK, told)))
    else:
        world.step(Requested(b"n2", Request(Kind.PEER_CLUSTER, 0, 0, 0, bytes(8), False, told)))
    assert [
        report
        for report in world.reports
        if isinstance(report, SplitBrainLost | SplitBrainDetected)
    ] == news


@pytest.mark.parametrize(
    ("ahead", "told"), [(FORCED_RECONFIGURATION_GAP - 1, ()), (FORCED_RECONFIGURATION_GAP, ("n2",))]
)
def test_a_member_that_has_leapt_is_asked_for_its_history(
    ahead: int, told: tuple[str, ...]
) -> None:
    world = ShardWithHistory(OURS)
    world.told = ()  # it had no lease at first
    world.pong(OURS.version + ahead, "n1#1", "another")
    assert world.told == told


def told_in_a_beat(world: ShardWithHistory) -> set[str]:
    world.told = ()
    world.pass_by(0.11)
    return set(world.told)


@pytest.mark.parametrize(("state", "told"), [(NodeState.DOWN, {"n3"}), (NodeState.LEFT, set())])
def test_a_grantor_calls_the_address_of_a_member_that_is_down(
    state: NodeState, told: set[str]
) -> None:
    members = (replace(N1, raft="a:2"), N2, replace(LOST, state=state))
    assert told_in_a_beat(ShardWithHistory(replace(OURS, members=members))) == told


def test_a_node_without_a_lease_calls_the_grantors() -> None:
    world = ShardWithHistory(replace(OURS, members=(N1, replace(N2, raft="b:2"))))
    assert told_in_a_beat(world) == set()
    world.pass_by(0.4)
    assert told_in_a_beat(world) == {"n2"}


@pytest.mark.parametrize(("lease_ms", "searches"), [(400, False), (0, True)])
def test_grants_that_arrive_too_late_cause_no_extra_messages(lease_ms: int, searches: bool) -> None:
    world = ShardWithHistory(
        replace(OURS, members=(N1, replace(N2, raft="b:2"), replace(N2, id="n3")))
    )
    sent_ms = int(world.now * 1000)
    world.pass_by(2.0)
    for node, at_ms, granted_ms in (("n2", sent_ms, lease_ms), ("n3", sent_ms + 2000, 0)):
        pong = Pong(node, "x", at_ms, OURS.version, world.map.digest, granted_ms)
        world.step(PeerReplied(node, Reply(Kind.PEER_PING, 0, OURS.version, 0, Status.OK, pong)))
    assert world.core.serving_state(world.now) == (False, "waiting for heartbeats from its peers")
    world.pinged = ()
    assert ("n2" in told_in_a_beat(world), "n3" in world.pinged) == (searches, searches)
    world.pass_by(0.3)  # no further grant arrives
    assert ("n2" in told_in_a_beat(world), "n3" in world.pinged) == (True, True)


def test_many_missing_members_are_called_in_turn() -> None:
    lost = tuple(replace(LOST, id=f"x{i:02}") for i in range(2 * MAX_MISSING_PER_BEAT))
    world = ShardWithHistory(replace(OURS, members=(replace(N1, raft="a:2"), *lost)))
    first, second = told_in_a_beat(world), told_in_a_beat(world)
    assert len(first) == len(second) == MAX_MISSING_PER_BEAT
    assert first | second == {member.id for member in lost}


@pytest.mark.parametrize(
    ("cluster_id", "ahead", "is_news"), [("z#1", -1, True), ("n1#1", 1, True), ("n1#1", 0, False)]
)
def test_control_is_told_of_another_cluster_and_of_a_newer_map(
    cluster_id: str, ahead: int, is_news: bool
) -> None:
    world, info = (
        ShardWithHistory(OURS),
        ClusterInfo("b:1", cluster_id, 0, "", OURS.version + ahead),
    )
    world.step(PeerReplied("n2", Reply(Kind.PEER_CLUSTER, 0, 0, 0, Status.OK, info)))
    heard = [report for report in world.reports if isinstance(report, ClusterHeard)]
    assert heard == [ClusterHeard(info, "n2")] * is_news


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_node_that_has_moved_does_not_insist_on_the_old_addresses_of_others(
    has_moved: bool,
) -> None:
    here = replace(N1, raft="a:2", address=settings().address)
    before = replace(here, address="before:1") if has_moved else here
    world = ShardWithHistory(replace(OURS, members=(before, LOST)))
    world.use(replace(OURS, version=3, members=(here, LOST)))
    assert told_in_a_beat(world) == {"n3"}
    assert world.info.expects == ("" if has_moved else "n3")


@pytest.mark.parametrize(("expects", "obeys"), [("n1", True), ("n7", False), ("", False)])
def test_a_new_node_joins_a_recovered_cluster_only_if_that_expects_it(
    expects: str, obeys: bool
) -> None:
    world, info = (
        ShardWithHistory(TierMap()),
        ClusterInfo("b:1", "z#1", AT, "a", AT, expects=expects),
    )
    world.step(Requested(b"n2", Request(Kind.PEER_CLUSTER, 0, 0, 0, bytes(8), False, info)))
    assert (SplitBrainLost("b:1", AT) in world.reports) is obeys
