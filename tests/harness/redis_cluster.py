"""A cluster whose nodes also serve Redis clients."""

from __future__ import annotations

from .cluster import ClusterUnderTest
from .ports import HIGHEST, LOWEST, is_free


class RedisClusterUnderTest(ClusterUnderTest):
    """Every Redis port has the same offset from its client port, which cluster clients rely on."""

    _offset = 0

    @property
    def redis_offset(self) -> int:
        clients = [ports.client for ports in self.ports.values()]
        if not self._offset:
            self._offset = next(
                offset
                for offset in range(1, HIGHEST - LOWEST)
                if all(is_free(port + offset) for port in clients)
            )
        return self._offset

    def redis_port(self, node: str = "n1") -> int:
        return self.ports[node].client + self.redis_offset

    def redis_url(self, node: str) -> str:
        return f"redis://{self.host(node)}:{self.redis_port(node)}"

    def command(self, node: str) -> list[str]:
        return [*super().command(node), "--redis", f"{self.host(node)}:{self.redis_port(node)}"]
