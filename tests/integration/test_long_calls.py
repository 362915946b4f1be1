"""A cached function that runs while a real node's tiers turn over."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tiercluster import local

pytestmark = pytest.mark.slow

MiB = 2**20
HOT, WARM, COLD = 4 * MiB, 4 * MiB, 32 * MiB
SMALL_BYTES = 2**14


def test_a_result_is_cached_although_the_whole_cache_turned_over_twice(tmp_path: Path) -> None:
    with local(tmp_path / "cache", hot=HOT, warm=WARM, cold=COLD, linger=0, timeout=30) as cache:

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
