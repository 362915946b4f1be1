"""With which map the connections of a background thread begin."""

from __future__ import annotations

from tiercluster.client.cluster import ClusterBackend
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.session import Pool
from tiercluster.tiermap import TierMap


def test_a_thread_follows_its_client_to_a_cluster_that_was_recreated() -> None:
    seeds = ("127.0.0.1:1",)
    client = Pool(seeds, None, Router(TierMap(cluster="old", version=9)))
    backend = ClusterBackend(seeds, None, "", 1.0, None)
    backend.follow(client)
    backend.learn()
    client.router = Router(TierMap(cluster="new", version=1))
    with backend.connection() as pool:
        assert pool.router is client.router
