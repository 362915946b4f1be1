"""Decides which copies of other nodes' entries this node stores when its disk is nearly full.

An entry's worth packs its size, its hit count and the computing time that it saves into one
integer, which is 0 for a missing row. A slot is *partly stored* here if some of its entries did not
fit.

`store/second_copies.py` says what may be evicted for a copy.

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
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Evicts, OfferRows, RowState
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import GONE
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.ledger.worths import (
    band_of_worth,
    bytes_of_worth,
    hits_of_worth,
    worth_of,
)
from tiercluster.node.store.second_copies import SHORT_OUTAGE_S, SecondCopies
from tiercluster.operations.ranking import is_valuable
from tiercluster.values.encodings import COST, PERSISTENT

# The most keys whose copies this node awaits at once. Beyond that, the oldest is forgotten.
MAX_WANTED = 8192
ASK_AGAIN_S = 2.0
NO_ROOM = RowState.FULL, RowState.TOO_LARGE


class _ExpectedCopy(NamedTuple):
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


class CopyAdmission:
    """Decides which copies of existing entries this node stores when its disk is full.

    Attributes:
        declined: How many copies were refused for lack of room.
    """

    def __init__(
        self, view: MapView, store: EntryStore, tiering: Tiering, second_copies: SecondCopies
    ) -> None:
        self._view = view
        self._store = store
        self._tiering = tiering
        self._second_copies = second_copies  # the rules for what may be evicted for a copy
        self._log = store.log
        self._budget = store.budget
        self.declined = 0  # how many copies were refused for lack of room

        # The entries that other nodes have offered, and that this node wants; the oldest first.
        self._expected_copies = OrderedDict[bytes, _ExpectedCopy]()
        self._keys_to_request: list[bytes] = []

        # While another member is briefly down, nothing is evicted for copies, so these slots wait.
        # They are examined again when the tier map's version or the absent members change.
        self._postponed_slots: set[int] = set()
        self._last_examined: tuple[int, set[str]] = 0, set()

    # --- copies -----------------------------------------------------------------------------------

    def accepts_all(self, flags: bytes) -> bool:
        """Return whether copies with these flags may all be stored without a check for room."""
        return max(flags) < PERSISTENT and not self._log.must_evict_live_entries

    def store_or_decline(self, record: Record, slot: int, expires: float, now: float) -> None:
        """Store a copy of another node's entry, unless the disk has no room for it.

        A full disk may evict other entries for the copy. ``may_evict`` is a level that says how
        valuable the evicted entries may be.
        """
        store = self._store
        key = record.key
        is_persistent = record.flags & PERSISTENT

        # Decide what may be evicted for the copy.
        may_evict = self._second_copies.evicts(
            self._view.node, slot, now, is_volatile=not is_persistent
        )
        hits = 0
        # If this node has asked for the entry, it knows the hit count, and may evict more for it.
        expected = self._expected_copies.get(key)
        if expected is not None:
            may_evict = max(expected.evicts, may_evict)
            hits = expected.hits

        # A copy that only replaces an entry which is already here needs no further room.
        is_on_disk = store.ledger_index.worth(key, slot) != 0
        fits = is_on_disk or self._has_room_for(record, slot, hits, may_evict)
        # Only a new key may be declined. If any tier has the key, the copy replaces that value.
        if not fits and store.tier_of(key, slot, now) == GONE:
            self._decline(record, slot, may_evict, now)
            return

        # If the copy is needed because of a fault or a rebalance, record its size. The evictions
        # that it causes are then not taken for ordinary ones.
        takes_new_disk_space = is_persistent and not is_on_disk
        if takes_new_disk_space and self._second_copies.is_repair(may_evict):
            store.missing.note_copy(bytes_of_worth(worth_of(record)), now)
        self.place(record, slot, expires, now)

    def _decline(self, record: Record, slot: int, may_evict: Evicts, now: float) -> None:
        """Discard a copy for which there is no room, and record what that means for its slot.

        ``may_evict`` says what this node was allowed to evict for the copy.
        """
        store = self._store
        self._expected_copies.pop(record.key, None)
        self.declined += 1
        store.forget(record.key, slot)

        if may_evict == Evicts.NEVER:
            # Nothing is evicted while another member is only briefly down. Try again afterwards.
            self._postponed_slots.add(slot)
            store.completeness.postpone((slot,), now + SHORT_OUTAGE_S)
            return

        if self._may_be_read_here(record, slot):
            # Mark the slot, so that a miss in it asks the other nodes.
            store.completeness.note_partly_stored((slot,))

    def _may_be_read_here(self, record: Record, slot: int) -> bool:
        """Return whether this node may later have to find an entry for which it has no room."""
        # During a rebalance, this node may be about to become the slot's owner.
        is_rebalancing = bool(self._view.map.old_ring)
        if self._store.owned[slot] or is_rebalancing:
            return True

        if record.flags & COST:  # The entry took long to compute.
            return True

        is_persistent = bool(record.flags & PERSISTENT)
        return is_persistent and slot in self._second_copies.slots_of_stopping_nodes

    def place(self, record: Record, slot: int, expires: float, now: float) -> None:
        """Store a copy of an existing entry, and preserve the entry's known hit count.

        A persistent entry that is here already is overwritten even by the same version, because
        finding out its version would take a disk read.
        """
        ledger = self._store.ledger_index
        hits = hits_of_worth(ledger.worth(record.key, slot))
        expected = self._expected_copies.pop(record.key, None)
        if expected is not None:
            hits = max(expected.hits, hits)

        self._tiering.place_copy(record, slot, expires, now)
        if hits:
            ledger.note_hits(record.key, slot, hits)

    def tick(self, now: float) -> None:
        """Resume the copying that a full disk had postponed while another member was briefly down.

        This node evicts nothing to make room for copies during a short outage. The copying resumes
        when the member is back, or has been away for too long.
        """
        if not self._postponed_slots:
            return

        view = self._view
        situation = (view.version, self._second_copies.members_expected_back(now))
        if situation == self._last_examined:
            return  # Neither the map nor the set of briefly absent members has changed.
        self._last_examined = situation

        resumable_slots = {
            slot
            for slot in self._postponed_slots
            if self._second_copies.evicts(view.node, slot, now) != Evicts.NEVER
        }
        self._postponed_slots -= resumable_slots
        self._store.completeness.resume(resumable_slots)

    def _has_room_for(self, record: Record, slot: int, hits: int, may_evict: Evicts) -> bool:
        """Return whether there is room for a copy of an entry that has been read ``hits`` times.

        ``may_evict`` says what may be evicted for the copy. At the level LESSER, that is only
        entries which are worth much less. At any higher level, there is always room.
        """
        if may_evict > Evicts.LESSER or not self._store.is_disk_writable:
            return True

        if record.flags & PERSISTENT:
            return self._has_room_for_row(slot, worth_of(record, hits), may_evict)

        if not self._log.must_evict_live_entries:
            return True

        # Non-persistent entries go to a log on disk, which evicts its oldest entries. That is
        # worthwhile only for a copy that took long to compute.
        is_costly = bool(record.flags & COST)
        return may_evict == Evicts.LESSER and is_costly

    def _has_room_for_row(self, slot: int, worth: int, may_evict: Evicts) -> bool:
        """Return whether the disk has room for a persistent entry, given what may be evicted."""
        size_bytes = bytes_of_worth(worth)
        band = band_of_worth(worth)

        is_extra_copy = slot in self._second_copies.extra_slots and may_evict <= Evicts.LESSER
        if is_extra_copy and not self._budget.admits_extra_copy(size_bytes, band):
            return False
        return self._budget.admits(size_bytes, band, may_evict)

    # --- offers -----------------------------------------------------------------------------------

    def reason_not_to_fetch(self, key: bytes, slot: int, worth: int, now: float) -> RowState | None:
        """Return the reason why an offered entry need not be fetched, or None if it should be.

        The reason is TOO_LARGE if the disk accepts no entry of that size. It is HELD if the entry
        is here already, or its namespace's quota has no room.
        """
        store = self._store
        if bytes_of_worth(worth) > self._budget.largest:
            has_row = store.ledger_index.worth(key, slot)
            return RowState.HELD if has_row else RowState.TOO_LARGE

        is_here = store.tier_of(key, slot, now) != GONE
        if is_here or self._is_beyond_quota(key, worth):
            return RowState.HELD

        return None

    def _is_beyond_quota(self, key: bytes, worth: int) -> bool:
        """Return whether the quota of the key's namespace leaves no room for this entry.

        Each holder enforces quotas by itself. If a quota is filled with valuable entries, this node
        has either evicted this entry already, or would evict an equally valuable one for it.
        """
        if not self._store.accounts:
            return False  # No namespace has a quota.

        account = self._store.accounts.of(key)
        if account is None:
            return False

        large_value_bytes = self._store.parts.bytes_by_namespace[account.name]
        return not account.has_room_for_valuable(bytes_of_worth(worth), large_value_bytes)

    def consider(
        self,
        key: bytes,
        slot: int,
        worth: int,
        offer: OfferRows,
        postponed_slots: Container[int],
        now: float,
    ) -> RowState:
        """Decide whether to fetch one entry that another node has offered.

        Args:
            key: The entry's key.
            slot: The key's slot.
            worth: How valuable the entry is. The number also encodes its size and hit count.
            offer: The message that contains the entry.
            postponed_slots: The slots that this node holds only while another member restarts.
            now: Monotonic seconds.

        Returns:
            The answer for the offering node.
        """
        # Decide what may be evicted to make room for the entry.
        is_last_copy = offer.is_last  # The sender is leaving, and may have the only copy.
        will_sender_return = offer.returns
        if not is_last_copy:
            may_evict = self._second_copies.evicts(self._view.node, slot, now)
        elif will_sender_return:  # The entry can wait on the sender's disk during its restart.
            may_evict = Evicts.CHEAP
        else:  # The entry is lost unless this node takes it.
            may_evict = Evicts.ALWAYS

        state = self._answer_offer(key, slot, worth, may_evict, postponed_slots, now)

        # If the entry does not fit, mark its slot as partly stored. A miss in the slot then asks
        # the other nodes, and a sender that returns learns that its entries are needed.
        must_stay_on_sender = will_sender_return and state in NO_ROOM
        is_missing_on_owner = state == RowState.FULL and self._store.owned[slot]
        if must_stay_on_sender or is_missing_on_owner:
            self._store.completeness.note_partly_stored((slot,))

        return state

    def _answer_offer(
        self,
        key: bytes,
        slot: int,
        worth: int,
        may_evict: Evicts,
        postponed_slots: Container[int],
        now: float,
    ) -> RowState:
        """Decide whether to fetch an entry that a peer has offered, and return the reply.

        Args:
            key: The entry's key.
            slot: The key's slot.
            worth: How valuable the entry is. The number also encodes its size and hit count.
            may_evict: What may be evicted to make room for the entry.
            postponed_slots: The slots that this node holds only while another member restarts.
            now: Monotonic seconds.

        Returns:
            WANTED if a request is now queued, FULL if there is no room, LACKING if the entry is
            missing but will not be requested now, or the result of `reason_not_to_fetch`.
        """
        store = self._store
        reason_not_to_fetch = self.reason_not_to_fetch(key, slot, worth, now)
        if reason_not_to_fetch is not None:
            return reason_not_to_fetch

        if self._will_backfill_bring(key, slot, postponed_slots):
            # A backfill does not send hit counts. The entry would seem unread, and could be
            # evicted, so remember its count until then.
            expected = self._expected_copies.get(key)
            if expected is None:
                expected = _ExpectedCopy(hits_of_worth(worth), Evicts.NEVER, asked_at=-inf)
            self._expect_copy(key, expected)
            return RowState.LACKING

        is_disk_ready = store.ledger_index.is_open and not store.is_loading
        if not is_disk_ready or not is_valuable(band_of_worth(worth)):
            return RowState.LACKING
        if not self._has_room_for_row(slot, worth, may_evict):
            return RowState.FULL

        # Queue the key to be requested from its owner, unless it was requested very recently.
        expected = _ExpectedCopy(hits_of_worth(worth), may_evict, asked_at=now)
        earlier = self._expected_copies.pop(key, None)
        if earlier is not None and expected.asked_at < earlier.asked_at + ASK_AGAIN_S:
            expected = earlier._replace(evicts=max(expected.evicts, earlier.evicts))
        else:
            self._keys_to_request.append(key)

        self._expect_copy(key, expected)
        return RowState.WANTED

    def _will_backfill_bring(self, key: bytes, slot: int, postponed_slots: Container[int]) -> bool:
        """Return whether a missing entry should wait until its whole slot is copied here."""
        if slot not in self._store.completeness.incomplete:
            return False

        me = self._view.me
        is_joining = me is not None and me.is_backfilling
        has_hidden_copy = self._store.ledger_index.worth(key, slot) != 0
        return is_joining or has_hidden_copy or slot in postponed_slots

    def _expect_copy(self, key: bytes, expected: _ExpectedCopy) -> None:
        """Record that a copy is expected, and forget the oldest one if there are too many."""
        self._expected_copies[key] = expected
        if len(self._expected_copies) > MAX_WANTED:
            self._expected_copies.popitem(last=False)

    def pop_keys_to_request(self) -> list[bytes]:
        """Remove and return the wanted keys that have yet to be requested from their owners."""
        keys = self._keys_to_request
        self._keys_to_request = []
        return keys
