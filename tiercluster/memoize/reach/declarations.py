"""`constant`, with which users declare that a value need not be hashed again at each call."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import length_hint
from typing import Any
from weakref import WeakSet, ref

from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.origins import checkout_with
from tiercluster.memoize.hashing.columns import PRIMITIVES, SLICE_CHARS
from tiercluster.memoize.hashing.constants import Constant, declare, forget, release_unused
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.references import variables_in

from .variable_hasher import UnguardedHasher

_NO_EFFECT = "has no effect on a value that cannot be hashed: {}"
_REMEDY = (
    "Do not wrap this value as a whole. Either wrap only the value's large parts, or identify the "
    "value with the hash_by= option of cached()"
)


def constant[T](value: T) -> T:
    """Declare that a value will not change, so that cached functions need not check it.

    Use this for a large model or table, as in ``model = constant(load_model())``. The value is
    hashed once, now, instead of at every call of a cached function that uses it. Hits are then
    quick, and a different model still gets different results. Your own code in the value, and the
    files that the value names, are still checked at each call.

    **A later change of the value goes unnoticed**, until you pass the value to ``constant`` again.
    If the value cannot be hashed, this only logs a warning.

    Examples:
        >>> PRICES = tiercluster.constant({"tea": 3, "coffee": 4})
        >>> @cache.cached
        ... def price_of(product):
        ...     return PRICES[product]
        >>> price_of("tea")
        3

    Returns:
        The value itself.
    """
    release_unused()
    is_number_or_short_string = type(value) in PRIMITIVES and length_hint(value) <= SLICE_CHARS
    if is_number_or_short_string:
        return value  # it is quick to hash, and unrelated code may share it

    caller_globals = sys._getframe(1).f_globals
    checkout = checkout_with(caller_globals)
    try:
        declare(value, _Declaration(checkout).to_constant(value))
    except TypeError as error:
        forget(id(value))  # an earlier declaration no longer describes the value
        _warn_of_unhashable(value, error)
    return value


def _warn_of_unhashable(value: object, error: TypeError) -> None:
    caveats = Caveats("tiercluster.constant", constant)
    caveats.add(Caveat(_NO_EFFECT, f"{type(value).__name__} ({error})", _REMEDY))
    caveats.log()


class _Declaration(UnguardedHasher):
    """Hashes all of a value as it is now, including the parts that were declared before."""

    trusts_constants = False

    def __init__(self, checkout: str) -> None:
        super().__init__(Labels(), hash_by={}, checkout=checkout, is_strict=True)
        self._classes = set[type]()
        self._environment_variables = set[str]()

    def to_constant(self, value: object) -> Constant:
        """Hash a value that the user has declared constant, and return the record to keep for it.

        Later calls use this record instead of reading the value again. So besides the hash, it
        lists what they must still check: the user's code in the value, and the files that it names.
        """
        digest = self.digest(value)

        # Refer to the code only weakly. A function's globals may lead back to the value, and would
        # keep it in memory.
        definitions = [
            (symbol.without_number(), ref(definition))
            for symbol, definition in self.definitions.items()
        ]
        return Constant(
            digest=digest,
            definitions=definitions,
            classes=WeakSet(self._classes),
            environment_variables=sorted(self._environment_variables),
            paths=self.paths,
            secrets=self.secrets,
            modules=self.modules,
            has_tensors=self.has_tensors,
            has_client=self.has_client,
        )

    def _describe_by_type(self, value: Any, max_depth: int) -> Any:
        self._classes.add(type(value))
        return super()._describe_by_type(value, max_depth)

    def _record_bulk_values(self, group: list[Any]) -> None:
        self._classes.add(type(group[0]))

    def _record_named_files_and_variables(self, texts: Sequence[str]) -> None:
        super()._record_named_files_and_variables(texts)
        self._environment_variables.update(name for text in texts for name, _ in variables_in(text))
