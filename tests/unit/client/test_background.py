"""With which map the connections of a background thread begin."""

from __future__ import annotations

from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import TierMap


def test_a_thread_follows_its_client_to_a_cluster_that_was_recreated() -> None:
    store = ClusterStore(("127.0.0.1:1",), 1.0)
    client = store.connect()
    client.router = Router(TierMap(cluster="old", version=9))
    store.remember_members()
    client.router = Router(TierMap(cluster="new", version=1))
    with store.connect_in_background() as pool:
        assert pool.router is client.router
