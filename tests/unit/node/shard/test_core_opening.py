"""A cold process that is slow to start, or cannot be started."""

from __future__ import annotations

from unittest.mock import patch

from tests.unit.node.replicas_world import World
from tiercluster.node.shard.events import Started


def test_the_opening_of_the_store_ends_if_no_process_can_be_started() -> None:
    """Otherwise parts and the ledger would wait for it even after the tier has recovered."""
    world = World()
    with patch.object(world, "tell_cold", return_value=False):
        world.step(Started())
    assert not world.core.engine.startup.is_undecided
