"""Every kind of request, against no right, read and write."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol import messages as wire
from tiercluster.cluster.protocol.messages import KINDS, Kind, Role, Status
from tiercluster.node.access.check import AccessCheck, Credential
from tiercluster.node.access.rights import Right, Rights
from tiercluster.operations.parts import Part, value_id

NONE, READ, WRITE = Right
OWN, KEY = b"\2cik", b"\4teamk"
KEYS = OWN, KEY, OWN
OWN_PART, PART = (Part(value_id(key, bytes(16)), 0, 0, 1, key).pack() for key in (OWN, KEY))

# The least right to the namespace "team". An empty row: no application may send it.
REQUESTS: dict[str, dict[wire.Fields, Right]] = {
    "GET": {wire.Get(KEYS): READ},
    "PEEK": {wire.Peek(KEYS): READ},
    "STORE": {wire.Store(mode, KEYS, (0,) * 3, bytes(3), (None,)): WRITE for mode in wire.Mode},
    "DELETE": {wire.Delete(KEYS): WRITE},
    "INCR": {wire.Incr(KEY, 0, None, None): WRITE},
    "TOUCH": {wire.Touch(KEYS, None): WRITE},
    "SCAN": {wire.Scan(KEY, 0, 1): READ},
    "DELETE_PREFIX": {wire.DeletePrefix(KEY, 0): WRITE, wire.DeletePrefix(KEY, 1): WRITE},
    "FIND_PARTS": {wire.FindParts((OWN_PART, PART)): READ, wire.FindParts((PART,), 0, (9,)): WRITE},
    "MOVE_PART": {wire.MovePart(PART, 0, 1, 0): READ, wire.MovePart(PART, 0, 1, 0, True): WRITE},
    "RECLAIM": {wire.Reclaim(0): NONE},
    "HELLO": {wire.Hello(): NONE},
    "SUBSCRIBE": {wire.Subscribe(0): NONE},
    "STATUS": {wire.StatusQuery(): NONE},
    "EVENTS": {wire.EventsQuery(0): NONE},
    "USAGE": {wire.UsageQuery(): NONE},
}
for _name in (
    *("PROPOSE", "FAULT", "PROBE", "TOP_KEYS", "INSPECT", "RETIRE", "DROP_VALUES"),
    *("NOTE_READS", "ROWS_EVICTED", "OFFER_ROWS", "WANT_ROWS", "HAS_FETCHED"),
    *("PEER_PING", "PEER_SLOWNESS", "PEER_CLUSTER", "REPLICATE"),
    *("REPLICA_GET", "REPLICA_KEYS", "REPLICA_VERSIONS", "BACKFILL"),
):
    REQUESTS[_name] = {}


def rights_to(name: str, right: Right, *own: str) -> Rights:
    return Rights((name,) * (right is READ), own + (name,) * (right is WRITE))


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_request_passes_only_with_the_right_in_its_row(kind: Kind) -> None:
    for right in Right:
        sender = Credential("ci", Role.CLIENT, rights_to("te*", right, "ci"))
        assert kind in sender.checked
        for fields, needed in REQUESTS[kind.name].items():
            refusal = AccessCheck().refusal(sender, kind, fields)
            assert (refusal and refusal[0]) == (Status.DENIED if right < needed else None)
        if not REQUESTS[kind.name]:
            assert AccessCheck().refusal(sender, kind, wire.Fields())[0] is Status.FORBIDDEN
