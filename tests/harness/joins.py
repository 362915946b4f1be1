"""The command by which a node joins, with the defaults that most tests need."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tiercluster.tiermap import Command, MapState, NodeJoined, apply


def joined(node: str, **fields: Any) -> NodeJoined:
    """Return the command by which ``node`` first joins cluster "c", with these ``fields``."""
    defaults = {"id": f"j-{node}", "cluster": "c", "address": f"{node}:1"}
    return NodeJoined(by=node, node=node, **defaults | {"incarnation": f"{node}#1"} | fields)


def committed(state: MapState, command: Command) -> MapState:
    """Apply a command. Without replicas, a joining node gets its keys at once."""
    after = apply(state, command)
    new = after.map
    if not isinstance(command, NodeJoined) or new is state.map or new.copies > 1 or new.is_stopped:
        return after
    members = tuple(replace(member, backfilling=False) for member in new.members)
    return replace(after, map=replace(new, members=members, old_ring=(), ring_version=new.version))
