"""Requests and the small steps of a repair do not each pay for all of the shard's timers."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.unit.node.core_world import CoreWorld
from tests.unit.node.store.ledger.world import Node
from tiercluster.node.shard.core import FULL_TICK_S, TICK_S, TIDY_INTERVAL_S


@pytest.mark.parametrize(("has_clients", "whole_ticks"), [(True, 1), (False, 12)])
def test_a_repair_beside_clients_runs_the_other_timers_rarely(
    has_clients: bool, whole_ticks: int
) -> None:
    world = CoreWorld()
    world.pass_by(TIDY_INTERVAL_S)
    engine = world.core.engine
    engine.backfill_requests.use_map(world.now)  # it is busy until its next tick
    assert engine.backfill_requests.is_busy
    if has_clients:
        world.value("key")
    with patch.object(engine.jobs, "tick") as tick:
        for _ in range(round(FULL_TICK_S / TICK_S) + 2):
            world.pass_by(TICK_S)
    assert tick.call_count == whole_ticks


def test_rows_that_wait_for_their_commit_run_the_other_timers_rarely() -> None:
    node = Node()
    with patch.object(node.core.engine.jobs, "tick") as tick:
        for number in range(round(3 * FULL_TICK_S / TICK_S)):
            node.set(number, b"value")
            node.pass_by(TICK_S)
    assert tick.call_count <= 3 + 2  # by FULL_TICK_S, and by TIDY_INTERVAL_S
    assert node.count("persistent_database_commits") == 2


def test_a_turn_skips_the_ledger_unless_an_answer_waits_for_it() -> None:
    node = Node()
    node.set("old", b"value")
    node.wait(1)
    began = node.now
    node.set("old", b"changed")
    assert node.now == began
    node.core.has_work = True
    with patch.object(node.core.engine.ledger_writer, "tick") as tick:
        node.set("new", b"value")
    tick.assert_not_called()
