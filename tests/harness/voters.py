"""What the nodes do when a change of the voters is asked for, for tests without nodes."""

from __future__ import annotations

from collections.abc import Collection

from tiercluster.tiermap import MapState, NodeState, VoterReady, apply


def with_voters_ready(state: MapState, but: Collection[str] = ()) -> MapState:
    """Report each future voter that is UP as ready, until the voters have changed."""
    since = state.map.voter_change.since
    for m in state.map.next_voters:
        if state.map.voter_change.since and m.state is NodeState.UP and m.id not in but:
            name = f"ready {m.id} {since}"
            ready = VoterReady(id=name, by=m.id, node=m.id, incarnation=m.incarnation, since=since)
            state = apply(state, ready)
    return state
