"""Switches that turn all cached functions off, make them recompute or strict, or forbid runs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final

from tiercluster.errors import NotCached

VARIABLE: Final = "TIERCLUSTER_CACHED"
ON: Final = "on"
OFF: Final = "off"
REFRESH: Final = "refresh"
ONLY: Final = "only"  # a call that would run its function raises
STRICT: Final = "strict"  # like `ON`, but a call that has no key, or meets a bug, raises

_mode = ContextVar("tiercluster_cached", default="")


def mode() -> str:
    """Return the current mode of cached functions: `ON`, `OFF`, `REFRESH` or `ONLY`.

    A ``with`` block overrides every value of the environment variable except `ONLY`.

    Raises:
        ValueError: The variable has an unknown value, which may be a misspelled `ONLY`.
    """
    found = os.environ.get(VARIABLE, "").lower() or ON
    if found == ONLY:
        return ONLY
    if found not in (ON, OFF, REFRESH, STRICT):
        raise ValueError(f"{VARIABLE} must be only, on, off, refresh or strict, not {found!r}")
    return _mode.get() or (ON if found == STRICT else found)


def mode_of_block() -> str:
    """Return `OFF` within `cached_off`, `REFRESH` within `cached_refresh`, and else ``""``."""
    return _mode.get()


def allows_runs() -> bool:
    return mode() != ONLY


def check_run(subject: str, why: str) -> None:
    """Raise the `refusal` unless results may be computed. Call this before computing one."""
    if not allows_runs():
        raise refusal(subject, why)


def refusal(subject: str, why: str) -> NotCached:
    """Return the error for a function or key, ``subject``, that has no result under `ONLY`."""
    return NotCached(f"{subject}: {why}. {VARIABLE}={ONLY} forbids computing the result")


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
