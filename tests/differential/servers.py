"""Starts Redis beside a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path

from tests.harness.real_redis import real_redis, redis_version
from tests.harness.redis_cluster import RedisClusterUnderTest

from .compare import Servers

NO_CONTROL = "needs redis-server 7.0 on the PATH: other versions word their errors differently"


def has_control() -> bool:
    return redis_version().startswith("7.0.")


@contextmanager
def beside_redis(cluster: RedisClusterUnderTest, folder: Path) -> Iterator[Servers]:
    """Each connection goes to another node, if there are several."""
    ours = [cluster.redis_port(node) for node in islice(cycle(cluster.ports), 3)]
    with real_redis(folder) as plain, real_redis(folder, is_cluster=True) as clustered:
        yield Servers((plain, plain, clustered), ours)
