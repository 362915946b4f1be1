"""The state of the consensus, from the reports of the Raft worker and of the feed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import LEADS, SETTINGS
from tiercluster.node.control.actions import SubscribeToPeer
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.quorum import BARRIER_TIMEOUT_S, QuorumStatus
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import LeaderStatus, RaftCounters, Sick


def test_a_barrier_is_asked_for_at_intervals_until_one_succeeds() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    assert status.next_barrier_id(0.0)
    assert not status.next_barrier_id(BARRIER_TIMEOUT_S / 2)
    assert status.on_barrier_done(
        status.next_barrier_id(BARRIER_TIMEOUT_S), True, BARRIER_TIMEOUT_S
    )
    assert not status.next_barrier_id(100.0)


def test_a_sick_raft_worker_reports_no_first_hand_quorum() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    for event in (LEADS, Sick("its disk is full")):
        status.handle(event, MapState(), 1.0)
    known = status.report(0)
    assert (known.voting, known.is_first_hand, known.failed_frames) == (False, False, 0)


def test_a_voter_whose_raft_worker_is_out_before_any_map_follows_its_seed() -> None:
    node = Coordinator(replace(SETTINGS, join="seed:7701"), "t", lambda: "id", lambda: 0.5, 0.0)
    assert SubscribeToPeer(MapState(), "seed:7701") in node.handle(
        Sick("its disk is full"), 1.0, 1.0
    )


def test_commands_that_the_raft_worker_could_not_apply_are_reported() -> None:
    status = QuorumStatus("t", "", 0.0, "")
    status.handle(RaftCounters(failed_frames=2), MapState(), 1.0)
    assert status.report(0).failed_frames == 2


@pytest.mark.parametrize(("ok", "lost_s"), [(True, 0.0), (False, 10.0)])
def test_a_committed_barrier_tells_a_non_voter_that_there_is_a_quorum(
    ok: bool, lost_s: float
) -> None:
    status = QuorumStatus("t", "seed:7701", 0.0)
    status.on_barrier_done(status.next_barrier_id(8.0), ok, 8.0)
    assert (status.quorum_lost_s(10.0), status.report(0).quorum) == (lost_s, ok)
    status.handle(LeaderStatus(None, False, False, 0), MapState(), 10.0)
    assert not status.has_quorum


def test_a_voter_counts_the_time_without_a_quorum_from_its_last_commit() -> None:
    status = QuorumStatus("t", "", 0.0)
    status.on_barrier_done(status.next_barrier_id(8.0), True, 8.0)
    assert status.quorum_lost_s(10.0) == 2.0
