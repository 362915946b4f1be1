"""A forced drain waits for as long as the other members take its values, and no longer."""

from __future__ import annotations

import pytest

from tiercluster.node.control import handovers
from tiercluster.tiermap import Drain, DrainMode, DrainStalled, Restore, Tier

from .coordinator_world import CoordinatorUnderTest

LIMIT_S = 2.0


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> CoordinatorUnderTest:
    monkeypatch.setattr(handovers, "HAND_OVER_S", LIMIT_S)
    return CoordinatorUnderTest("n2", "n3")


def drain(world: CoordinatorUnderTest, *, force: bool) -> None:
    world.commit(Drain(id=f"d{force}", by="op", node="n1", tiers=(Tier.COLD,), force=force))
    world.run(0.2)


@pytest.mark.parametrize("sender", ["n1", "n3"])
def test_a_forced_drain_gives_up_only_when_its_progress_ends(
    world: CoordinatorUnderTest, sender: str
) -> None:
    world.lacking["n2"] = 9
    drain(world, force=True)
    for steps in range(1, 6):
        world.progress[sender] = steps
        world.run(0.6 * LIMIT_S)
    assert world.tier().is_forced
    world.run(0.6 * LIMIT_S)
    assert world.tier().drain_mode is DrainMode.GIVEN_UP


def test_forcing_a_drain_that_is_stuck_ends_it_at_once(world: CoordinatorUnderTest) -> None:
    drain(world, force=False)
    world.run(2 * LIMIT_S)
    assert not world.of(DrainStalled)
    drain(world, force=True)
    assert world.tier().drain_mode is DrainMode.GIVEN_UP


def test_a_cancelled_drain_does_not_shorten_the_next(world: CoordinatorUnderTest) -> None:
    drain(world, force=False)
    world.run(2 * LIMIT_S)
    world.commit(Restore(id="r", by="op", node="n1", tiers=(Tier.COLD,)))
    drain(world, force=True)
    assert world.tier().is_forced
