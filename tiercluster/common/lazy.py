"""An attribute that is computed on first use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class lazy_property[T]:
    """Like `functools.cached_property`, but without a lock.

    Before Python 3.12, that lock is shared by all instances. So threads with separate objects wait
    for each other's reading of folders, and each first use takes three times as long.
    """

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self._name = compute.__name__
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return self  # type: ignore[return-value]
        value = instance.__dict__[self._name] = self._compute(instance)
        return value
