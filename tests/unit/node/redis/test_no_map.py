"""A node that has just started, and knows no members yet."""

from __future__ import annotations

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import TierMap


@pytest.mark.parametrize("command", ["KEYS *", "SCAN 0", "DBSIZE", "FLUSHDB"])
def test_it_does_not_take_the_cluster_for_empty(command: str) -> None:
    world = RedisWorld()
    world.here.router = Router(TierMap())
    assert "CLUSTERDOWN" in str(world.play(command))
