"""A node's status crosses the wire unchanged, and nothing of a wrong type gets in."""

from __future__ import annotations

import math

import cbor2
import pytest

from tiercluster.cluster.protocol.messages import Report
from tiercluster.cluster.protocol.node_status import (
    NodeStatus,
    TierReport,
    decode_status,
    encode_status,
)
from tiercluster.errors import ProtocolError


def test_a_status_comes_back_as_it_was() -> None:
    tiers = (TierReport("hot"), TierReport("cold", 5, breaker="open", waiting_share=0.5))
    status = NodeStatus("n1", leader="n2", other_voters="n3", tiers=tiers, counters={"misses": 2})
    assert decode_status(encode_status(status)) == status


def test_missing_fields_of_a_status_never_claim_that_something_works() -> None:
    status = decode_status(Report(cbor2.dumps({"unknown": 1})))
    assert not any((status.quorum, status.hears_quorum, status.voting, status.serving))


@pytest.mark.parametrize(
    "plain",
    [
        [],
        {"quorum": 1},
        {"version": "7"},
        {"leader": 3},
        {"id": None},
        {"tiers": "hot"},
        {"counters": {"misses": 1.5}},
        {"tiers": [7]},
        {"tiers": [{"bytes": b"7"}]},
        {"tiers": [{"waiting_share": math.nan}]},
    ],
    ids=str,
)
def test_a_field_of_a_wrong_type_is_refused(plain: object) -> None:
    with pytest.raises(ProtocolError):
        decode_status(Report(cbor2.dumps(plain)))
