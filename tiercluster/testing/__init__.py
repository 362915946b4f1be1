"""Test your own code against real nodes: pytest fixtures, and a `Cluster` that needs no pytest."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .cluster import Cluster
    from .fixtures import (
        tiercluster_async_client,
        tiercluster_client,
        tiercluster_cluster,
        tiercluster_node,
        tiercluster_url,
    )
    from .processes import ClusterError

__all__ = [
    "Cluster",
    "ClusterError",
    "tiercluster_async_client",
    "tiercluster_client",
    "tiercluster_cluster",
    "tiercluster_node",
    "tiercluster_url",
]

pytest_plugins = ["tiercluster.testing.fixtures"]

# Loaded on first use. Every pytest run in an environment with tiercluster imports this module, and
# reads all that `dir` lists, so there is no `__dir__` either.
_HOMES = dict.fromkeys(__all__, "fixtures") | {"Cluster": "cluster", "ClusterError": "processes"}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
