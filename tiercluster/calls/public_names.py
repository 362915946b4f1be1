"""The names under which users meet the methods of internal base classes."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TypeVar

C = TypeVar("C", bound=type)


def shown_as(public: str) -> Callable[[C], C]:
    """Return a class decorator that makes error messages show the class name ``public``.

    Python names a method by the class that defines it, as in "BaseClient.__init__() got an
    unexpected keyword argument". Users do not know the internal base classes.
    """

    def rename(base: C) -> C:
        for name, member in vars(base).items():
            function = getattr(member, "__func__", member)
            if inspect.isfunction(function) and (name == "__init__" or not name.startswith("_")):
                function.__qualname__ = f"{public}.{name}"
        return base

    return rename
