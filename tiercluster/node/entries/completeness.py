"""Which slots are incomplete on this node: another holder may have entries that it lacks.

    complete --entries are lost, or the slot is new here--> incomplete --refilled--> complete
        \\--a tier is out--> incomplete --it returns with its entries, or refilled--> complete

Eviction, expiry and deletes leave a slot complete. Losses are numbered, and a refill takes the
newest number as its *ticket* before it begins: it does not make up for any later loss.
"""

from __future__ import annotations

from collections.abc import Iterable

from .sight import GONE

NO_ROOM_S = 30.0  # until a slot is refilled again if no tier took one of its entries


class Completeness:
    """``ticket``: the number of the newest loss. ``postponed``: slots, with the monotonic time
    before which a refill is useless."""

    def __init__(self) -> None:
        self._losses: dict[int, dict[int, int]] = {GONE: {}}  # by place: the newest of each slot
        self.incomplete: set[int] = set()
        self.postponed: dict[int, float] = {}
        self.ticket = 0

    def lose(self, slots: Iterable[int], place: int = GONE) -> None:
        """These slots lack entries: for good, or while the tier at ``place`` is out."""
        self.ticket += 1
        lost = dict.fromkeys(slots, self.ticket)
        self._losses.setdefault(place, {}).update(lost)
        self.incomplete.update(lost)

    def end_outage(self, place: int, *, is_kept: bool) -> None:
        """The entries of a tier that was out can be read again, or never will."""
        hidden = self._losses.pop(place, {})
        self.incomplete = set[int]().union(*self._losses.values())
        self.postponed.clear()
        if not is_kept:
            self.lose(hidden)

    def complete(self, slots: Iterable[int], ticket: int | None = None) -> None:
        """Make up for the losses in these slots: all, or those up to ``ticket``."""
        for slot in self.incomplete.intersection(slots):
            newest = max(losses.get(slot, 0) for losses in self._losses.values())
            if ticket is None or newest <= ticket:
                self.incomplete.remove(slot)
                self.postponed.pop(slot, None)
                for losses in self._losses.values():
                    losses.pop(slot, None)

    def due(self, now: float) -> list[int]:
        """The incomplete slots that are worth a refill now, in order."""
        return sorted(slot for slot in self.incomplete if self.postponed.get(slot, now) <= now)
