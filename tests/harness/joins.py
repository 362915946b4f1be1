"""The command by which a node joins, with the defaults that most tests need."""

from __future__ import annotations

from typing import Any

from tiercluster.tiermap import NodeJoined


def joined(node: str, **fields: Any) -> NodeJoined:
    """The first incarnation of ``node`` joins cluster "c"; ``fields`` override the defaults."""
    defaults = {"id": f"j-{node}", "cluster": "c", "address": f"{node}:1"}
    return NodeJoined(by=node, node=node, **defaults | {"incarnation": f"{node}#1"} | fields)
