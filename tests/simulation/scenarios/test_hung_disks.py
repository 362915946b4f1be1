"""A change that a slow or hung disk cannot record does not cost the disk's other last copies."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

import pytest

from tests.simulation.models.cold_model import Disk
from tiercluster.errors import TierclusterError
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import delete_prefix
from tiercluster.tiermap import Health, Tier

from .staged_absences import judge
from .staged_cluster import SMALL, Cluster, Make

pytestmark = pytest.mark.slow

IN_SERVICE_S = 8.0  # long enough for any other disk to fail over
FAILED_OVER_S = LAST_COPY_FACTOR * MAX_SILENCE_S + 5.0
KEY = "changed"


def hang(disk: Disk) -> None:
    disk.plan = FaultPlan("hang")


def slow_down(disk: Disk) -> None:
    disk.plan = FaultPlan("slow", 4500.0)
    disk.commit_s = 10.0


def stall_commits(disk: Disk) -> None:
    disk.commit_s = inf


CHANGES: dict[str, Callable[[Api], Procedure[Any]]] = {
    "set": lambda api: api.set(KEY, b"new", None, persist=True),
    "delete": lambda api: api.delete(KEY, None),
    "delete_prefix": lambda api: delete_prefix(api, KEY),
    "invalidate_tag": lambda api: api.tags.invalidate("tag"),
}


def stocked(make: Make, nodes: int, replicas: int) -> Cluster:
    cluster = make(nodes=nodes, replicas=replicas)
    assert cluster.call(cluster.api.set(KEY, b"old", None, ["tag"], persist=True)) is True
    cluster.store("older", 30, SMALL)
    cluster.wait(2.0)
    return cluster


def keep_trying(cluster: Cluster, change: str, seconds: float) -> None:
    """Repeat a change for so long, and assert that it is never acknowledged."""
    until = cluster.loop.now + seconds
    acknowledged = []

    def script() -> Procedure[None]:
        while cluster.loop.now < until:
            with suppress(TierclusterError):
                acknowledged.append((yield from CHANGES[change](cluster.api)))
                return

    cluster.begin(script())
    cluster.wait(seconds)
    assert not acknowledged


def restart_with_healed_disks(cluster: Cluster, how: str) -> None:
    for node in cluster.nodes:
        getattr(node, how)()
    cluster.wait(15.0 if how == "stop" else 1.0)
    for node in cluster.nodes:
        assert not node.is_up
        node.disk.heal()
        node.start()
    cluster.get_well()


@pytest.mark.parametrize("fault", [hang, slow_down, stall_commits])
@pytest.mark.parametrize("change", CHANGES)
def test_a_crash_on_a_disk_that_is_still_in_service_loses_no_older_value(
    make: Make, change: str, fault: Callable[[Disk], None]
) -> None:
    cluster = stocked(make, nodes=1, replicas=1)
    fault(cluster.nodes[0].disk)
    keep_trying(cluster, change, IN_SERVICE_S)
    restart_with_healed_disks(cluster, "crash")
    judge(cluster)


def test_a_stop_on_a_hung_disk_loses_no_older_value(make: Make) -> None:
    cluster = stocked(make, nodes=1, replicas=1)
    hang(cluster.nodes[0].disk)
    keep_trying(cluster, "delete", IN_SERVICE_S)
    restart_with_healed_disks(cluster, "stop")
    judge(cluster)


def test_a_cluster_without_replicas_keeps_the_values_of_a_hung_disk_too(make: Make) -> None:
    cluster = stocked(make, nodes=3, replicas=1)
    (owner,) = cluster.holders_of(KEY)
    hang(cluster.named(owner[1:])[0].disk)
    keep_trying(cluster, "set", IN_SERVICE_S)
    restart_with_healed_disks(cluster, "crash")
    judge(cluster)


@pytest.mark.parametrize("change", CHANGES)
def test_commands_that_wait_in_a_hung_raft_log_lose_nothing_when_they_take_effect(
    make: Make, change: str
) -> None:
    """The node takes its disk out, but does not learn that the map has recorded that."""
    cluster = stocked(make, nodes=1, replicas=1)
    hang(cluster.nodes[0].disk)
    cluster.consensus.lags = 0.0
    cluster.consensus.hold_up("n1", FAILED_OVER_S + 0.5)
    keep_trying(cluster, change, FAILED_OVER_S)
    assert cluster.consensus.state.map.members[0].tier(Tier.COLD).health is Health.DOWN

    restart_with_healed_disks(cluster, "crash")
    judge(cluster)


def test_a_change_goes_through_once_the_hung_disk_is_out_of_service(make: Make) -> None:
    cluster = stocked(make, nodes=1, replicas=1)
    hang(cluster.nodes[0].disk)
    keep_trying(cluster, "set", IN_SERVICE_S)
    cluster.wait(FAILED_OVER_S - IN_SERVICE_S)
    cluster.delete(KEY)

    restart_with_healed_disks(cluster, "crash")
    judge(cluster, may_miss=("older",))
