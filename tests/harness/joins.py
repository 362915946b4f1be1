"""The command by which a node joins, with the defaults that most tests need."""

from __future__ import annotations

from typing import Any

from tiercluster.tiermap import MapState, NodeJoined, Rebalanced, apply


def joined(node: str, **fields: Any) -> NodeJoined:
    """The first incarnation of ``node`` joins cluster "c"; ``fields`` override the defaults."""
    defaults = {"id": f"j-{node}", "cluster": "c", "address": f"{node}:1"}
    return NodeJoined(by=node, node=node, **defaults | {"incarnation": f"{node}#1"} | fields)


def with_join(state: MapState, join: NodeJoined) -> MapState:
    """A node joins. While there are no replicas, it also gets its keys at once."""
    state = apply(state, join)
    if state.map.copies > 1 or not state.map.old_ring:
        return state
    return apply(state, Rebalanced(id=f"placed-{join.id}", by=join.by, known=state.map.version))
