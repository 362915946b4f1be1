"""With which map the connections of a background thread begin."""

from __future__ import annotations

from tiercluster.client.background import Background
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.session import Pool
from tiercluster.tiermap import TierMap


def test_a_thread_follows_its_client_to_a_cluster_that_was_recreated() -> None:
    seeds = ("127.0.0.1:1",)
    client = Pool(seeds, None, Router(TierMap(cluster="old", version=9)))
    background = Background(seeds, client)
    client.router = Router(TierMap(cluster="new", version=1))
    with background.pool() as pool:
        assert pool.router is client.router
