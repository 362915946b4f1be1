"""Worlds in which some namespaces have limits, and the hashes of the index have a secret."""

from __future__ import annotations

import pytest

from tests.harness.seeds import seeds
from tests.simulation.worlds.plan import FIRST_KEYED_SEED, plan_of, quotas_plan
from tests.simulation.worlds.world import ClusterWorld


@pytest.mark.parametrize("seed", seeds(0, 12, FIRST_KEYED_SEED))
def test_the_promises_hold_under_quotas(seed: int) -> None:
    ClusterWorld(seed, False, quotas_plan(plan_of(seed))).run()
