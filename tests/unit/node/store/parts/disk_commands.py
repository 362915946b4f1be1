"""Commits the failure and the recovery of a node's disk to the tier map."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.harness.memory_cluster import failed
from tests.harness.memory_parts import Nodes
from tiercluster.tiermap import Tier, TierRecovered, TierRecovering, TierRef


def commit(nodes: Nodes, kind: Any, by: str, **fields: Any) -> None:
    version = nodes.cluster.map.version
    nodes.cluster.commit(kind(id=f"test@{version}", by=by, **fields))
    assert nodes.cluster.map.version > version


def disk_of(nodes: Nodes, node: str) -> dict[str, Any]:
    generation = nodes.cluster.member(node).tier(Tier.COLD).generation
    return {"ref": TierRef(node, Tier.COLD), "generation": generation}


def fail(nodes: Nodes, node: str) -> None:
    command = failed(f"{node}/cold", disk_of(nodes, node)["generation"])
    nodes.cluster.commit(replace(command, id=f"test@{nodes.cluster.map.version}"))


def recover(nodes: Nodes, node: str, keep: bool = False) -> None:
    commit(nodes, TierRecovering, node, **disk_of(nodes, node))
    commit(nodes, TierRecovered, node, **disk_of(nodes, node), keep=keep)
