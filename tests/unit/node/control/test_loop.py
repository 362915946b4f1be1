"""A turn of the control thread."""

from __future__ import annotations

from unittest.mock import ANY, Mock

import pytest

from tiercluster.node.control.actions import log
from tiercluster.node.control.loop import CHECKS_UNTIL_STALLED, RECHECK_S, STALLED_S, ControlLoop
from tiercluster.node.control.quorum import QuorumStatus
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import Applied, Stalled


def coordinator() -> Mock:
    return Mock(is_behind=False, **{"handle.return_value": [], "tick.return_value": []})


def test_all_of_a_turn_is_judged_at_the_time_when_the_inbox_was_read() -> None:
    core = coordinator()
    ControlLoop(core, Mock(stalled_s=0.0), Mock()).turn([Applied(MapState())] * 3, 5.0, 9.0)
    assert [call.args[-2:] for call in core.method_calls] == [(5.0, 9.0)] * 4


def test_the_raft_worker_counts_as_stalled_only_after_several_late_checks() -> None:
    core, consensus = coordinator(), Mock(stalled_s=STALLED_S + 0.1)
    loop = ControlLoop(core, consensus, Mock())
    for _ in range(CHECKS_UNTIL_STALLED):
        assert not core.handle.called
        loop.turn([], 0.0, 0.0)
        assert loop.pause_s(0.0) == RECHECK_S
    consensus.stalled_s = 0.0
    loop.turn([], 0.0, 0.0)
    assert [call.args[0] for call in core.handle.call_args_list] == [Stalled(True), Stalled(False)]


def test_a_short_stall_counts_once_a_member_has_a_newer_map_and_until_it_ends() -> None:
    core = coordinator()
    loop = ControlLoop(core, Mock(stalled_s=STALLED_S / 2), Mock())
    for is_behind, reports in ((False, 0), (True, 1), (False, 1)):
        core.is_behind = is_behind
        for _ in range(CHECKS_UNTIL_STALLED):
            loop.turn([], 0.0, 0.0)
        assert core.handle.call_count == reports


@pytest.mark.parametrize(("is_on_etcd", "cause"), [(False, "disk"), (True, "etcd")])
def test_the_status_says_what_a_stalled_worker_waits_for(is_on_etcd: bool, cause: str) -> None:
    quorum = QuorumStatus("token", "", 0.0, is_on_etcd=is_on_etcd)
    quorum.handle(Stalled(is_stalled=True), MapState(), 1.0)
    report = quorum.report(0)
    assert cause in report.note
    assert not report.voting
    assert report.is_log_stuck is not is_on_etcd

    quorum.handle(Stalled(is_stalled=False), MapState(), 2.0)
    assert not quorum.report(0).is_log_stuck


def test_a_slow_raft_worker_is_a_warning_only_after_the_start() -> None:
    quorum = QuorumStatus("token", "", 0.0)
    stalled = Stalled(is_stalled=True)
    assert quorum.handle(stalled, MapState(), 1.0) == [log("info", "waits_for_raft")]
    assert quorum.on_barrier_done(quorum.next_barrier_id(2.0), ok=True, now=2.0)
    assert quorum.handle(Stalled(is_stalled=False), MapState(), 2.0) == [
        log("info", "raft_resumed")
    ]
    assert quorum.handle(stalled, MapState(), 9.0) == [
        log("warning", "raft_stalled", effect=ANY, remedy=ANY)
    ]
