"""A sync that waits behind the writes of large files is no reason to give up a disk."""

from __future__ import annotations

from math import inf

import pytest

from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_OPERATION_S
from tiercluster.node.store.entries.cold_queue import SYNC_ALLOWANCE_S

from .staged_cluster import LARGE, SMALL, Cluster, Make

pytestmark = pytest.mark.slow


def has_failed(cluster: Cluster) -> bool:
    return any(event.to_state == "DOWN" for event in cluster.consensus.state.events)


def test_a_commit_that_never_ends_takes_the_disk_out(make: Make) -> None:
    cluster = make(nodes=1, replicas=1)
    cluster.fill()
    cluster.nodes[0].disk.commit_s = inf
    cluster.store("late", 1, SMALL)
    cluster.wait(LAST_COPY_FACTOR * MAX_OPERATION_S + 1.0)
    assert has_failed(cluster)


def test_one_late_commit_does_not_take_the_disk_out(make: Make) -> None:
    cluster = make(nodes=1, replicas=1)
    cluster.fill()
    cluster.nodes[0].disk.commit_s = inf
    cluster.store("late", 1, SMALL)
    cluster.wait(2 * SYNC_ALLOWANCE_S)
    cluster.store("meanwhile", 1, LARGE)
    cluster.loop.after(2 * SYNC_ALLOWANCE_S, cluster.heal_disks, "1")
    cluster.delete("small0")  # waits for the disk
    cluster.wait(2 * SYNC_ALLOWANCE_S)
    assert not has_failed(cluster)
    cluster.crash("1")
    cluster.get_well()
    assert not cluster.wrong()
