"""A node that has just started, and knows no members yet."""

from __future__ import annotations

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import TierMap


@pytest.mark.parametrize("command", ["KEYS *", "SCAN 0", "DBSIZE", "FLUSHDB"])
def test_a_node_without_a_map_refuses_commands_on_all_keys(command: str) -> None:
    world = RedisWorld()
    world.server.router = Router(TierMap())
    assert "CLUSTERDOWN" in str(world.play(command))
