"""The metrics of a node, and whether it is alive and ready."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.unit.node.core_world import CoreWorld
from tiercluster.node.common.messages import PingReceived, ShardStats, SlowDiskReport, TierStats
from tiercluster.node.monitoring.page.life import HUNG_S, Life
from tiercluster.node.monitoring.page.monitoring import readiness
from tiercluster.tiermap.raft import RaftCounters

from .monitored import Monitored


@pytest.fixture
def scraped() -> Monitored:
    return Monitored()


def test_a_slow_disk_is_shown_with_the_time_that_work_waits(scraped: Monitored) -> None:
    in_memory = TierStats(1, 2, 3, 4, 5)
    tiers = (in_memory, in_memory, TierStats(1, 2, 3, 4, 5, waiting_share=0.75))
    scraped.tell(ShardStats(tiers, (), ("closed",) * 3))
    assert scraped.metric("disk_waiting_ratio") == 0.75
    assert scraped.metric("disk_slow") == 0

    scraped.tell(ShardStats(tiers, (), ("closed",) * 3, slow_disk=SlowDiskReport("it is alone")))
    assert scraped.metric("disk_slow") == 1


def test_the_counters_of_the_shard_and_the_control_worker_are_shown(scraped: Monitored) -> None:
    assert scraped.event("bad_replies") is None
    scraped.count(bad_replies=3, entries=7)
    assert (scraped.event("bad_replies"), scraped.event("entries")) == (3, 7)
    version = scraped.state.map.version
    scraped.tell(PingReceived("n2", "n2#1", 0.0, version, "other", False))
    assert scraped.event("digest_mismatches") == 1


def test_the_auditors_counters_have_the_names_that_alerts_use(
    scraped: Monitored,
) -> None:
    shard: Any = CoreWorld().core.engine
    scraped.tell(shard.stats(0.0))
    assert (scraped.event("copies_audited"), scraped.event("copies_stale")) == (0, 0)
    shard.auditor.checked, shard.auditor.stale = 7, 2
    scraped.tell(shard.stats(0.0))
    assert (scraped.event("copies_audited"), scraped.event("copies_stale")) == (7, 2)


@pytest.mark.parametrize("name", ["denied", "refused", "digest_mismatches", "failed_frames"])
def test_the_counters_of_the_consensus_are_shown_and_rise(scraped: Monitored, name: str) -> None:
    assert scraped.event(f"raft_{name}") is None, "a non-voter has none to show"
    scraped.tell(RaftCounters())
    assert scraped.event(f"raft_{name}") == 0
    scraped.tell(RaftCounters(**{name: 2}))
    assert scraped.event(f"raft_{name}") == 2


def test_the_state_of_a_breaker_is_shown(scraped: Monitored) -> None:
    scraped.count("half_open")
    assert scraped.metric('breaker{state="half_open",tier="cold"}') == 1
    assert scraped.metric('breaker{state="closed",tier="cold"}') is None


def test_a_finding_is_a_metric_before_the_map_shows_it(scraped: Monitored) -> None:
    failing = 'finding{kind="tier_failing",level="failure",subject="n1/cold"}'
    assert scraped.metric(failing) is None
    scraped.count("open")
    assert scraped.metric(failing) == 1
    assert 'kind="silent"' not in scraped.metrics(), "it has not asked n2"


@pytest.mark.parametrize(("is_serving", "code"), [(True, 200), (False, 503)])
def test_a_node_with_a_failing_disk_is_ready_unless_it_answers_nothing(
    scraped: Monitored, is_serving: bool, code: int
) -> None:
    scraped.count("open")
    view = replace(scraped.node.view(), ready=True, serving=is_serving)
    assert readiness(view)[0] == code


def test_the_slots_that_lack_copies_are_a_gauge_with_the_reason(scraped: Monitored) -> None:
    assert scraped.metric("slots_to_backfill") == 0
    scraped.count(slots_to_backfill=7, backfill_waits_for_room=1, prefix_marks=2, parts_held=3)
    assert "# TYPE tiercluster_slots_to_backfill gauge" in scraped.metrics()
    assert (scraped.metric("slots_to_backfill"), scraped.event("slots_to_backfill")) == (7, None)
    assert scraped.metric('backfill_waits{reason="room"}') == 1
    assert scraped.metric('backfill_waits{reason="restart"}') == 0
    assert (scraped.metric("prefix_marks"), scraped.event("prefix_marks")) == (2, None)
    assert (scraped.metric("parts_held"), scraped.event("parts_held")) == (3, None)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_silent_shard_hangs_unless_the_node_is_stopping(
    scraped: Monitored, is_stopping: bool
) -> None:
    life = Life.of(scraped.node.view(), HUNG_S, 0.0, is_stopping)
    assert life.is_alive(HUNG_S - 1)
    assert life.is_alive(HUNG_S + 1) is is_stopping
    assert not life.is_alive(2 * HUNG_S + 1)
    assert life.status.startswith("stopping: ") is is_stopping
