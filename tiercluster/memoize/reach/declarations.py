"""`constant`, which hashes a value once for all cached functions."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import length_hint
from typing import Any, TypeVar
from weakref import WeakSet, ref

from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.origins import checkout_with
from tiercluster.memoize.hashing.columns import PRIMITIVES, SLICE_CHARS
from tiercluster.memoize.hashing.constants import Constant, declare, forget, release_unused
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.references import variables_in

from .variables import Rereading

T = TypeVar("T")

_NO_EFFECT = "has no effect on a value that cannot be hashed: {}"
_REMEDY = "Remove it, and declare the large parts, or identify the value by hash_by= of cached()"


def constant(value: T) -> T:
    """Declare that a value will not change, so that cached functions need not check it.

    Use this for a large model or table, as in ``model = constant(load_model())``. The value is
    hashed once, now, and is known by its identity afterwards, wherever a cached function meets it.
    So a hit is quick, and a value with other contents still gets other results. Your own code in
    the value, and the files that the value names, are still checked at each call.

    **A later change of the value goes unnoticed**, until you pass the value to ``constant`` again.
    If the value cannot be hashed, this only logs a warning.

    Returns:
        The value itself.
    """
    release_unused()
    if type(value) in PRIMITIVES and length_hint(value) <= SLICE_CHARS:
        return value  # it is quick to hash, and Python may share it with unrelated code
    checkout = checkout_with(sys._getframe(1).f_globals)
    try:
        declare(value, _Declaration(checkout).to_constant(value))
    except TypeError as error:
        forget(id(value))
        caveats = Caveats("tiercluster.constant", constant)
        caveats.add(Caveat(_NO_EFFECT, f"{type(value).__name__} ({error})", _REMEDY))
        caveats.log()
    return value


class _Declaration(Rereading):
    """Hashes all of a value as it is now, including the parts that were declared before."""

    trusts_constants = False

    def __init__(self, checkout: str) -> None:
        super().__init__(Labels(), {}, checkout, is_strict=True)
        self._kinds = set[type]()
        self._variables = set[str]()

    def to_constant(self, value: object) -> Constant:
        digest = self.digest(value)
        return Constant(
            digest=digest,
            definitions=[
                (label.without_number(), ref(definition))
                for label, definition in self.definitions.items()
            ],
            kinds=WeakSet(self._kinds),
            variables=sorted(self._variables),
            paths=self.paths,
            secrets=self.secrets,
            modules=self.modules,
            has_tensors=self.has_tensors,
            has_store=self.has_store,
        )

    def _describe_by_type(self, value: Any, levels: int) -> Any:
        self._kinds.add(type(value))
        return super()._describe_by_type(value, levels)

    def _note_group(self, group: list[Any]) -> None:
        self._kinds.add(type(group[0]))

    def _note_references(self, texts: Sequence[str]) -> None:
        super()._note_references(texts)
        self._variables.update(name for text in texts for name, _ in variables_in(text))
