"""A disk that lacks a change brings no older value back: one staged history for each rule."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from tests.simulation.worlds.directories import copy_of_disk
from tests.simulation.worlds.partitions import around
from tiercluster.errors import TierclusterError
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.procedures.scans import delete_group

from .staged_absences import (
    MEMORY_BYTES,
    RESUMED_S,
    VOTED_OUT_S,
    come_back,
    judge,
    leave,
    operators_of,
)
from .staged_cluster import SMALL, Cluster, Make

pytestmark = pytest.mark.slow

ANY = ("",)  # the prefix of all keys
SYNC_S = 0.5  # of a slow disk: a crash comes first, and no breaker trips


def stocked(make: Make, *held_by: str, **plan: Any) -> tuple[Cluster, str]:
    """Return a cluster whose only voter is n1, and a key of these holders."""
    cluster = make(voters=1, memory_bytes=MEMORY_BYTES, **plan)
    keys = cluster.store("k", 40, SMALL)
    cluster.wait(1.0)
    return cluster, next(key for key in keys if cluster.holders_of(key) == held_by)


def kill_disk(cluster: Cluster, number: str) -> None:
    """Make a node lack entries, without which nobody would restore any in its slots."""
    cluster.named(number)[0].disk.plan = FaultPlan("eio")
    cluster.store("noticed", 12, SMALL)
    cluster.wait(VOTED_OUT_S)


def crash_and_heal(cluster: Cluster, numbers: str) -> None:
    for node in cluster.named(numbers):
        node.crash()
        node.disk.heal()


def test_a_write_that_the_owners_ledger_lacks_is_logged_by_its_heir(make: Make) -> None:
    """The heir answers the retry from memory, so it changes nothing itself."""
    cluster, key = stocked(make, "n2", "n3")
    cluster.nodes[1].disk.commit_s = SYNC_S
    cluster.loop.after(0.05, crash_and_heal, cluster, "2")
    cluster.delete(key)
    kill_disk(cluster, "3")
    come_back(cluster, "2")
    judge(cluster, may_miss=ANY)


@pytest.mark.parametrize("crashing", ["3", "23"])
def test_a_crashed_replica_restores_nothing_that_it_had_not_committed(
    make: Make, crashing: str
) -> None:
    """The owner logs those keys. If it has crashed too, its heir logs the retry."""
    cluster, key = stocked(make, "n2", "n3")
    cluster.nodes[2].disk.commit_s = SYNC_S
    cluster.loop.after(0.05, crash_and_heal, cluster, crashing)
    cluster.values[key] = None
    outcome = cluster.call(cluster.api.delete(key, None))
    cluster.wait(VOTED_OUT_S)
    if crashing == "23" and isinstance(outcome, TierclusterError):  # two take longer to vote out
        cluster.delete(key)
    else:
        assert isinstance(outcome, bool)
    if cluster.nodes[1].is_running:
        kill_disk(cluster, "2")
    come_back(cluster, "3")
    judge(cluster, may_miss=ANY)


@pytest.mark.parametrize("disk", ["slow", "dead"])
def test_the_only_ledger_has_each_acknowledged_delete_or_is_void(make: Make, disk: str) -> None:
    cluster, key = stocked(make, "n1", "n2")
    kill_disk(cluster, "1")
    assert cluster.holders_of(key)[:2] == ("n1", "n2")
    if disk == "slow":
        cluster.nodes[1].disk.commit_s = SYNC_S
    else:
        cluster.nodes[1].disk.plan = FaultPlan("eio")
    cluster.delete(key)
    crash_and_heal(cluster, "2")
    cluster.crash("13")
    cluster.nodes[1].start()
    cluster.wait(RESUMED_S)
    judge(cluster, may_miss=ANY if disk == "dead" else ())


def test_a_member_that_was_down_restores_nothing_even_if_no_other_disk_survives(make: Make) -> None:
    cluster, key = stocked(make, "n2", "n3")
    leave(cluster, "2", "crash")
    cluster.delete(key)
    for node in cluster.named("13"):
        node.crash()
        node.disk.wipe()
        cluster.checkers.excuses.wiped(node)
    cluster.nodes[0].start()
    while not cluster.consensus.state.map.is_stopped:
        cluster.wait(0.1)
    come_back(cluster, "23")
    judge(cluster, may_miss=ANY)


def test_a_replica_that_was_out_of_sync_restores_nothing_after_a_crash_of_all(make: Make) -> None:
    cluster, key = stocked(make, "n3", "n2")
    before = copy_of_disk(cluster.nodes[1].disk)
    paths = list(around(cluster.nodes[1], cluster.named("23")))
    for path in paths:
        cluster.network.cut(*path)
    cluster.delete(key)
    crash_and_heal(cluster, "123")
    cluster.nodes[1].disk = before  # as if no commit had ended, so its header names the slot
    for path in paths:
        cluster.network.heal(*path)
    for node in cluster.nodes:
        node.start()
    cluster.wait(RESUMED_S)
    judge(cluster, may_miss=ANY)


def test_a_replica_that_stops_without_knowing_that_it_is_out_of_sync_serves_nothing_old(
    make: Make,
) -> None:
    cluster, key = stocked(make, "n3", "n2")
    paths = list(around(cluster.nodes[1], cluster.named("23")))
    # As if a snapshot skipped these maps.
    with patch.object(cluster.nodes[1].core.map_steps, "apply"):
        for path in paths:
            cluster.network.cut(*path)
        cluster.delete(key)
        while not cluster.consensus.state.map.is_stopped:
            operators_of(cluster).stop_cluster()
            cluster.wait(0.01)
    for path in paths:
        cluster.network.heal(*path)
    cluster.wait(RESUMED_S)
    for node in cluster.named("12"):
        node.start()
    cluster.wait(RESUMED_S)
    judge(cluster, may_miss=ANY)


def test_a_write_that_only_the_owners_ledger_has_is_not_restored(make: Make) -> None:
    """Its header names the key. Otherwise a replica could restore the older value after it."""
    cluster, key = stocked(make, "n2", "n3")
    cluster.nodes[2].pause()
    assert cluster.begin_to_overwrite("n2", "n3") == key
    cluster.wait(0.15)
    cluster.nodes[1].crash()
    cluster.crash("13")
    cluster.wait(RESUMED_S)
    come_back(cluster, "2")
    judge(cluster, may_miss=(key,))


def test_a_group_delete_reaches_a_replicas_disk_that_is_out(make: Make) -> None:
    cluster = make(voters=1, memory_bytes=MEMORY_BYTES)
    groups = (f"{{{number}}}" for number in range(100))
    group = next(name for name in groups if cluster.holders_of(name) == ("n1", "n2"))
    keys = cluster.store(group, 4, SMALL)
    cluster.store("later", 60, SMALL)  # so that the group is only on the disks
    cluster.wait(1.0)
    cluster.fail_disks("123")
    assert not isinstance(cluster.call(delete_group(cluster.api, group)), TierclusterError)
    cluster.values.update(dict.fromkeys(keys))
    crash_and_heal(cluster, "2")
    cluster.wait(VOTED_OUT_S)
    come_back(cluster, "2")
    judge(cluster, may_miss=ANY)


@pytest.mark.parametrize("crashing", ["2", "123"])
def test_an_older_copy_of_a_disk_restores_nothing(make: Make, crashing: str) -> None:
    cluster, key = stocked(make, "n2", replicas=1)
    older = copy_of_disk(cluster.nodes[1].disk)
    cluster.delete(key)
    if crashing == "123":  # then nobody remembers its commits, but the map names another process
        cluster.crash(crashing)
    cluster.get_well()
    cluster.wait(1.0)
    leave(cluster, crashing, "crash")
    cluster.nodes[1].disk = older
    cluster.checkers.excuses.wiped(cluster.nodes[1])
    come_back(cluster, crashing)
    judge(cluster, may_miss=ANY)


@pytest.mark.parametrize(("copied", "other"), ["23", "32"])
def test_a_copy_from_after_the_last_ping_restores_nothing(
    make: Make, monkeypatch: pytest.MonkeyPatch, copied: str, other: str
) -> None:
    """The message that lets the other holder forget the delete also names its commit."""
    cluster, key = stocked(make, "n2", "n3")
    (node,) = cluster.named(copied)
    older = copy_of_disk(node.disk)
    monkeypatch.setattr(ReplicationSender, "last_durable_commit", 0)  # what the pings say
    cluster.delete(key)
    cluster.wait(1.0)
    leave(cluster, copied, "crash")
    node.disk = older
    cluster.checkers.excuses.wiped(node)
    kill_disk(cluster, other)
    come_back(cluster, copied)
    judge(cluster, may_miss=ANY)


def test_a_replica_hears_at_once_that_a_write_has_settled(make: Make) -> None:
    """Until then, a departure of the owner would cost the value that it has just acknowledged."""
    cluster, key = stocked(make, "n2", "n3")
    replica: Any = cluster.nodes[2].core
    for _ in range(8):
        assert cluster.call(cluster.api.set(key, b"new", None, persist=True)) is True
        cluster.wait(0.03)
        assert not replica.engine.sender.uncommitted
        cluster.wait(0.33)
