"""Loads the Lua interpreter, which is optional: it comes with the extra `tiercluster[lua]`."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from typing import Any, TypeAlias

_Lupa: TypeAlias = Any  # the library has no types


@cache
def load_lua() -> _Lupa | None:
    """Import and return ``lupa.lua51``; None if it is not installed.

    The first call reads from disk, so a node makes it before the shard's thread starts. A failure
    is cached as well; otherwise each refused script would search the disk again.
    """
    try:
        return import_module("lupa.lua51")
    except ImportError:
        return None


def lua() -> _Lupa:
    """Return the Lua module. The caller must have checked that Lua is installed."""
    module = load_lua()
    assert module is not None
    return module
