"""A distributed cache for large Python results, with memory and disk tiers and failover."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from tiercluster import errors

if TYPE_CHECKING:
    from tiercluster.calls.results import Item, Placement, Stats, TierStatus
    from tiercluster.client.archives.exports import Exported, export_archive
    from tiercluster.client.archives.imports import Imported, import_archive
    from tiercluster.client.async_client import AsyncClient
    from tiercluster.client.client import Client
    from tiercluster.client.connect import async_connect, connect
    from tiercluster.client.files import AsyncFile
    from tiercluster.client.functions import AsyncCachedFunction, CachedFunction
    from tiercluster.client.local import async_local, local
    from tiercluster.memoize.catalog.reports import CachedResult, Explanation, FunctionStats
    from tiercluster.memoize.reach.declarations import constant
    from tiercluster.memoize.switches import cached_off, cached_refresh
    from tiercluster.tiermap import Event
    from tiercluster.values.serialization import DEFAULT, Serializer
    from tiercluster.values.shapes import register_type

__version__ = "0.1.0"
"""The version of the package."""

__all__ = [
    "DEFAULT",
    "AsyncCachedFunction",
    "AsyncClient",
    "AsyncFile",
    "CachedFunction",
    "CachedResult",
    "Client",
    "Event",
    "Explanation",
    "Exported",
    "FunctionStats",
    "Imported",
    "Item",
    "Placement",
    "Serializer",
    "Stats",
    "TierStatus",
    "__version__",
    "async_connect",
    "async_local",
    "cached_off",
    "cached_refresh",
    "connect",
    "constant",
    "errors",
    "export_archive",
    "import_archive",
    "local",
    "register_type",
]

# Loaded on first use: `tiercluster --help` needs neither sockets nor asyncio, and a program without
# AsyncClient needs no asyncio.
_HOMES = {
    "AsyncCachedFunction": "client.functions",
    "AsyncClient": "client.async_client",
    "AsyncFile": "client.files",
    "CachedFunction": "client.functions",
    "CachedResult": "memoize.catalog.reports",
    "Client": "client.client",
    "DEFAULT": "values.serialization",
    "Event": "tiermap",
    "Explanation": "memoize.catalog.reports",
    "Exported": "client.archives.exports",
    "FunctionStats": "memoize.catalog.reports",
    "Imported": "client.archives.imports",
    "Item": "calls.results",
    "Placement": "calls.results",
    "Serializer": "values.serialization",
    "Stats": "calls.results",
    "TierStatus": "calls.results",
    "async_connect": "client.connect",
    "async_local": "client.local",
    "cached_off": "memoize.switches",
    "cached_refresh": "memoize.switches",
    "connect": "client.connect",
    "constant": "memoize.reach.declarations",
    "export_archive": "client.archives.exports",
    "import_archive": "client.archives.imports",
    "local": "client.local",
    "register_type": "values.shapes",
}


def _load(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"tiercluster.{home}"), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # or a type checker would accept every misspelled name
    __getattr__ = _load


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
