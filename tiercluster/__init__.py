"""Cache the results of slow functions, on your machine or in a cluster that your team shares.

    >>> import tiercluster
    >>> cache = tiercluster.connect()
    >>> @cache.cached
    ... def total_sales(year):
    ...     print("computing")
    ...     return year * 100
    >>> total_sales(2025)
    computing
    202500
    >>> total_sales(2025)  # from the cache, even after a restart
    202500

The function runs again when its arguments or its code change, or the helpers, globals and files
that it uses. To find out whether a call would run, and why, use ``explain``:

    >>> total_sales.explain(2026).changed
    ('argument year',)

The same client also stores values under keys that you choose:

    >>> cache.set("user:1", {"name": "Ada"}, ttl="1h")
    True
    >>> cache.get("user:1")
    {'name': 'Ada'}

Open a cache:
    connect, async_connect      The cluster in TIERCLUSTER_CLUSTER, or else the local cache
    local, async_local          A cache in a directory on this machine
    Client, AsyncClient         A cluster at the addresses that you give

Cache functions:
    Client.cached               The decorator, with all its options
    Client.batched              The decorator for functions that process a list of items
    CachedFunction              What a decorated function can do: explain, invalidate, clear
    AsyncCachedFunction         The same for an ``async def``
    constant                    Hash a large value once, instead of at every call
    cached_off, cached_refresh  Bypass the cache, or recompute, inside a ``with`` block

Store and move values:
    register_type, Serializer   Store instances of your own classes
    export_archive              Write cached values to a file
    import_archive              Load that file into another cache

The exceptions are in ``tiercluster.errors``, and the pytest fixtures in ``tiercluster.testing``.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from tiercluster import errors

if TYPE_CHECKING:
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
    from tiercluster.procedures.results import Item, Placement, Stats, TierStatus
    from tiercluster.tiermap import Event
    from tiercluster.values.serialization import DEFAULT
    from tiercluster.values.serializers import Serializer
    from tiercluster.values.shape_registry import register_type

__version__ = "0.4.0"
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
    "Item": "procedures.results",
    "Placement": "procedures.results",
    "Serializer": "values.serializers",
    "Stats": "procedures.results",
    "TierStatus": "procedures.results",
    "async_connect": "client.connect",
    "async_local": "client.local",
    "cached_off": "memoize.switches",
    "cached_refresh": "memoize.switches",
    "connect": "client.connect",
    "constant": "memoize.reach.declarations",
    "export_archive": "client.archives.exports",
    "import_archive": "client.archives.imports",
    "local": "client.local",
    "register_type": "values.shape_registry",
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
