"""How a node starts from its flags and its directory, and what it makes of other clusters."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any
from unittest.mock import ANY

import pytest

from tests.harness.joins import committed
from tiercluster.cluster.protocol.messages import ClusterInfo
from tiercluster.node.common.messages import ClusterHeard, ConsensusReport, ShardStopped, Withhold
from tiercluster.node.control.actions import Finish
from tiercluster.node.control.identity import WARN_AFTER_S, DataFound, Identity, plan_start
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    NO_STATE,
    ON_ETCD,
    MapState,
    NodeJoined,
    NodeStopped,
    RemoveNode,
    ResolveSplitBrain,
)
from tiercluster.tiermap.raft import Applied
from tiercluster.tiermap.types import FORCED_RECONFIGURATION_GAP

from .coordinator_world import SETTINGS, CoordinatorUnderTest, join
from .map_states import ALONE, PEERS, THREE, cluster_of

# --- the start ------------------------------------------------------------------------------------

FLAGS = {
    "none": NodeSettings(),
    "peer": NodeSettings(peers=PEERS),
    "join": NodeSettings(join="seed:1"),
}
DIRECTORIES = {
    "new": DataFound(),
    "intact": DataFound(THREE, "n1", peers=PEERS),
    "raft lost": DataFound(THREE, "n1"),
    "raft damaged": DataFound(THREE, "n1", damage="raft is damaged"),
    "map lost": DataFound(peers=PEERS),
    "map damaged": DataFound(peers=PEERS, damage="cluster is damaged"),
    "both damaged": DataFound(damage="cluster is damaged"),
    "of another node": DataFound(THREE, "n2"),
    "alone, intact": DataFound(ALONE, "n1", peers=()),
    "alone, raft lost": DataFound(ALONE, "n1"),
}
VOTES, KNOWS = "votes with n2, n3", ", knows its cluster"
MEMBERS, SEED = "follows n2:1,n3:1", "follows seed:1"
# By directory: with no flag, --peer and --join.
STARTS = {
    "new": ("founds", VOTES, SEED),
    "intact": (VOTES + KNOWS,) * 3,
    "raft lost": (MEMBERS + KNOWS, MEMBERS + KNOWS, SEED + KNOWS),
    "raft damaged": (MEMBERS + KNOWS, MEMBERS + KNOWS, SEED + KNOWS),
    "map lost": (VOTES,) * 3,
    "map damaged": (VOTES,) * 3,
    "both damaged": ("refused: start it with --join", VOTES, SEED),
    "of another node": ("refused: start it with --id n2", "refused: start it with --id n2", SEED),
    "alone, intact": ("founds" + KNOWS, "refused: start it without --peer", SEED + KNOWS),
    "alone, raft lost": ("founds", VOTES, SEED),
}


@pytest.mark.parametrize(("directory", "flags"), list(product(DIRECTORIES, FLAGS)))
def test_flags_and_directory_decide_the_start(directory: str, flags: str) -> None:
    expected = STARTS[directory][list(FLAGS).index(flags)]
    if expected.startswith("refused: "):
        with pytest.raises(ValueError, match=expected.removeprefix("refused: ")):
            plan_start(FLAGS[flags], DIRECTORIES[directory])
        return
    settings, saved = plan_start(FLAGS[flags], DIRECTORIES[directory])
    votes = f"votes with {', '.join(dict(settings.peers))}" if settings.peers else "founds"
    role = f"follows {settings.joins_through}" if settings.joins_through else votes
    assert role + KNOWS * bool(saved.map.members) == expected


def test_a_directory_of_a_cluster_with_another_name_is_refused() -> None:
    with pytest.raises(ValueError, match="cluster named default, but this node's setting is b"):
        plan_start(NodeSettings(cluster="b"), DIRECTORIES["intact"])


def test_a_map_on_etcd_counts_whatever_the_directory_says() -> None:
    settings = NodeSettings(map="etcd://h:2379/c")
    assert plan_start(settings, DIRECTORIES["intact"]) == (settings, NO_STATE)


def test_a_node_moves_from_etcd_back_to_raft() -> None:
    members = tuple(replace(member, raft=ON_ETCD) for member in THREE.map.members)
    found = DataFound(MapState(replace(THREE.map, members=members)), "n1")
    assert plan_start(FLAGS["peer"], found) == (FLAGS["peer"], NO_STATE)


def test_a_node_that_cannot_catch_up_says_what_to_do() -> None:
    identity = Identity(SETTINGS, "t", THREE.map, 0.0)
    assert identity.tick(THREE.map, False, WARN_AFTER_S - 1) == []
    (line,) = identity.tick(THREE.map, False, WARN_AFTER_S)
    assert "start a majority of the voters (n1, n2, n3)" in str(line)
    assert identity.tick(THREE.map, False, WARN_AFTER_S + 1) == []


def test_a_new_node_whose_peers_do_not_answer_says_what_to_do() -> None:
    identity = Identity(FLAGS["peer"], "t", NO_STATE.map, 0.0)
    assert "start it with --join" in str(identity.tick(NO_STATE.map, False, WARN_AFTER_S))


def test_the_old_flags_are_accepted_after_a_crash_during_a_recovery() -> None:
    recovered = replace(ALONE, map=replace(ALONE.map, voters_since=9))
    assert plan_start(FLAGS["peer"], DataFound(recovered, "n1", peers=PEERS)).saved is recovered


# --- other clusters -------------------------------------------------------------------------------

OTHER = ClusterInfo("x:1", "z#1", 0, "", 9, 0, True, True, cluster="default", expects="n1")
WAITS = replace(SETTINGS, discovery_wait_s=1.0)


def refusal_of(world: CoordinatorUnderTest) -> str:
    """Empty if the node runs on."""
    if not world.node.is_stopping:
        return ""
    assert not world.of(Withhold)[-1].ready, "it must stop serving at once"
    world.run(6)
    world.tell(ShardStopped())
    world.run(2)
    (finish,) = world.of(Finish)
    return finish.refusal


def test_the_only_voter_waits_to_be_found_before_it_founds_a_cluster() -> None:
    world = CoordinatorUnderTest(settings=WAITS)
    world.run(0.8)
    assert not world.of(NodeJoined)
    world.run(0.2)
    assert world.of(NodeJoined)


def test_a_node_founds_no_cluster_at_the_address_of_a_member() -> None:
    world = CoordinatorUnderTest(settings=WAITS)
    world.tell(ClusterHeard(replace(OTHER, is_member=False, has_quorum=False)))
    assert "To rejoin, start it with --join x:1" in refusal_of(world)
    assert not world.of(NodeJoined)


def test_a_node_that_only_remembers_a_cluster_of_another_name_stops_no_founder() -> None:
    world = CoordinatorUnderTest(settings=WAITS)
    world.tell(ClusterHeard(replace(OTHER, is_member=False, cluster="another name")))
    assert not refusal_of(world)


def test_a_founder_may_hear_of_its_own_cluster_before_it_has_applied_its_join() -> None:
    world = CoordinatorUnderTest(settings=WAITS)
    world.tell(ClusterHeard(replace(OTHER, cluster_id="t#1")))
    assert not refusal_of(world)


def test_a_non_voter_founds_no_cluster_and_may_lag_behind_its_own_join() -> None:
    world = CoordinatorUnderTest(settings=replace(SETTINGS, join="seed:1"))
    world.tell(ClusterHeard(replace(OTHER, cluster_id=THREE.map.cluster_id)))
    assert not world.of(NodeJoined)
    world.state = cluster_of("n1", "n2")
    world.tell(Applied(world.state))
    assert world.of(NodeJoined)
    assert not refusal_of(world)


@pytest.mark.parametrize(
    ("others", "sender", "exits"),
    [
        ((), {}, True),
        (("n2",), {}, True),
        ((), {"has_quorum": False}, True),
        (("n2",), {"has_quorum": False}, False),
        ((), {"is_member": False}, False),
        ((), {"expects": ""}, False),
        ((), {"expects": "n7"}, True),
        (("n2",), {"expects": "n7"}, False),
        ((), {"cluster": "another name"}, False),
    ],
)
def test_a_stranger_exits_if_the_cluster_that_expects_a_member_outranks_its_own(
    others: tuple[str, ...], sender: dict[str, Any], exits: bool
) -> None:
    world = CoordinatorUnderTest(*others)
    world.tell(ClusterHeard(replace(OTHER, **sender)))
    assert (
        "empty tiercluster-data and start this node with --join x:1" in refusal_of(world)
    ) is exits


@pytest.mark.parametrize("end", ["joins", "is removed"])
def test_a_stranger_is_reported_until_its_member_is_back_or_removed(end: str) -> None:
    world = CoordinatorUnderTest("n2", "n3", "n4")
    world.commit(NodeStopped(id="s", by="n4", node="n4", incarnation="n4-t#1"))
    for _ in range(3):
        world.tell(ClusterHeard(replace(OTHER, expects=""), "n4"))
    assert world.of(ConsensusReport)[-1].strangers == ("n4",)
    assert world.logged("stranger_met") == [
        {"member": "n4", "address": "n4:1", "effect": ANY, "remedy": ANY}
    ]
    removal = RemoveNode(id="r", by="operator", node="n4", force=True)
    world.commit(join("n4", 2, "n4-t#1") if end == "joins" else removal)
    assert world.of(ConsensusReport)[-1].strangers == ()
    assert not refusal_of(world)


# --- older copies ---------------------------------------------------------------------------------


def ahead_of(world: CoordinatorUnderTest, versions: int, voters_since: int = 0) -> ClusterHeard:
    ours = world.state.map
    return ClusterHeard(
        ClusterInfo("n2:1", ours.cluster_id, 0, "", ours.version + versions, voters_since)
    )


def test_a_log_that_lacks_what_a_member_has_seen_skips_past_it() -> None:
    world = CoordinatorUnderTest(state=ALONE)
    seen = world.state.map.version + 5
    world.tell(ahead_of(world, 5))
    assert [command.known_version for command in world.of(ResolveSplitBrain)] == [seen]
    assert world.state.map.recovery_version == seen + FORCED_RECONFIGURATION_GAP


def test_a_log_that_lacks_what_this_node_has_saved_skips_past_it_before_the_node_joins() -> None:
    later = committed(ALONE, NodeStopped(id="s", by="n1", node="n1", incarnation="n1-t#1"))
    world = CoordinatorUnderTest(state=ALONE, saved=later)
    assert [type(command) for command in world.proposed] == [ResolveSplitBrain, NodeJoined]
    assert world.logged("rollback_found")


def test_a_log_that_only_lags_is_left_alone() -> None:
    world = CoordinatorUnderTest("n2", "n3", state=THREE, saved=THREE)
    heard = ahead_of(world, 1)
    world.state = committed(world.state, join("n4"))
    world.tell(heard)
    assert not world.of(ResolveSplitBrain)
    assert not refusal_of(world)


@pytest.mark.parametrize("versions", [5, -1])
def test_a_log_whose_voters_have_changed_since_is_given_up(versions: int) -> None:
    world = CoordinatorUnderTest(state=ALONE)
    world.tell(ahead_of(world, versions, voters_since=1))
    assert "is an older copy" in refusal_of(world)
    assert not world.of(ResolveSplitBrain)


def test_a_copy_that_is_started_beside_the_live_voter_exits() -> None:
    world = CoordinatorUnderTest(state=ALONE)
    world.tell(ClusterHeard(replace(ahead_of(world, 5).info, has_quorum=True), "n2"))
    assert "is an older copy" in refusal_of(world)
    assert not world.of(ResolveSplitBrain)


def test_an_older_copy_that_has_run_on_does_not_empty_the_cluster() -> None:
    world = CoordinatorUnderTest(state=replace(THREE, map=replace(THREE.map, voters_since=3)))
    world.tell(ahead_of(world, 50, voters_since=0))
    assert not world.of(ResolveSplitBrain)
