"""When a change of replicas may be proposed."""

from __future__ import annotations

import pytest

from tiercluster.node.common.proposals import Proposal
from tiercluster.node.control.replica_health import ReplicaDamper
from tiercluster.node.peers.membership.timeout_multiplier import MAX_SMALL_CLUSTER_PEERS
from tiercluster.tiermap import Barrier, Member, TierMap

WANTED = [Proposal("copies:n2", True, Barrier(id="", by="n1"))]


def map_of(others: int, version: int = 1) -> TierMap:
    return TierMap(
        version=version, members=tuple(Member(f"n{i}", "a:1") for i in range(others + 1))
    )


@pytest.mark.parametrize(
    ("others", "timeout_multiplier", "maps_until_s", "due_s"),
    [
        (MAX_SMALL_CLUSTER_PEERS, 8, 99, 0),
        (MAX_SMALL_CLUSTER_PEERS + 1, 1, 0, 0.5),
        (MAX_SMALL_CLUSTER_PEERS + 1, 1, 2, 2.5),
        (MAX_SMALL_CLUSTER_PEERS + 1, 4, 2, 4),
        (MAX_SMALL_CLUSTER_PEERS + 1, 1, 99, 4),
        (MAX_SMALL_CLUSTER_PEERS + 1, 8, 99, 32),
    ],
)
def test_among_many_it_waits_for_the_map_to_rest_but_not_for_ever(
    others: int, timeout_multiplier: float, maps_until_s: int, due_s: float
) -> None:
    damper = ReplicaDamper()
    maps = ((step / 4, map_of(others, min(step, 4 * maps_until_s))) for step in range(400))
    assert (
        next(now for now, new in maps if damper.select_due(WANTED, new, timeout_multiplier, now))
        == due_s
    )


def test_a_replica_that_caught_up_in_between_is_given_the_whole_time_again() -> None:
    damper, many = ReplicaDamper(), map_of(MAX_SMALL_CLUSTER_PEERS + 1)
    assert not damper.select_due(WANTED, many, 1, 0.0)
    assert not damper.select_due([], many, 1, 0.25)
    assert not damper.select_due(WANTED, many, 1, 60.0)
