"""Chooses the class that implements a decorated function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.caveats import Caveat

# These two note the state of the process, and must do so before the program goes on to change it.
from tiercluster.memoize.inputs import seeds, targets  # noqa: F401
from tiercluster.memoize.keys.arguments import is_generator
from tiercluster.procedures.api import Api

from .cached_calls import CachedCalls, Caching, UncachedCalls


def calls_of(
    api: Api, function: Callable[..., Any], caching: Caching, hits: Hits
) -> CachedCalls | UncachedCalls:
    """Return the object that implements a function decorated with `cached` or `batched`.

    A generator function gets a warning, and is never cached.
    """
    if caching.batching:
        from .batches import BatchedCalls  # noqa: PLC0415

        calls: CachedCalls = BatchedCalls(api, function, caching, hits)
    else:
        calls = CachedCalls(api, function, caching, hits)

    if is_generator(function):
        return _refuse_to_cache_generator(function, calls)
    return calls


def _refuse_to_cache_generator(function: Callable[..., Any], calls: CachedCalls) -> UncachedCalls:
    """Warn that a generator function cannot be cached, and return a replacement for ``calls``."""
    calls.caveats.add(
        Caveat("is a generator, and cannot be cached", remedy="Return a list instead")
    )
    calls.caveats.log()
    uncached = UncachedCalls(function, "it is a generator")

    # A cached function that calls the generator still needs the generator's ``depends_on``.
    uncached.tracking = calls.tracking
    return uncached
