"""The state of the consensus, from the reports of the Raft worker and of the feed."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.control.coordinator_world import LEADS, SETTINGS
from tiercluster.node.control.actions import FollowFeed
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.quorum import BARRIER_AGAIN_S, QuorumStatus
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import RaftCounters, Sick


def test_a_barrier_is_asked_for_at_intervals_until_one_succeeds() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    assert status.barrier_wanted(0.0)
    assert not status.barrier_wanted(BARRIER_AGAIN_S / 2)
    assert status.barrier_done(status.barrier_wanted(BARRIER_AGAIN_S), True, BARRIER_AGAIN_S)
    assert not status.barrier_wanted(100.0)


def test_a_sick_raft_worker_reports_no_first_hand_quorum() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    for event in (LEADS, Sick("its disk is full")):
        status.handle(event, MapState(), 1.0)
    known = status.report(0)
    assert (known.voting, known.is_first_hand, known.failed_frames) == (False, False, 0)


def test_a_voter_whose_raft_worker_is_out_before_any_map_follows_its_seed() -> None:
    node = Coordinator(replace(SETTINGS, join="seed:7701"), "t", lambda: "id", lambda: 0.5, 0.0)
    assert FollowFeed(MapState(), "seed:7701") in node.handle(Sick("its disk is full"), 1.0, 1.0)


def test_commands_that_the_raft_worker_could_not_apply_are_reported() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    status.handle(RaftCounters(failed_frames=2), MapState(), 1.0)
    assert status.report(0).failed_frames == 2
