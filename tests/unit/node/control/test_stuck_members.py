"""A member that answers pings, but does not follow the map, is reported like a silent one."""

from __future__ import annotations

from tiercluster.node.common.messages import PingReceived
from tiercluster.node.control.failure_detector import MAX_MAP_LAG_S
from tiercluster.tiermap import Drain, ReportReachable, ReportUnreachable, Tier

from .coordinator_world import LOST, CoordinatorUnderTest


def with_n2_stuck() -> CoordinatorUnderTest:
    world = CoordinatorUnderTest("n2", "n3")
    world.stuck["n2"] = world.state.map
    world.commit(Drain(id="d", by="operator", node="n3", tiers=(Tier.WARM,)))
    return world


def test_a_member_that_stays_at_its_map_is_reported_until_it_follows_again() -> None:
    world = with_n2_stuck()
    world.run(MAX_MAP_LAG_S)
    assert not world.withheld
    world.run(0.7)
    assert [report.node for report in world.of(ReportUnreachable)] == ["n2"]
    assert world.withheld == {"n2"}
    world.stuck.clear()
    world.run(0.2)
    assert [report.node for report in world.of(ReportReachable)] == ["n2"]


def test_a_stuck_member_is_not_reported_while_a_grant_to_it_lasts() -> None:
    world = with_n2_stuck()
    world.run(MAX_MAP_LAG_S + 0.2)
    version = world.stuck["n2"].version
    world.tell(PingReceived("n2", "n2-t#1", world.now, version, "", False, False, world.now + 2))
    world.run(2)
    assert not world.of(ReportUnreachable)
    world.run(0.2)
    assert world.of(ReportUnreachable)


def test_a_member_that_is_always_late_but_goes_on_is_not_reported() -> None:
    world = with_n2_stuck()
    for tier in (Tier.HOT, Tier.COLD):
        world.run(MAX_MAP_LAG_S - 1)
        world.stuck["n2"] = world.state.map
        world.commit(Drain(id=tier, by="operator", node="n1", tiers=(tier,), force=True))
    world.run(MAX_MAP_LAG_S - 1)
    assert not world.of(ReportUnreachable)


def test_a_stuck_member_still_gets_grants_without_a_quorum() -> None:
    world = with_n2_stuck()
    world.tell(LOST)
    world.run(2 * MAX_MAP_LAG_S)
    assert not world.withheld
