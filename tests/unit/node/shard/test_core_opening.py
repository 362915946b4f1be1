"""A cold process that is slow to start, or cannot be started."""

from __future__ import annotations

from unittest.mock import patch

from tests.unit.node.replicas_world import ShardWithReplicas
from tiercluster.node.common.cold_messages import ColdOpening, ColdStarted
from tiercluster.node.common.messages import ColdAwaited
from tiercluster.node.maintenance.restart import OPEN_S, PROCESS_START_S
from tiercluster.node.settings import COLD_TIMEOUT_S
from tiercluster.node.shard.events import Event, Started


def test_the_opening_of_the_store_ends_if_no_process_can_be_started() -> None:
    """Otherwise parts and the ledger would wait for it even after the tier has recovered."""
    world = ShardWithReplicas()
    with patch.object(world, "tell_cold", return_value=False):
        world.step(Started())
    assert not world.core.engine.startup.is_undecided


def test_the_time_of_the_disk_begins_when_its_process_has_started() -> None:
    def awaited_after(event: Event) -> list[float]:
        with patch.object(world, "tell_control") as tell:
            world.step(event)
        reports = [call.args[0] for call in tell.call_args_list]
        return [
            round(report.until - world.now) for report in reports if isinstance(report, ColdAwaited)
        ]

    world = ShardWithReplicas()
    assert awaited_after(Started(is_cold_starting=True)) == [PROCESS_START_S]
    world.now += 20
    assert world.core.engine.startup.is_reading(world.now)
    assert awaited_after(ColdStarted()) == [COLD_TIMEOUT_S]
    assert awaited_after(ColdOpening(0)) == [OPEN_S]
