"""The keys and tags of a cached function's results, made from its arguments."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from string import Formatter
from typing import Any

import cbor2
from xxhash import xxh3_128_hexdigest

from tiercluster.cluster.errors import SerializationError
from tiercluster.cluster.keys import Key
from tiercluster.cluster.shapes import dumps_key

KeyMaker = str | Callable[..., Key] | None

_ATTRIBUTE_OR_ITEM = re.compile(r"[.\[]")


class FunctionKeys:
    """``key``: a function that makes the key from the arguments; a template with their names in
    braces (``"user:{id}"``, ``"cart:{self.id}"``); or None: the function's name and a hash of the
    arguments. ``tags``: templates, too."""

    def __init__(self, function: Callable[..., Any], key: KeyMaker, tags: Sequence[str]) -> None:
        """ValueError if a template names an unknown argument."""
        self.name = f"{function.__module__}.{function.__qualname__}"
        self._signature = inspect.signature(function)
        self._key, self._tags = key, tags
        for template in (*((key,) if isinstance(key, str) else ()), *tags):
            self._check(template)

    def _check(self, template: str) -> None:
        for _, field, _, _ in Formatter().parse(template):
            name = _ATTRIBUTE_OR_ITEM.split(field or "", maxsplit=1)[0]
            if name and not name.isdigit() and name not in self._signature.parameters:
                raise ValueError(
                    f"{template!r} names {name!r}, which is not an argument of {self.name}"
                )

    def key(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        """The key for these arguments, the same for ``f(1)`` and ``f(x=1)``; TypeError for
        arguments that do not fit."""
        if callable(self._key):
            return self._key(*args, **kwargs)
        bound = self._bound(args, kwargs)
        if self._key is not None:
            return _filled(self._key, bound)
        try:
            packed = dumps_key([bound.args, sorted(bound.kwargs.items())])
        except (cbor2.CBORError, ValueError, TypeError, OverflowError) as error:
            raise SerializationError(
                f'cannot hash the arguments of {self.name} ({error}); give cached() a key such as "'
                f'{self.name.rpartition(".")[2]}:{{{next(iter(bound.arguments), "")}.id}}"'
            ) from error
        return f"{self.name}:{xxh3_128_hexdigest(packed)}"

    def tags(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Key, ...]:
        if not self._tags:
            return ()
        bound = self._bound(args, kwargs)
        return tuple(_filled(tag, bound) for tag in self._tags)

    def _bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound


def _filled(template: str, bound: inspect.BoundArguments) -> str:
    return template.format(*bound.args, **bound.arguments)
