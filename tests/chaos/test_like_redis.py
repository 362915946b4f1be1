"""Random commands at three nodes are answered as by Redis, and leave the same keys."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.differential.compare import WHOLE, Servers
from tests.differential.servers import NO_CONTROL, beside_redis, has_control
from tests.harness.redis_cluster import RedisClusterUnderTest
from tests.harness.seeds import seeds

pytestmark = pytest.mark.slow

CASES = 100  # in one test


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    if not has_control():
        pytest.skip(NO_CONTROL)
    folder = tmp_path_factory.mktemp("differential")
    with RedisClusterUnderTest(folder) as cluster, beside_redis(cluster, folder) as servers:
        yield servers


@pytest.mark.parametrize("batch", seeds(0, 2))
def test_three_nodes_answer_as_redis_does(servers: Servers, batch: int) -> None:
    servers.counts.clear()
    for seed in range(batch * CASES, (batch + 1) * CASES):
        if report := servers.report(seed):
            pytest.fail(report, pytrace=False)
    assert servers.counts[WHOLE] > CASES / 2, "known differences cut too many cases short"
