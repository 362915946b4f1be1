"""A distributed cluster cache with replicated tier failover."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from tiercluster import errors

if TYPE_CHECKING:
    from tiercluster.cluster.client.async_client import AsyncClient, AsyncLock, AsyncPipeline
    from tiercluster.cluster.client.client import Client, Lock, Pipeline
    from tiercluster.cluster.client.files import AsyncFile
    from tiercluster.cluster.client.functions import AsyncCachedFunction, CachedFunction
    from tiercluster.cluster.client.local.async_client import async_local
    from tiercluster.cluster.client.local.client import local
    from tiercluster.cluster.client.results import Allowance, Item, Placement, Stats, TierStatus
    from tiercluster.cluster.protocol.serialization import DEFAULT, Serializer
    from tiercluster.tiermap import Event

__version__ = "0.1.0"
"""The version of the package."""

__all__ = [
    "DEFAULT",
    "Allowance",
    "AsyncCachedFunction",
    "AsyncClient",
    "AsyncFile",
    "AsyncLock",
    "AsyncPipeline",
    "CachedFunction",
    "Client",
    "Event",
    "Item",
    "Lock",
    "Pipeline",
    "Placement",
    "Serializer",
    "Stats",
    "TierStatus",
    "__version__",
    "async_local",
    "errors",
    "local",
]

# Loaded on first use: `tiercluster --help` needs neither sockets nor asyncio, and a program without
# AsyncClient needs no asyncio.
_HOMES = {
    "Allowance": "cluster.client.results",
    "AsyncCachedFunction": "cluster.client.functions",
    "AsyncClient": "cluster.client.async_client",
    "AsyncFile": "cluster.client.files",
    "AsyncLock": "cluster.client.async_client",
    "AsyncPipeline": "cluster.client.async_client",
    "CachedFunction": "cluster.client.functions",
    "Client": "cluster.client.client",
    "DEFAULT": "cluster.protocol.serialization",
    "Event": "tiermap",
    "Item": "cluster.client.results",
    "Lock": "cluster.client.client",
    "Pipeline": "cluster.client.client",
    "Placement": "cluster.client.results",
    "Serializer": "cluster.protocol.serialization",
    "Stats": "cluster.client.results",
    "TierStatus": "cluster.client.results",
    "async_local": "cluster.client.local.async_client",
    "local": "cluster.client.local.client",
}


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"tiercluster.{home}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
