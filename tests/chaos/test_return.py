"""A node that returns after a clean stop keeps its disk, and shows nothing that ended meanwhile."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until

SIZES = {"hot": "2MiB", "warm": "2MiB", "cold": "256MiB"}
LARGE_BYTES = 20 * 2**20  # in parts


def counters(cluster: ClusterUnderTest, node: str) -> dict[str, int]:
    with cluster.admin() as admin:
        status = admin.status_of(cluster.address(node))
    return dict(status.counters) if status else {}


@pytest.mark.slow
def test_a_node_that_returns_is_sent_only_what_changed_and_serves_nothing_old(
    tmp_path: Path,
) -> None:
    values = {f"{at % 10}:{at}": os.urandom(100_000 if at % 7 == 0 else 900) for at in range(1400)}
    values |= {"large": os.urandom(LARGE_BYTES), "large, deleted": os.urandom(LARGE_BYTES)}
    names = list(values)
    written, deleted, touched = names[0:60:3], [*names[1:60:3], "large, deleted"], names[2:60:3]
    with ClusterUnderTest(tmp_path, sizes=SIZES) as cluster, cluster.client() as client:
        assert cluster.order("status", "--wait").code == 0
        assert client.set_many(values) == []
        assert cluster.stop("n2") == 0

        news = dict.fromkeys(written, b"new")
        assert client.set_many(news) == []
        client.delete_many(deleted)
        assert all(client.touch(name, 3000) for name in touched)
        client.delete_prefix("9:")
        values = {k: v for k, v in (values | news).items() if k not in deleted and k[:2] != "9:"}

        cluster.restart("n2")
        assert cluster.order("status", "--wait", "--timeout=120").code == 0
        mine = counters(cluster, "n2")
        assert mine["kept_entries"] > len(values) // 2
        assert (mine["cold_bytes_written"], mine["slots_unchecked"]) == (0, 0)

        cluster.kill("n1")
        wait_until(lambda: cluster.states("n2")["n1"] == "DOWN", "n1 is DOWN")
        assert client.get_many(names) == values
        assert all(2000 < (client.ttl(name) or 0) <= 3000 for name in values.keys() & touched)
