"""Reserves the hashes of the namespaces that the operator has named, in a quota or in rights.

The index knows a namespace by 39 bits of its hash, so a client with a pattern can search for a
name that shares the rows of another. See docs/decisions/0069-rights.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tiercluster.node.entries.accounts import SHARED
from tiercluster.node.entries.packed_index import words_of
from tiercluster.values.keys import DATABASES, SCRIPTS, Space, namespace_of

from .rights import Rights

Limits = tuple[tuple[bytes, int], ...]

_BUILT_IN = tuple(map(namespace_of, (*DATABASES, SCRIPTS)))


class ReservedNames:
    """``quotas`` returns those of the current map."""

    def __init__(self, quotas: Callable[[], Limits] = tuple) -> None:
        self._quotas = quotas
        self.use_rights(())

    def use_rights(self, rights: Iterable[Rights]) -> None:
        self._granted = {name.encode() for one in rights for name in one.exact_names}
        self._reserve(self._quotas())

    def _reserve(self, limits: Limits) -> None:
        spaces = map(Space, self._granted.union(_BUILT_IN, dict(limits)))
        self._prefixes = {*SHARED, *(prefix for one in spaces for prefix in one.all_prefixes())}
        self._limits, self._words = limits, set(map(words_of, self._prefixes))

    def colliding(self, keys: Iterable[bytes]) -> bytes | None:
        """The encoded namespace of one of these keys that has another's reserved hash."""
        if (limits := self._quotas()) != self._limits:
            self._reserve(limits)
        unreserved = {key[: 1 + key[0]] for key in keys} - self._prefixes
        return next((one for one in unreserved if words_of(one) in self._words), None)
