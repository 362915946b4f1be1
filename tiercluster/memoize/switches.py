"""Settings for all cached functions at once: turn caching off, recompute, or forbid computing."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final

from tiercluster.common.setting_text import read_variable
from tiercluster.errors import NotCached

VARIABLE: Final = "TIERCLUSTER_CACHED"
ON: Final = "on"
OFF: Final = "off"
REFRESH: Final = "refresh"
ONLY: Final = "only"  # a call that would run its function raises
STRICT: Final = "strict"  # like `ON`, but a call that has no key, or meets a bug, raises
GUARD: Final = "guard"  # like `ON`, but the warning of a costly recomputation is an error

_block_mode: ContextVar[str | None] = ContextVar("tiercluster_cached", default=None)


def mode() -> str:
    """Return the current mode of cached functions: `ON`, `OFF`, `REFRESH` or `ONLY`.

    A ``with`` block overrides every value of the environment variable except `ONLY`.

    Raises:
        ValueError: The variable has an unknown value, which may be a misspelled `ONLY`.
    """
    setting = read_variable(os.environ, VARIABLE).lower() or ON
    if setting == ONLY:
        return ONLY
    if setting not in (ON, OFF, REFRESH, STRICT, GUARD):
        raise ValueError(
            f"{VARIABLE} must be 'only', 'on', 'off', 'refresh', 'strict' or 'guard', "
            f"not {setting!r}"
        )

    if setting in (STRICT, GUARD):  # these cache like `ON`, and only change which errors are raised
        setting = ON
    return _block_mode.get() or setting


def mode_of_block() -> str | None:
    """Return `OFF` within `cached_off`, `REFRESH` within `cached_refresh`, and else None."""
    return _block_mode.get()


def allows_runs() -> bool:
    """Return whether a missing result may be computed."""
    return mode() != ONLY


def check_run_allowed(subject: str, why: str) -> None:
    """Raise `NotCached` unless results may be computed. Call this before computing one."""
    if not allows_runs():
        raise not_cached_error(subject, why)


def not_cached_error(subject: str, why: str) -> NotCached:
    """Return the error for a function or key, ``subject``, that has no result under `ONLY`."""
    return NotCached(f"{subject}: {why}. {VARIABLE}={ONLY} forbids computing the result")


def is_strict() -> bool:
    return read_variable(os.environ, VARIABLE).lower() == STRICT


def is_guarded() -> bool:
    return read_variable(os.environ, VARIABLE).lower() == GUARD


def cached_off() -> AbstractContextManager[None]:
    """Return a context manager in which cached functions run without the cache.

    It applies to the current thread or task. ``TIERCLUSTER_CACHED=off`` does the same for a whole
    process and its children. Invalidations still take effect.

    Examples:
        >>> @cache.cached
        ... def square(number):
        ...     print("computing")
        ...     return number**2
        >>> square(3)
        computing
        9
        >>> with tiercluster.cached_off():
        ...     square(3)
        computing
        9
    """
    return _using_mode(OFF)


def cached_refresh() -> AbstractContextManager[None]:
    """Return a context manager in which cached functions always run, and replace their results.

    It applies to the current thread or task. ``TIERCLUSTER_CACHED=refresh`` does the same for a
    whole process and its children.

    Examples:
        >>> @cache.cached
        ... def square(number):
        ...     print("computing")
        ...     return number**2
        >>> square(3)
        computing
        9
        >>> with tiercluster.cached_refresh():
        ...     square(3)
        computing
        9
    """
    return _using_mode(REFRESH)


@contextmanager
def _using_mode(new_mode: str) -> Iterator[None]:
    token = _block_mode.set(new_mode)
    try:
        yield
    finally:
        _block_mode.reset(token)
