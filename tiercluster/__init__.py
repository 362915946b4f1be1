"""A distributed cluster cache with replicated tier failover."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from tiercluster import errors

if TYPE_CHECKING:
    from tiercluster.cluster.client.async_client import AsyncClient
    from tiercluster.cluster.client.client import Client
    from tiercluster.cluster.client.local.async_client import async_local
    from tiercluster.cluster.client.local.client import local
    from tiercluster.cluster.client.results import Allowance, Item, Placement, Stats, TierStatus
    from tiercluster.cluster.protocol.serialization import DEFAULT

__version__ = "0.1.0"
__all__ = [
    "DEFAULT",
    "Allowance",
    "AsyncClient",
    "Client",
    "Item",
    "Placement",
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
    "Allowance": "client.results",
    "AsyncClient": "client.async_client",
    "Client": "client.client",
    "DEFAULT": "protocol.serialization",
    "Item": "client.results",
    "Placement": "client.results",
    "Stats": "client.results",
    "TierStatus": "client.results",
    "async_local": "client.local.async_client",
    "local": "client.local.client",
}


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"tiercluster.cluster.{home}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
