"""A loss whose values nobody can count is reported, too: staged in whole clusters."""

from __future__ import annotations

from unittest.mock import ANY, patch

import pytest

from tests.simulation.checkers.intact_disks import IntactDisks, Reason
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.tiermap import Loss

from .staged_absences import (
    DRAIN_TRIES,
    RESUMED_S,
    VOTED_OUT_S,
    come_back,
    leave,
    operators_of,
    reported,
)
from .staged_cluster import Cluster, Make, restart_without_disks

pytestmark = pytest.mark.slow


def remove(cluster: Cluster, numbers: str) -> None:
    operators = operators_of(cluster)
    for node in cluster.named(numbers) * DRAIN_TRIES:
        operators.remove(node.name, force=True)
    cluster.wait(RESUMED_S)
    assert len(cluster.consensus.state.map.present) == len(cluster.nodes) - len(numbers)


def expect(cluster: Cluster, *, is_lost: bool) -> None:
    assert (Loss.UNACCOUNTED in reported(cluster)) == is_lost
    assert any(key.startswith("small") for key in cluster.wrong()) == is_lost


@pytest.mark.parametrize(("replicas", "gone"), [(1, "2"), (2, "2"), (2, "23")])
def test_slots_are_reported_once_all_their_holders_are_removed(
    make: Make, replicas: int, gone: str
) -> None:
    cluster = make(4, voters=1, replicas=replicas)
    cluster.fill()
    leave(cluster, gone, "crash")
    assert not reported(cluster)
    remove(cluster, gone)
    expect(cluster, is_lost=len(gone) == replicas)


def test_a_replica_that_crashed_with_its_owner_brings_all_back(make: Make) -> None:
    cluster = make(voters=1)
    cluster.fill()
    leave(cluster, "23", "crash")
    come_back(cluster, "2")
    expect(cluster, is_lost=False)
    remove(cluster, "3")
    assert not cluster.wrong()


@pytest.mark.parametrize("away_s", [0.1, VOTED_OUT_S])
@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_member_without_replicas_says_whether_it_has_kept_its_values(
    make: Make, away_s: float, is_wiped: bool
) -> None:
    cluster = make(2, voters=1, replicas=1)
    cluster.fill()
    node = cluster.nodes[1]
    node.crash()
    if is_wiped:
        node.disk.wipe()
        cluster.checkers.excuses.wiped(node)
    cluster.wait(away_s)
    node.start()
    cluster.get_well()
    expect(cluster, is_lost=is_wiped)
    assert not any(member.keeps_last_copies for member in cluster.consensus.state.map.members)


def test_a_loss_is_reported_although_the_node_that_noticed_it_restarts(make: Make) -> None:
    cluster = make(2, voters=1, replicas=1)
    cluster.fill()
    leave(cluster, "2", "crash")
    cluster.crash("1")
    cluster.wait(RESUMED_S)
    remove(cluster, "2")
    expect(cluster, is_lost=True)


@pytest.mark.parametrize(("nodes", "replicas", "late"), [(1, 1, "1"), (3, 1, "2"), (3, 2, "2")])
def test_a_disk_that_opens_too_late_is_reported_unless_it_has_replicas(
    make: Make, nodes: int, replicas: int, late: str
) -> None:
    cluster = make(nodes, replicas=replicas)
    cluster.fill()
    restart_without_disks(cluster, "crash", late)
    cluster.wait(3 * RESUMED_S)
    for node in cluster.named(late):
        node.disk.is_mounted = True
    cluster.get_well()
    expect(cluster, is_lost=replicas == 1)


def test_a_handover_that_a_stop_has_cut_short_hides_no_loss(make: Make) -> None:
    cluster = make(2, voters=1)
    cluster.fill()
    with patch.object(Backfill, "tick"):
        for node in cluster.named("21"):
            node.stop()
            cluster.wait(0.1)
        cluster.wait(4.0)
    cluster.nodes[0].start()
    cluster.wait(RESUMED_S)
    remove(cluster, "2")
    expect(cluster, is_lost=True)


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("how", ["crash", "stop"])
def test_a_restart_of_all_is_no_loss(make: Make, how: str, replicas: int) -> None:
    cluster = make(replicas=replicas)
    cluster.fill()
    restart_without_disks(cluster, how, "")
    cluster.get_well()
    expect(cluster, is_lost=False)


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_join_and_a_drain_are_no_loss(make: Make, replicas: int) -> None:
    cluster = make(4, voters=1, replicas=replicas, late=1, absence="staged")
    cluster.fill()
    cluster.nodes[3].start()
    cluster.get_well()
    operators_of(cluster).drain("n2")
    cluster.wait(RESUMED_S)
    remove(cluster, "2")
    expect(cluster, is_lost=False)


def test_a_forced_drain_of_the_last_serving_member_is_reported(make: Make) -> None:
    """Nobody keeps the log for the absent member. That alone excuses the copies on its disk."""
    cluster = make(2, voters=1, replicas=1)
    cluster.fill()
    leave(cluster, "2", "crash")
    operators = operators_of(cluster)
    with patch.object(IntactDisks, "_explain") as explain:
        for _ in range(DRAIN_TRIES):
            operators.drain("n1", force=True)
        cluster.wait(RESUMED_S)
    explain.assert_any_call(ANY, "n2", f"is excused: {Reason.NOBODY_SERVES.value}")
    come_back(cluster, "2")
    expect(cluster, is_lost=True)


@pytest.mark.parametrize(("crashed", "is_lost"), [("1", False), ("12", True)])
def test_a_loss_is_reported_although_the_new_holders_forget_that_they_lack_values(
    make: Make, crashed: str, is_lost: bool
) -> None:
    """If n2 keeps running, it still has the change logs, and nothing is lost."""
    cluster = make(4, voters=3)
    cluster.fill()
    leave(cluster, "34", "crash")
    cluster.crash(crashed)
    cluster.wait(RESUMED_S)
    come_back(cluster, "43")
    expect(cluster, is_lost=is_lost)
