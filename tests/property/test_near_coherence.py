"""No near copy is older than the client's invalidations, its own writes, or its lease allow."""

from __future__ import annotations

import pytest

from tests.harness.seeds import seeds
from tests.property.near_world import NearWorld

STEPS = 6000


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(40))
def test_no_copy_is_older_than_allowed(seed: int) -> None:
    world = NearWorld(seed)
    world.run(STEPS)
    # Otherwise the test would prove nothing.
    assert world.steps.get("find", 0) > 0
    assert world.steps.get("take_read", 0) > 20


@pytest.mark.parametrize("seed", seeds(0, 40, first=40))
def test_no_copy_is_older_than_allowed_in_many_worlds(seed: int) -> None:
    NearWorld(seed).run(5 * STEPS)
