"""Puts off loading code until a call needs it.

Starting a job costs more than its hits do, so a process loads only the code that it uses. See
docs/design/structure.md#loading.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class lazy_property[T]:
    """A property that is computed on first use, and then is an ordinary attribute.

    Unlike with `functools.cached_property`, threads that compute it at once all get the same value.
    """

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return self  # type: ignore[return-value]
        value: T = vars(instance).setdefault(self._compute.__name__, self._compute(instance))
        return value
