"""Makes error messages name public classes, instead of their internal base classes."""

from __future__ import annotations

import inspect
from collections.abc import Callable


def shown_as[C: type](public_name: str) -> Callable[[C], C]:
    """Return a class decorator that makes error messages show the class name ``public_name``.

    Python names a method by the class that defines it, as in "BaseClient.__init__() got an
    unexpected keyword argument". Users do not know the internal base classes.
    """

    def rename_methods(base: C) -> C:
        for name, member in vars(base).items():
            function = getattr(member, "__func__", member)  # Unwrap class and static methods.
            is_public = name == "__init__" or not name.startswith("_")
            if is_public and inspect.isfunction(function):
                function.__qualname__ = f"{public_name}.{name}"
        return base

    return rename_methods
