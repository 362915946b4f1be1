"""Answers held back until every replica has confirmed the changes that they depend on."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from tiercluster.node.effects import Answered, Effects, Origin, Release
from tiercluster.node.entries.sight import Told


class PendingAnswer:
    """An answer that waits for ``waits`` messages to be confirmed."""

    __slots__ = ("answered", "origin", "waits")

    def __init__(self, origin: Origin, answered: Answered) -> None:
        self.origin, self.answered = origin, answered
        self.waits = 0


class PendingAcks:
    """Which keys have unconfirmed changes, and which answers wait for them."""

    def __init__(self, effects: Effects) -> None:
        self._dirty: dict[bytes, int] = {}  # by key: how many changes are unconfirmed
        self._held: dict[PendingAnswer, None] = {}  # in order
        self._effects = effects
        self.watches: dict[int, Told] = {}  # by id(); a key that changes is removed from each

    def __len__(self) -> int:
        return len(self._held)

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty)

    def is_dirty(self, keys: Sequence[bytes]) -> bool:
        """Whether any of these keys has unconfirmed changes."""
        return not self._dirty.keys().isdisjoint(keys)

    def queued(self, keys: Iterable[bytes]) -> None:
        """Count one more unconfirmed change for each of these keys."""
        dirty, watches = self._dirty, self.watches
        for key in keys:
            dirty[key] = dirty[key] + 1 if key in dirty else 1
            if watches:
                for told in watches.values():
                    told.pop(key, None)

    def arrived(self, keys: Iterable[bytes]) -> None:
        """Count one unconfirmed change less for each of these keys."""
        dirty = self._dirty
        for key in keys:
            if left := dirty.pop(key, 1) - 1:
                dirty[key] = left

    def hold(self, origin: Origin, answered: Answered, waited: list[list[PendingAnswer]]) -> None:
        """Hold the answer until each of these lists has been settled."""
        if not waited:
            self._effects.waiting.append(Release(origin, answered, True))
            return
        held = PendingAnswer(origin, answered)
        for others in waited:
            others.append(held)
            held.waits += 1
        self._held[held] = None

    def settle(self, settled: list[PendingAnswer]) -> None:
        """Count a confirmation for each of these answers, and release those that need no more."""
        for held in settled:
            held.waits -= 1
            if not held.waits and held in self._held:
                del self._held[held]
                self._effects.waiting.append(Release(held.origin, held.answered, True))

    def give_up(self, is_lost: Callable[[PendingAnswer], bool]) -> None:
        """Release the answers that match ``is_lost`` with an unknown outcome."""
        for held in list(self._held):
            if is_lost(held):
                del self._held[held]
                self._effects.waiting.append(Release(held.origin, held.answered, False))

    def fail_all(self) -> None:
        """Give up all answers and changes: their outcomes are unknown."""
        self.give_up(lambda held: True)
        self._dirty.clear()
