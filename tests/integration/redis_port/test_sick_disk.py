"""When a Redis client may treat a key as deleted while the disk fails."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.redis_cluster import RedisClusterUnderTest

SMALL = {"hot": "1MiB", "warm": "1MiB"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["eio", "slow"])
def test_a_value_that_getdel_did_not_find_does_not_come_back(tmp_path: Path, kind: str) -> None:
    """It is an error, or the tier is taken out and comes back without it."""
    with (
        RedisClusterUnderTest(tmp_path, nodes=1, sizes=SMALL) as cluster,
        redis.Redis(port=cluster.redis_port(), retry=Retry(NoBackoff(), 0)) as client,
    ):
        client.set("k", os.urandom(2000))
        for number in range(600):  # until it is on disk only
            client.set(f"other{number}", os.urandom(10_000))
        assert cluster.order("fault", "inject", "n1/cold", "--kind", kind).code == 0
        assert client.get("k") is None
        is_gone = False
        with suppress(redis.RedisError):
            is_gone = client.getdel("k") is None
        assert cluster.order("fault", "clear", "n1/cold").code == 0
        cluster.wait_state("n1/cold", "UP")
        assert not is_gone or client.get("k") is None
