"""Permissions: every kind of request, by every role."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import KINDS, Kind, Role

EVERYBODY = {
    Kind.GET,
    Kind.STORE,
    Kind.DELETE,
    Kind.INCR,
    Kind.TOUCH,
    Kind.PEEK,
    Kind.FIND_PARTS,
    Kind.MOVE_PART,
    Kind.SCAN,
    Kind.DELETE_PREFIX,
    Kind.HELLO,
    Kind.SUBSCRIBE,
    Kind.STATUS,
    Kind.EVENTS,
    Kind.USAGE,
    Kind.RECLAIM,
}
ADMINS = {Kind.PROPOSE, Kind.PROBE, Kind.FAULT, Kind.TOP_KEYS}
NODES = {
    Kind.INSPECT,
    Kind.RETIRE,
    Kind.DROP_VALUES,
    Kind.NOTE_READS,
    Kind.ROWS_EVICTED,
    Kind.OFFER_ROWS,
    Kind.WANT_ROWS,
    Kind.HAS_FETCHED,
    Kind.PEER_PING,
    Kind.PEER_SLOWNESS,
    Kind.REPLICA_GET,
    Kind.REPLICA_KEYS,
    Kind.REPLICA_VERSIONS,
    Kind.REPLICATE,
    Kind.BACKFILL,
    Kind.PEER_CLUSTER,
}


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_is_for_everybody_for_admins_or_for_nodes(kind: Kind) -> None:
    """A new kind must be put into one of the three."""
    assert [kind in kinds for kinds in (EVERYBODY, ADMINS, NODES)].count(True) == 1
    least = KINDS[kind].role
    assert least <= Role.NODE
    assert (least <= Role.ADMIN) == (kind not in NODES)
    assert (least <= Role.CLIENT) == (kind in EVERYBODY)
