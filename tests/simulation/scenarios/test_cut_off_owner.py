"""An owner that is cut off together with a client stops answering that client's reads."""

from __future__ import annotations

from itertools import product

import pytest

from tiercluster.errors import TierclusterError

from .staged_absences import VOTED_OUT_S
from .staged_cluster import SMALL, Make


@pytest.mark.slow
def test_an_owner_without_a_lease_does_not_return_an_overwritten_value(make: Make) -> None:
    cluster = make(clients=2)
    reader, writer = cluster.clients
    (key,) = cluster.store("k", 1, SMALL)
    owner = cluster.holders_of(key)[0]
    majority = [node.name for node in cluster.nodes if node.name != owner]
    for inside, outside in product([owner, reader.name], [*majority, writer.name]):
        cluster.network.cut(inside, outside)
        cluster.network.cut(outside, inside)
    cluster.wait(VOTED_OUT_S)

    assert cluster.call(cluster.api.set(key, b"new", None), writer) is True
    assert isinstance(cluster.call(cluster.api.get(key, None), reader), TierclusterError)
