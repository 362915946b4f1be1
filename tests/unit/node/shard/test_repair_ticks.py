"""The small steps of a repair do not each pay for all of the shard's timers."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.unit.node.core_world import CoreWorld
from tiercluster.node.shard.core import TICK_S, TIDY_S, WHOLE_TICK_S


@pytest.mark.parametrize(("has_clients", "whole_ticks"), [(True, 1), (False, 12)])
def test_a_repair_beside_clients_runs_the_other_timers_rarely(
    has_clients: bool, whole_ticks: int
) -> None:
    world = CoreWorld()
    world.pass_by(TIDY_S)
    engine = world.core.engine
    engine.receiver.is_asking = True
    if has_clients:
        world.value("key")
    with patch.object(engine, "tick") as tick:
        for _ in range(round(WHOLE_TICK_S / TICK_S) + 2):
            world.pass_by(TICK_S)
    assert tick.call_count == whole_ticks
