"""The other members' reports, as a node's page gets them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.served_cluster import ServedCluster
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.node.workers import http
from tiercluster.node.workers.http import MemberReports


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[ServedCluster]:
    monkeypatch.setattr(http, "CONNECT_S", 60.0)  # a busy machine takes its time
    with ServedCluster(3) as made:
        yield made


def test_a_node_that_is_late_has_its_last_answer_for_a_while(
    cluster: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = MemberReports("n1", None)
    assert set(reports.collect(cluster.map)) == {"n2", "n3"}
    monkeypatch.setattr(http, "MAX_STATUS_AGE_S", 3600.0)
    cluster["n2"].script(Kind.STATUS, lambda request: None)
    assert set(reports.collect(cluster.map)) == {"n2", "n3"}
    monkeypatch.setattr(http, "MAX_STATUS_AGE_S", 0.2)  # less than the wait for an answer
    monkeypatch.setattr(http, "ANSWER_S", 0.5)
    assert "n2" not in reports.collect(cluster.map)
    reports.close()


def test_only_members_that_are_up_are_asked(cluster: ServedCluster) -> None:
    cluster.down("n3")
    reports = MemberReports("n1", None)
    assert set(reports.collect(cluster.map)) == {"n2"}
    reports.close()
