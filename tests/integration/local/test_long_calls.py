"""A cached function that runs while a local cache, or a real node's tiers, turn over."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tiercluster import Client, local

pytestmark = pytest.mark.slow

MiB = 2**20
HOT, WARM, COLD = 4 * MiB, 4 * MiB, 32 * MiB
SMALL_BYTES = 2**14


@pytest.fixture(params=["node", "local"])
def cache(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Client]:
    if request.param == "local":
        yield local(tmp_path, size=COLD)
        return
    sizes = {"hot": str(HOT), "warm": str(WARM), "cold": str(COLD)}
    with ClusterUnderTest(tmp_path, nodes=1, sizes=sizes) as node:
        yield node.client(persist=True, timeout=30)


def test_a_result_is_cached_although_the_whole_cache_turned_over_twice(cache: Client) -> None:
    with cache:

        @cache.cached(ttl=3600, key="report:all", tags=["shop"])
        def report() -> str:
            run = os.urandom(8).hex()
            for batch in range(2 * (HOT + WARM + COLD) // MiB):
                keys = [f"{run}:{batch}:{at}" for at in range(MiB // SMALL_BYTES)]
                assert not cache.set_many({key: os.urandom(SMALL_BYTES) for key in keys})
                cache.get_many(keys[1:])  # unread entries would turn over only a part of hot
            assert not cache.exists(f"{run}:0:0")
            return run

        large = os.urandom(9 * MiB)
        assert cache.set("large", large, cost=3600)  # a cheap one ranks below rows that were read
        first = report()
        assert cache.get("report:all") == first
        cache.invalidate_tag("shop")  # now the dead result is the claim
        assert report() == cache.get("report:all") != first
        is_intact = cache.get("large") == large
        assert is_intact
