"""Most nodes have no vote, and the one voter that they all follow fails."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.harness.cluster import PATIENCE_S, ClusterUnderTest

VALUES = {f"k{number}": number for number in range(2000)}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze", "stop"])
@pytest.mark.parametrize("followers", [1, 4])
def test_nothing_is_lost_with_the_voter_that_others_follow(
    tmp_path: Path, fault: str, followers: int
) -> None:
    """One follower misses the maps of the failover. Without four there is no majority for it."""
    with ClusterUnderTest(tmp_path) as cluster:
        for number in range(followers):
            cluster.join(f"n{4 + number}")
        assert cluster.order("status", "--wait").code == 0
        with cluster.client("n2", timeout=PATIENCE_S) as cache:
            cache.set_many(VALUES)
            getattr(cluster, fault)("n1")
            began = time.monotonic()
            cache.set_many({f"later{number}": number for number in range(100)})
            print(f"{fault}, {followers} followers: served after {time.monotonic() - began:.2f} s")
            assert len(cache.get_many(VALUES)) == len(VALUES)
