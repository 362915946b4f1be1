"""The keys that Redis clients WATCH, and whether they have changed since.

A watch is a *stamp*: a number that stays the same while the key does. Comparing versions would not
be enough. A new expiry keeps the version, and a key that was absent, then stored and deleted again,
has none. So those changes end a stamp, and a version that differs shows all others: a delete, an
expiry, an eviction, a loss.

Nobody says when a watch is over. A stamp that is forgotten reads as a change, so a transaction is
aborted rather than run on a guess.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable

from .store import Found

MAX_WATCHED = 32_768  # keys; beyond that, the one that was asked about longest ago is forgotten


class Watches:
    """Gives each watched key a number, its stamp, that changes whenever the key does.

    Args:
        next_version: Returns numbers that no owner has given out before.

    Attributes:
        stamps: The stamp and the version of each key. An absent key has version 0.
    """

    def __init__(self, next_version: Callable[[], int]) -> None:
        self._next_version = next_version
        self.stamps: OrderedDict[bytes, tuple[int, int]] = OrderedDict()

    def stamp(self, key: bytes, found: Found | None) -> int:
        """Return the key's stamp, which is new if its entry has changed since the last call."""
        version = 0 if found is None else found.version
        known = self.stamps.pop(key, None)
        stamp = known[0] if known and known[1] == version else self._next_version()
        self.stamps[key] = stamp, version
        if len(self.stamps) > MAX_WATCHED:
            self.stamps.popitem(last=False)
        return stamp

    def changed(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.stamps.pop(key, None)

    def forget_all(self) -> None:
        """Treat all watched keys as changed, because their slots may have had another owner."""
        self.stamps.clear()
