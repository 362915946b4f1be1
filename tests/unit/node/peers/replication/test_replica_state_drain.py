"""A drain is several decisions within milliseconds: none of them costs a copy."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.tiermap import TIERS, AdminState, Member, TierMap, TierRecord

_IN, _GOING, _OUT = AdminState.IN, AdminState.DRAINING, AdminState.OUT
_STEPS = (  # version, ring version, and of each tier of n1: admin, since
    (4, 3, ((_IN, 0), (_IN, 0), (_IN, 0))),
    (5, 3, ((_GOING, 5), (_GOING, 5), (_GOING, 5))),
    (6, 3, ((_GOING, 5), (_OUT, 6), (_GOING, 5))),
    (7, 3, ((_OUT, 7), (_OUT, 6), (_GOING, 5))),
    (8, 8, ((_OUT, 7), (_OUT, 6), (_OUT, 8))),
)


def _map(version: int, ring: int, states: tuple[tuple[AdminState, int], ...]) -> TierMap:
    records = tuple(TierRecord(tier) for tier in TIERS)
    drained = tuple(
        replace(record, admin=admin, since_version=since)
        for record, (admin, since) in zip(records, states, strict=True)
    )
    members = tuple(
        Member(node, f"h:{at}", incarnation=f"{node}#1", tiers=drained if at == 0 else records)
        for at, node in enumerate(("n1", "n2", "n3"))
    )
    return TierMap("c", version, ring, members, f"d{version}", replicas=2)


@pytest.mark.parametrize("node", ["n2", "n3"])
def test_the_replica_of_a_drained_node_owns_its_keys_then(node: str) -> None:
    maps = [_map(*step) for step in _STEPS]
    replica_state = ReplicaState(node, node)
    replica_state.use_map(maps[0])
    before, min_epochs = replica_state.holders_by_slot, list(replica_state.min_epochs)
    for later in maps[1:]:
        replica_state.use_map(later)
    for slot, kept_by in enumerate(before):
        if kept_by[0] == "n1" and node in kept_by and replica_state.owner_of(slot) == node:
            assert replica_state.min_epochs[slot] == min_epochs[slot]
