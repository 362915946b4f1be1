"""Removes the entries that marks hide (`clears`), and then the marks, in the background.

    mark --a walk of its namespace begins--> counted --nothing was left unread--> gone
                        ^-------- later, or when marks are scarce --'

One walk serves all marks that its namespace had when it began. Namespaces take turns, a page each.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.tiers.blocks import Record

from .clears import MOST_MARKS, Mark
from .packed_index import Part, words_of
from .sight import OUT
from .store import EntryStore
from .walk import END, Listing, Walk

STEP_ROWS = 2000  # released in one turn
AGAIN_S = 30.0  # between two walks for a mark whose entries could not all be read


@dataclass(slots=True)
class _Job:
    marks: list[Mark]
    slots: list[int]
    position: int = 0
    has_read_all: bool = True


class Purge:
    """``waiting`` are called with the time after the next page."""

    def __init__(self, store: EntryStore, walk: Walk) -> None:
        self._store = store
        self._walk = walk
        self._jobs: dict[bytes, _Job] = {}  # by namespace; the next one first
        self._is_reading = False
        self.waiting: list[Callable[[float], None]] = []

    @property
    def is_ready(self) -> bool:
        return bool(self._jobs) and not self._is_reading

    def clear(self, prefix: bytes, slots: Sequence[int], version: int, now: float) -> Mark:
        """Delete the entries with this prefix in these slots, up to this version, at once."""
        mark = Mark(prefix, bytearray(SLOTS), version)
        for slot in slots:
            mark.slots[slot] = 1
            if prefix == mark.namespace:
                mark.cut += self._store.packed.index.cut(slot, words_of(prefix))
        self._store.clears.add(mark)
        self._begin(now)
        return mark

    @property
    def _is_scarce(self) -> bool:
        return self._store.clears.count >= MOST_MARKS // 2

    def _begin(self, now: float) -> None:
        due: dict[bytes, list[Mark]] = {}
        for mark in self._store.clears:
            if mark.namespace not in self._jobs and (mark.due <= now or self._is_scarce):
                due.setdefault(mark.namespace, []).append(mark)
        for namespace, marks in due.items():
            covered = zip(*{bytes(mark.slots) for mark in marks}, strict=True)
            self._jobs[namespace] = _Job(marks, [s for s, of in enumerate(covered) if any(of)])

    def tick(self, now: float) -> None:
        """Go through one page."""
        if not self._jobs:
            self._begin(now)
        if not self.is_ready:
            return
        namespace = next(iter(self._jobs))
        job = self._jobs[namespace] = self._jobs.pop(namespace)
        if mark := next((mark for mark in job.marks if mark.cut), None):
            mark.count += self._release(mark.cut, now)
            self._tell(now)
            return
        self._is_reading = True
        prefix = job.marks[0].prefix if len(job.marks) == 1 else namespace
        listing = Listing(prefix, job.slots, job.position)
        self._walk.read(listing, partial(self._remove, namespace, listing), now)

    def _release(self, parts: list[Part], now: float) -> int:
        """Release some rows that were cut from the index; return how many were alive."""
        packed, index = self._store.packed, self._store.packed.index
        count = rows = 0
        while parts and rows < STEP_ROWS:
            part = parts.pop()
            rows += len(part.words)
            for location, expires in zip(part.locations, part.expiries, strict=True):
                count += packed.release(index.address(location)) and expires + index.shift_s > now
        return count

    def _remove(self, namespace: bytes, listing: Listing, now: float) -> None:
        store, job = self._store, self._jobs[namespace]
        for slot, entry in listing.hot:
            if store.clears.hiding(entry.key, slot, entry.version) and (
                current := store.directory.get(entry.key, slot)
            ):
                store.clean(current, slot, now)
        for slot, address in listing.below:
            record = listing.seen[address]
            if isinstance(record, Record):
                mark = store.clears.hiding(record.key, slot, record.version)
                if mark and (store.packed.index.find(record.key, slot) or (0,))[0] == address:
                    mark.count += 1
                    store.packed.forget(record.key, slot)
            elif record is OUT and self._is_scarce:  # a dead disk must not stop prefix deletes
                store.discard(slot, address)
            else:
                job.has_read_all = False
        job.position, self._is_reading = listing.end, False
        if listing.end == END:
            del self._jobs[namespace]
            for mark in job.marks:
                mark.is_counted, mark.due = True, now + AGAIN_S
            store.clears.remove(set(job.marks) if job.has_read_all else ())
            self._begin(now)
        self._tell(now)

    def _tell(self, now: float) -> None:
        waiting, self.waiting = self.waiting, []
        for then in waiting:
            then(now)
