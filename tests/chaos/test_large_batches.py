"""One call with 100,000 keys and 100 MB of values, on three real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tiercluster import Client

SIZES = {"hot": "256MiB", "warm": "16MiB", "cold": "256MiB"}


@pytest.mark.slow
def test_one_call_takes_all_keys(tmp_path: Path) -> None:
    keys = [f"key{number}" for number in range(100_000)]
    values = {key: key.encode().ljust(1024, b".") for key in keys}
    with (
        ClusterUnderTest(tmp_path, sizes=SIZES) as cluster,
        Client(cluster.addresses, timeout=300) as client,
    ):
        assert client.set_many(values, ttl=600) == []
        assert client.get_many(keys) == values
        assert client.delete_many(keys[::2]) == len(keys) // 2
        assert client.delete_many(keys) == len(keys) // 2
