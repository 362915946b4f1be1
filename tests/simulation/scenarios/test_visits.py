"""A member brings its values to slots that have moved in its absence: staged in whole clusters."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from tests.simulation.checkers import internals
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.node.store.entries.change_log import SlotLog

from .staged_absences import RESUMED_S, VOTED_OUT_S, change, come_back, judge, leave, stock
from .staged_cluster import Cluster, Make

pytestmark = pytest.mark.slow


def moved(make: Make, absent: str, replicas: int) -> Cluster:
    """Return a cluster that its last node has joined while those members are away."""
    cluster = make(3 + len(absent), voters=1, replicas=replicas, late=1, absence="staged")
    stock(cluster)
    leave(cluster, absent, "crash")
    cluster.nodes[-1].start()
    cluster.wait(VOTED_OUT_S)
    assert internals.owned_count(cluster.nodes[-1])
    return cluster


def guests(cluster: Cluster) -> list[str]:
    return [node for node, _ in cluster.checkers.excuses.map.guests]


@contextmanager
def visiting(cluster: Cluster) -> Iterator[None]:
    """Bring n2 back, and keep the owners from fetching what it has."""
    with patch.object(Backfill, "_begin_own_backfill"):
        come_back(cluster, "2")
        assert guests(cluster) == ["n2"]
        yield


def test_a_guest_stays_until_the_replicas_have_its_values_too(make: Make) -> None:
    cluster = moved(make, "23", replicas=2)
    change(cluster)
    come_back(cluster, "23")
    assert not guests(cluster)
    leave(cluster, "5", "crash")
    judge(cluster)


def test_a_guest_that_brings_nothing_is_sent_nothing(make: Make) -> None:
    cluster = moved(make, "2", replicas=2)
    change(cluster)
    with patch.object(Backfill, "begin", autospec=True, side_effect=Backfill.begin) as begin:
        cluster.nodes[1].start()
        for _ in range(5000):
            cluster.wait(0.001)
            if guests(cluster):
                break
        assert guests(cluster) == ["n2"]
        begin.reset_mock()
        cluster.wait(1.0)
    assert not guests(cluster)
    assert not begin.called
    judge(cluster)


def test_keys_are_read_and_changed_during_a_visit(make: Make) -> None:
    cluster = moved(make, "2", replicas=1)
    with visiting(cluster):
        change(cluster)
        judge(cluster)
    cluster.get_well()
    assert not guests(cluster)
    judge(cluster)


@pytest.mark.parametrize(("number", "way"), [("2", "crash"), ("2", "cut off"), ("4", "crash")])
def test_a_guest_or_its_host_may_go_away(make: Make, number: str, way: str) -> None:
    cluster = moved(make, "2", replicas=1)
    with visiting(cluster):
        leave(cluster, number, way)
    change(cluster)
    come_back(cluster, number)
    assert not guests(cluster)
    judge(cluster)


def test_nothing_old_returns_if_all_crash_during_a_visit(make: Make) -> None:
    cluster = moved(make, "2", replicas=1)
    with visiting(cluster):
        change(cluster)
        cluster.crash("1234")
    cluster.wait(RESUMED_S)
    assert not guests(cluster)
    judge(cluster, may_miss=("",))


def test_a_guest_whose_disk_dies_holds_up_nobody(make: Make) -> None:
    cluster = moved(make, "2", replicas=1)
    with visiting(cluster):
        cluster.fail_disks("2")
        cluster.wait(RESUMED_S)
        assert not guests(cluster)


def test_a_guest_reports_the_values_that_it_may_not_restore(make: Make) -> None:
    cluster = make(4, voters=1, replicas=1, late=1, absence="staged")
    for key in map(str, range(80)):
        cluster.values[key] = b"costly"
        cluster.call(cluster.api.set(key, b"costly", None, cost=3600, persist=True))
    cluster.wait(VOTED_OUT_S)
    leave(cluster, "2", "crash")
    cluster.nodes[3].start()
    cluster.wait(VOTED_OUT_S)
    with patch.object(SlotLog, "missed_by", return_value=None):
        come_back(cluster, "2")
    cluster.wait(RESUMED_S)
    assert not guests(cluster)
    assert internals.lost_values(cluster.nodes[1]) == len(cluster.wrong()) > 0
