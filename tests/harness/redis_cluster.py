"""A cluster whose nodes also serve Redis clients."""

from __future__ import annotations

from .cluster import ClusterUnderTest


class RedisClusterUnderTest(ClusterUnderTest):
    serves_redis = True

    def redis_port(self, node: str = "n1") -> int:
        return self.ports[node].redis
