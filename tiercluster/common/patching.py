"""Wraps a function of another module for a while, beside others who patch the same name.

A wrapper goes around whatever stands under the name, and is taken off only while it is outermost.
If another patch has covered it meanwhile, it stays inside that patch. So a wrapper must work at any
time, and also within a second wrapper of its kind.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from types import FunctionType
from typing import Any
from weakref import finalize

# What each living wrapper stands for, by the wrapper's id. An attribute could not mark our
# wrappers, because `functools.wraps` and proxies would show it on the wrappers of others, too.
_originals: dict[int, Any] = {}


def unpatched(value: Any) -> Any:
    """Return the function that the wrapper of a `Patch` stands for, or any other value as it is."""
    return _originals.get(id(value), value)


def all_unpatched(values: list[Any]) -> list[Any]:
    """Apply `unpatched` to each value, in a loop that runs in C."""
    return list(map(_originals.get, map(id, values), values))


class Target:
    """A function of a module or class, with the value that it had when the target was created."""

    def __init__(self, owner: Any, name: str) -> None:
        # gevent puts a subclass in place of `Thread`, which only inherits the function.
        # So patch the class that defines it.
        owner_and_bases = getattr(owner, "__mro__", [owner])
        self.owner = next(base for base in owner_and_bases if name in vars(base))
        self.name = name
        self.initial_value = vars(self.owner)[name]


class Patch:
    """One name to wrap. Applying or removing it twice is the same as once.

    Args:
        target: The function to wrap.
        wrap: Takes a function, and returns a new wrapper of it.
    """

    def __init__(self, target: Target, wrap: Callable[[Any], Any]) -> None:
        self._owner = target.owner
        self._name = target.name
        self._wrap = wrap
        self._namespace = vars(target.owner)
        self._initial_value = target.initial_value
        self._wrapper = self._wrapper_of(target.initial_value)

    def __str__(self) -> str:
        return f"{self._owner.__name__}.{self._name}"

    def apply(self) -> None:
        current = self._namespace[self._name]
        if current is not self._wrapper.__wrapped__:
            if current is self._wrapper:
                return
            self._wrapper = self._wrapper_of(unpatched(current))
        setattr(self._owner, self._name, self._wrapper)

    def remove(self) -> None:
        if (original := _originals.get(id(self._namespace[self._name]))) is not None:
            setattr(self._owner, self._name, original)

    def is_undone(self) -> bool:
        """Return whether the bare function is back, as at the end of an older `mock.patch`."""
        return self._namespace[self._name] is self._initial_value

    def _wrapper_of(self, original: Any) -> Any:
        """Create a wrapper around ``original``, and record what it wraps while it exists."""
        # A callable in a class that is not a plain function may not bind ``self`` like a method.
        needs_binding = isinstance(self._owner, type) and type(original) is not FunctionType
        wrapper = self._wrap(_as_method(original) if needs_binding else original)
        update_wrapper(wrapper, original, updated=())

        # `torch.compile` follows each call, and fails on code that looks at frames or threads.
        # This makes it follow the original instead.
        wrapper._torchdynamo_inline = original

        finalize(wrapper, _originals.pop, id(wrapper), None).atexit = False
        _originals[id(wrapper)] = original
        return wrapper


def _as_method(member: Any) -> Callable[..., Any]:
    """Return a function that calls a mock or a proxy in a class as Python would, given ``self``."""

    def method(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        bind = getattr(type(member), "__get__", None)
        bound = bind(member, instance, type(instance)) if bind else member
        return bound(*args, **kwargs)

    return method
