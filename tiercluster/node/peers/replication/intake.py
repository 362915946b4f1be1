"""Which copies of existing entries this node takes, when its disk is full (`second_copies`).

a backfill brings an entry --the disk admits it--> stored
                           '--it does not--> declined; the other holders still have it
a holder offers a valuable row --the ledger takes no row of its size--> TOO_LARGE
                               |--it is here, or its quota is full of its like--> HELD
                               |--the disk would admit it--> WANTED from the owner
                               |--it would not--> FULL
                               '--a backfill is to bring it--> LACKING
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from functools import partial
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Evicts, OfferRows, RowState
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import GONE
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.ledger.worths import band_in, bytes_in, hits_in, worth_of
from tiercluster.node.store.second_copies import SHORT_OUTAGE_S, SecondCopies
from tiercluster.operations.ranking import is_valuable
from tiercluster.values.serialization import COST, PERSISTENT

# The most keys whose copies this node awaits at once. Beyond that, the oldest is forgotten.
MAX_WANTED = 8192
ASK_AGAIN_S = 2.0
NO_ROOM = RowState.FULL, RowState.TOO_LARGE


class _Wish(NamedTuple):
    """What this node knows about a persistent entry of which it expects a copy.

    The replication stream does not carry these facts.

    Attributes:
        hits: How often the entry has been read.
        evicts: What may be evicted to make room for it.
        asked_at: When the owner was last asked for it.
    """

    hits: int
    evicts: Evicts
    asked_at: float


class Intake:
    """Decides which copies of existing entries this node stores when its disk is full.

    Attributes:
        declined: How many copies were refused for lack of room.
    """

    def __init__(
        self, view: MapView, store: EntryStore, tiering: Tiering, rule: SecondCopies
    ) -> None:
        self._view = view
        self._store = store
        self._tiering = tiering
        self._rule = rule
        self._log = store.log
        self._budget = store.budget
        # The entries of which a copy is expected, oldest first; at most MAX_WANTED.
        self._wishes = OrderedDict[bytes, _Wish]()
        self._unasked: list[bytes] = []
        self._postponed: set[int] = set()  # slots that wait for the end of a short outage
        # The map version and the absent members with which `_postponed` was last examined.
        self._judged: tuple[int, set[str]] = 0, set()
        self.declined = 0

    # --- copies -----------------------------------------------------------------------------------

    def takes_all(self, flags: bytes) -> bool:
        """Return whether copies with these flags may all be stored without a check for room."""
        return max(flags) < PERSISTENT and not self._log.is_crowded

    def take(self, record: Record, slot: int, expires: float, now: float) -> None:
        """Store a copy that a backfill has brought, unless the disk has no room for it."""
        store = self._store
        key = record.key
        wish = self._wishes.get(key)
        is_volatile = not record.flags & PERSISTENT
        usual = self._rule.evicts(self._view.node, slot, now, is_volatile=is_volatile)
        evicts = max(wish.evicts, usual) if wish else usual
        replaced = store.ledger_index.worth(key, slot)
        hits = wish.hits if wish else 0
        if (
            replaced
            or self._admits(record, slot, hits, evicts)
            or store.tier_of(key, slot, now) != GONE
        ):
            if record.flags & PERSISTENT and not replaced and self._rule.is_repair(evicts):
                store.missing.note_copy(bytes_in(worth_of(record)), now)
            self.place(record, slot, expires, now)
            return
        self._wishes.pop(key, None)
        self.declined += 1
        store.forget(key, slot)
        is_wanted_back = record.flags & COST or (slot in self._rule.parked and not is_volatile)
        if evicts == Evicts.NEVER:
            self._postponed.add(slot)
            store.completeness.postpone((slot,), now + SHORT_OUTAGE_S)
        elif is_wanted_back or store.owned[slot] or self._view.map.old_ring:
            store.completeness.note_partly_stored((slot,))

    def place(self, record: Record, slot: int, expires: float, now: float) -> None:
        """Store a copy of an existing entry, and preserve the entry's known hit count.

        A persistent entry that is here already is overwritten even by the same version, because
        finding out its version would take a disk read.
        """
        ledger = self._store.ledger_index
        wish = self._wishes.pop(record.key, None)
        hits = max(wish.hits if wish else 0, hits_in(ledger.worth(record.key, slot)))
        self._tiering.place_copy(record, slot, expires, now)
        if hits:
            ledger.note_hits(record.key, slot, hits)

    def tick(self, now: float) -> None:
        """Resume the copying that a full disk had postponed while another member was briefly down.

        This node evicts nothing to make room for copies during a short outage. The copying resumes
        when the member is back, or has been away for too long.
        """
        if not self._postponed:
            return
        view = self._view
        completeness = self._store.completeness
        before, self._judged = self._judged, (view.version, self._rule.expected(now))
        if before != self._judged:
            rule = partial(self._rule.evicts, view.node, now=now)
            due = {slot for slot in self._postponed if rule(slot) != Evicts.NEVER}
            self._postponed -= due
            completeness.resume(due)

    def _admits(self, record: Record, slot: int, hits: int, evicts: Evicts) -> bool:
        if evicts > Evicts.LESSER or not self._store.is_disk_writable:
            return True
        if record.flags & PERSISTENT:
            return self._admits_row(slot, worth_of(record, hits), evicts)
        # The log evicts its oldest entries, which are worth much less only than a costly one.
        return not self._log.is_crowded or (evicts == Evicts.LESSER and record.flags & COST > 0)

    def _admits_row(self, slot: int, worth: int, evicts: Evicts) -> bool:
        is_extra = slot in self._rule.extra and evicts <= Evicts.LESSER
        if is_extra and not self._budget.admits_extra(bytes_in(worth), band_in(worth)):
            return False
        return self._budget.admits(bytes_in(worth), band_in(worth), evicts)

    # --- offers -----------------------------------------------------------------------------------

    def without_need(self, key: bytes, slot: int, worth: int, now: float) -> RowState | None:
        """Return the reason why an offered entry need not be fetched, or None if it should be.

        The reason is TOO_LARGE if the disk accepts no entry of that size. It is HELD if the entry
        is here already, or its namespace's quota has no room. ``worth`` packs the entry's size,
        cost and hit count.
        """
        store = self._store
        if bytes_in(worth) > self._budget.largest:
            return RowState.HELD if store.ledger_index.worth(key, slot) else RowState.TOO_LARGE
        is_here = store.tier_of(key, slot, now) != GONE
        return RowState.HELD if is_here or self._is_beyond_quota(key, worth) else None

    def _is_beyond_quota(self, key: bytes, worth: int) -> bool:
        """Return whether the quota of the key's namespace leaves no room for this entry.

        Each holder enforces quotas by itself. If a quota is filled with valuable entries, this node
        has either evicted this entry already, or would evict an equally valuable one for it.
        """
        account = self._store.accounts.of(key) if self._store.accounts else None
        if account is None:
            return False
        part_bytes = self._store.parts.bytes_by_namespace[account.name]
        return not account.spares_more(bytes_in(worth), part_bytes)

    def consider(
        self,
        key: bytes,
        slot: int,
        worth: int,
        offer: OfferRows,
        put_off: Container[int],
        now: float,
    ) -> RowState:
        """Decide whether to fetch one entry that another holder has offered.

        Args:
            key: The entry's key.
            slot: The key's slot.
            worth: The entry's size, cost and hits, packed into one number.
            offer: The message that contains the entry.
            put_off: The slots that this node holds only while another member restarts.
            now: Monotonic seconds.

        Returns:
            The answer for the offering node.
        """
        evicts = self._rule.evicts(self._view.node, slot, now)
        if offer.is_last:
            evicts = Evicts.CHEAP if offer.returns else Evicts.ALWAYS
        state = self._state_of(key, slot, worth, evicts, put_off, now)
        # A member that returns restores its rows only in slots that are known to lack some.
        is_left = offer.returns and state in NO_ROOM
        if is_left or (state == RowState.FULL and self._store.owned[slot]):
            self._store.completeness.note_partly_stored((slot,))
        return state

    def _state_of(
        self, key: bytes, slot: int, worth: int, evicts: Evicts, put_off: Container[int], now: float
    ) -> RowState:
        store = self._store
        me = self._view.me
        if (state := self.without_need(key, slot, worth, now)) is not None:
            return state
        is_coming = store.ledger_index.worth(key, slot) or (me is not None and me.is_backfilling)
        if slot in store.completeness.incomplete and (is_coming or slot in put_off):
            # The row must have its hits as soon as it comes, not with the next offer:
            # 1. The backfill brings it without them, and then a disk's worth of cheap rows.
            # 2. This node becomes the owner, and evicts it. The other holders follow.
            self._remember(key, self._wishes.get(key) or _Wish(hits_in(worth), Evicts.NEVER, -inf))
            return RowState.LACKING
        if not store.ledger_index.is_open or store.is_loading or not is_valuable(band_in(worth)):
            return RowState.LACKING
        if not self._admits_row(slot, worth, evicts):
            return RowState.FULL
        self._wish(key, _Wish(hits_in(worth), evicts, now))
        return RowState.WANTED

    def _wish(self, key: bytes, wish: _Wish) -> None:
        earlier = self._wishes.pop(key, None)
        if earlier and wish.asked_at < earlier.asked_at + ASK_AGAIN_S:
            wish = earlier._replace(evicts=max(wish.evicts, earlier.evicts))
        else:
            self._unasked.append(key)
        self._remember(key, wish)

    def _remember(self, key: bytes, wish: _Wish) -> None:
        self._wishes[key] = wish
        if len(self._wishes) > MAX_WANTED:
            self._wishes.popitem(last=False)

    def pop_unasked(self) -> list[bytes]:
        """Remove and return the wanted keys that have yet to be requested from their owners."""
        keys, self._unasked = self._unasked, []
        return keys
