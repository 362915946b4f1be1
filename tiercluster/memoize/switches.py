"""Switches that turn all cached functions off, make them recompute, or make them strict."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final

VARIABLE: Final = "TIERCLUSTER_CACHED"
ON: Final = "on"
OFF: Final = "off"
REFRESH: Final = "refresh"
STRICT: Final = "strict"  # like `ON`, but a call that has no key, or meets a bug, raises

_mode = ContextVar("tiercluster_cached", default="")


def mode() -> str:
    """Return the current mode of cached functions: `ON`, `OFF` or `REFRESH`.

    Raises:
        ValueError: The environment variable has an unknown value.
    """
    found = _mode.get() or os.environ.get(VARIABLE, "").lower() or ON
    if found not in (ON, OFF, REFRESH, STRICT):
        raise ValueError(f"{VARIABLE} must be on, off, refresh or strict, not {found!r}")
    return ON if found == STRICT else found


def is_strict() -> bool:
    return os.environ.get(VARIABLE, "").lower() == STRICT


def cached_off() -> AbstractContextManager[None]:
    """Return a context manager in which cached functions run without the cache.

    It applies to the current thread or task. ``TIERCLUSTER_CACHED=off`` does the same for a whole
    process and its children. Invalidations still take effect.
    """
    return _switched(OFF)


def cached_refresh() -> AbstractContextManager[None]:
    """Return a context manager in which cached functions always run, and replace their results.

    It applies to the current thread or task. ``TIERCLUSTER_CACHED=refresh`` does the same for a
    whole process and its children.
    """
    return _switched(REFRESH)


@contextmanager
def _switched(to: str) -> Iterator[None]:
    token = _mode.set(to)
    try:
        yield
    finally:
        _mode.reset(token)
