"""The committed maps of a cluster of three voters, and of a single node."""

from __future__ import annotations

from dataclasses import replace

from tests.harness.joins import committed
from tiercluster.tiermap import MapState, Voters

from .coordinator_world import join

PEERS = (("n2", "n2:2"), ("n3", "n3:2"))


def cluster_of(*nodes: str, voters: Voters = (("n1", "n1:2"), *PEERS)) -> MapState:
    state = MapState()
    for node in nodes:
        state = committed(state, replace(join(node), voters=voters))
    return state


THREE = cluster_of("n1", "n2", "n3")
ALONE = cluster_of("n1", voters=(("n1", "n1:2"),))
