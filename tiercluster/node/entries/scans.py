"""SCAN and DELETE_PREFIX, for the slots that this node owns."""

from __future__ import annotations

from itertools import compress

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.cluster.wire import OK, Count, DeletePrefix, Page, Pressure, Refusal, Scan, Status
from tiercluster.node.changes import Replication
from tiercluster.node.effects import Answered, Effects, Origin

from .clears import MOST_MARKS, Mark
from .lookup import NOT_NOW
from .packed_index import TAG_BITS, WORD_BITS, words_of
from .purge import Purge
from .store import EntryStore
from .walk import END, PAGE, Listing, Walk

LAST = -1  # in place of the next cursor

_NO_CURSOR = Status.BAD_REQUEST, Refusal("no such cursor"), b""
_MANY_MARKS = Status.RETRY, Refusal("too many prefix deletes are under way"), b""


class ScanVerbs:
    def __init__(
        self,
        store: EntryStore,
        walk: Walk,
        purge: Purge,
        replication: Replication,
        effects: Effects,
    ) -> None:
        self._store = store
        self._walk = walk
        self._purge = purge
        self._replication = replication
        self._effects = effects
        self._counting: dict[int, Mark] = {}  # the newest marks, by version

    def _owned(self) -> list[int]:
        return list(compress(range(SLOTS), self._store.directory.owned))

    def scan(self, asked: Scan, origin: Origin, now: float) -> Answered | None:
        """A page of keys; it may be longer than ``limit``, or empty. A cursor is a position without
        the namespace: ``slot << 24 | hash``."""
        if not 0 <= asked.cursor < SLOTS << TAG_BITS:
            return _NO_CURSOR
        slot, tag = divmod(asked.cursor, 1 << TAG_BITS)
        owned = self._store.directory.owned

        def listed(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is None or owned != self._store.directory.owned:
                self._effects.answer(origin, NOT_NOW)
                return
            keys, end = page
            if asked.to_delete:
                # A key that is read from a near cache looks unused here, and may be evicted. The
                # page lacks it then, so no delete follows that would recall the copy.
                covered = range(slot, min((end >> WORD_BITS) + 1, SLOTS))
                self._store.invalidation.fire_prefix(asked.prefix, covered)
            after = end >> WORD_BITS << TAG_BITS | end % (1 << TAG_BITS)
            self._effects.answer(
                origin, (OK, Page(tuple(keys), LAST if end == END else after), b"")
            )

        first = slot << WORD_BITS | words_of(asked.prefix)[tag]
        listing = Listing(asked.prefix, self._owned(), first, enough=min(max(asked.limit, 1), PAGE))
        # A replica may still have what was evicted here, and would serve it after a failover.
        everywhere = asked.to_delete and self._store.left["evicted"] > 0
        self._walk.keys(listing, listed, now, everywhere)
        return None

    def delete_prefix(self, asked: DeletePrefix, origin: Origin, now: float) -> Answered | None:
        """With cursor 0, delete the keys here and on the replicas. With the cursor that this
        returns, count them, a page at a time. Entries that cannot be read are not counted."""
        if asked.cursor:
            return self._count(asked.cursor, origin, now) if asked.cursor > 0 else _NO_CURSOR
        store, slots = self._store, self._owned()
        if store.clears.count >= MOST_MARKS or self._replication.pressure(slots) & Pressure.MARKS:
            return _MANY_MARKS
        version = store.directory.next_version()
        self._counting[version] = self._purge.clear(asked.prefix, slots, version, now)
        if len(self._counting) > 2 * MOST_MARKS:
            del self._counting[next(iter(self._counting))]
        store.invalidation.fire_prefix(asked.prefix, slots)
        self._replication.clear(asked.prefix, slots, version)
        return OK, Count(0, version), b""

    def _count(self, version: int, origin: Origin, now: float) -> Answered | None:
        mark = self._counting.get(version)
        if mark is None:
            return OK, Count(0, LAST), b""

        def answer(now: float) -> None:
            count, mark.count = mark.count, 0
            self._effects.answer(
                origin, (OK, Count(count, LAST if mark.is_counted else version), b"")
            )

        if mark.is_counted:
            answer(now)
        else:
            self._purge.waiting.append(answer)
            self._purge.tick(now)
        return None
