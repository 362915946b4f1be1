"""Planned work loses nothing: drains, restores, a rolling restart."""

from __future__ import annotations

import pytest

from tests.harness.cluster import ClusterUnderTest

VALUES = {f"k{i}": i for i in range(600)}


@pytest.mark.slow
def test_drains_and_restores_right_after_each_other_lose_nothing(cluster: ClusterUnderTest) -> None:
    with cluster.client(timeout=10) as client:
        assert client.set_many(VALUES) == []
        for node in cluster.ids[:2]:
            for step in ("drain", "restore"):
                assert cluster.order("node", step, node, "--wait").code == 0
                assert client.get_many(list(VALUES)) == VALUES


def test_a_rolling_restart_by_status_wait_loses_nothing(cluster: ClusterUnderTest) -> None:
    with cluster.client(timeout=10) as client:
        assert client.set_many(VALUES) == []
        for node in cluster.ids:
            assert cluster.order("status", "--wait").code == 0
            assert cluster.stop(node) == 0
            assert client.get_many(list(VALUES)) == VALUES
            cluster.restart(node)
        assert cluster.order("status", "--wait").code == 0
        assert client.get_many(list(VALUES)) == VALUES
