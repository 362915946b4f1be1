"""Keeps the nodes that hold a slot in step on which persistent entries (rows) they keep or evict.

A row's worth packs its size, its hit count and the computing time that it saves into one integer.
Its band is a logarithmic grade of that worth.

- **Reads.** Only the owner sees them, so it tells the replicas.
- **Evictions.** The replicas follow those of the owner, through the stream. A replica, or an owner
  that is short of space, says that it has evicted alone, and each other holder follows or not.
  Nobody follows the eviction of an extra copy (`store/extra_copies.py`).
- **Copies.** A valuable row that another holder may lack is offered to it, the best rows first:

      has its copies --a holder is new, or has evicted it alone--> lacking --all hold it--.
         ^-------------------------------------------------------------------------------'

Whoever has a row offers it, but its bytes always come from the owner (`backfill`). So none of these
messages needs an order, and none can bring back an old value. A pure core. The parts of large
values have their own reconciler, `store/parts/replicator.py`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass
from itertools import batched
from math import inf

from tiercluster.cluster.protocol.messages import (
    MAX_OFFERED_ROWS,
    OK,
    Fields,
    Kind,
    NoteReads,
    OfferRows,
    RowsEvicted,
    RowState,
    RowStates,
    WantRows,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of, slots_of
from tiercluster.node.common.effects import ACK, Answer, Outbox, ToPeer
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.background import BackgroundBudget
from tiercluster.node.store.entries.block_reads import BlockReads
from tiercluster.node.store.entries.entry_store import EntryStore, Keys
from tiercluster.node.store.entries.reads import RecentReads
from tiercluster.node.store.ledger.batches import ROW_MASK
from tiercluster.node.store.ledger.worths import (
    band_of_worth,
    bytes_of_worth,
    hits_of_worth,
    with_hits,
)
from tiercluster.node.store.second_copies import SecondCopies, is_new
from tiercluster.node.store.tiers.cold import RESEND_VALUE
from tiercluster.operations.ranking import Amount, is_valuable
from tiercluster.values.keys import is_token

from .backfill import Backfill
from .intake import CopyAdmission
from .offers import RECENT_WRITE_S, CopyStatus, Offers
from .replica_state import ReplicaState
from .sender import ReplicationSender


def _number_of_row(row_id: int) -> int:
    """Return the serial number in a row's id. Rows that were written later have higher numbers."""
    return row_id & ROW_MASK


@dataclass(kw_only=True, eq=False, repr=False)
class Reconciler(Job):
    """Shares read counts and evictions with a slot's other holders, and restores lost copies.

    The argument ``postponed_slots`` takes the time, and returns the slots that this node holds only
    while another member restarts.
    """

    view: MapView
    store: EntryStore
    recent_reads: RecentReads
    block_reads: BlockReads
    replica_state: ReplicaState
    sender: ReplicationSender
    backfill: Backfill
    intake: CopyAdmission
    second_copies: SecondCopies
    peers: PeerRequests
    outbox: Outbox
    background: BackgroundBudget
    postponed_slots: Callable[[float], Container[int]]

    def __post_init__(self) -> None:
        self._ledger_index = self.store.ledger_index
        self._offers = Offers(
            view=self.view,
            store=self.store,
            block_reads=self.block_reads,
            peers=self.peers,
            second_copies=self.second_copies,
            evict=self._evict,
            background=self.background,
        )

        # A recently written row is not evicted just because a peer has evicted its key. Rows are
        # numbered in the order of writing, and those above `_last_old_row` count as recent. That
        # boundary moves up once in each period of RECENT_WRITE_S.
        self._last_old_row = 0
        self._last_row_at_period_start = 0
        self._period_began_at = -inf

    @property
    def rows_to_copy(self) -> int:
        """The number of valuable rows that may be missing a copy.

        If this node or its disk is leaving, only values that may be on no remaining member count.
        """
        return self._offers.rows_to_copy

    @property
    def is_busy(self) -> bool:
        return self._offers.is_busy

    def counters(self) -> Counters:
        offers = self._offers
        return (
            ("rows_to_copy", self.rows_to_copy if offers.copy_status is CopyStatus.CHECKING else 0),
            ("rows_too_large", min(offers.too_large_count, self.rows_to_copy)),
            ("copies_declined", self.intake.declined),
        )

    @property
    def at_risk(self) -> int:
        """The number of valuable rows known to have too few copies."""
        offers = self._offers
        return self._amount_in(
            offers.under_replicated_slots, with_lacking=offers.copy_status is CopyStatus.LACKING
        ).values

    @property
    def last_copies(self) -> Amount:
        """The count and size of valuable rows that may be only here."""
        offers = self._offers
        rows = self._amount_in(
            offers.slots_without_other_disk,
            with_lacking=offers.copy_status is not CopyStatus.COMPLETE,
        )
        return Amount(rows.values, self.store.budget.disk_bytes_of_rows(rows.size_bytes))

    @property
    def keeps_last_copies(self) -> bool:
        return self._offers.keeps_last_copies

    def _amount_in(self, slots: set[int], with_lacking: bool) -> Amount:
        """Return the count and size of the valuable rows in these slots.

        If ``with_lacking`` is true, add such values of other slots that may lack a copy.
        """
        worths = self._ledger_index.worths
        in_slots = worths.valuable.of(slots)
        if not with_lacking or not self.rows_to_copy:
            return in_slots

        elsewhere = worths.lacking.of(set(range(SLOTS)) - slots)
        return Amount(
            in_slots.values + elsewhere.values, in_slots.size_bytes + elsewhere.size_bytes
        )

    def use_map(self) -> None:
        self.store.completeness.set_kept_by_larger_disk(
            self.second_copies.kept_by_larger_disk(self.view.node)
        )
        self._offers.use_holders(self.replica_state.regular_holders)

    def tick(self, now: float) -> None:
        """Share recent reads, report oversized values, and go on offering values to other nodes."""
        if now >= self._period_began_at + RECENT_WRITE_S:
            # Begin a new period. Rows from before the last period no longer count as recent.
            self._last_old_row = self._last_row_at_period_start
            self._last_row_at_period_start = self._ledger_index.last_row
            self._period_began_at = now

            self._mark_slots_partly_stored()

        if self.recent_reads.is_due(now):
            self.share_reads(now)

        if not self.view.map.is_replicating:
            # A miss in a "partly stored" slot asks the replicas, but there are none to ask.
            self.store.completeness.forget_partly_stored()
        self.intake.tick(now)  # Resume any copying that was postponed.

        if self._ledger_index.too_large:
            # Tell the other holders to keep the values that are too large for this node's ledger.
            keys = list(self._ledger_index.take_too_large().items())
            # The log may take such an entry, but evicts it without telling the other holders.
            self.store.completeness.note_partly_stored(slot for _, slot in keys)
            self._ask_others_to_keep(keys)

        self._offers.tick(now)

    def handle(self, args: NoteReads | RowsEvicted | OfferRows | WantRows, now: float) -> Answer:
        """Handle a peer's report of reads or evictions, or its offer of or request for values.

        Keys of slots that this node does not hold are ignored.

        Returns:
            For an offer, a `RowState` for each key. Otherwise an acknowledgment.
        """
        if self.store.is_frozen_for_shutdown:
            # The node is stopping, and its entries must not change.
            if isinstance(args, OfferRows):
                return OK, RowStates(b""), b""  # The sender takes this as "none of them is here".
            return ACK

        match args:
            case NoteReads():
                self._note_reads(args, now)
            case RowsEvicted():
                self._handle_evictions(args, now)
            case WantRows():
                self.backfill.repair(args.node, args.keys)
            case OfferRows():
                return OK, RowStates(self._consider_offer(args, now)), b""
        return ACK

    def _notify(self, node: str, kind: Kind, message: Fields) -> None:
        """Send a message to a node, without waiting for an answer."""
        self.outbox.append(ToPeer(node, kind, message, b"", 0))

    def _group_by_other_holder(self, keys: Keys) -> dict[str, list[bytes]]:
        """Return, for each other node, those of the keys whose slot that node holds."""
        keys_by_node = defaultdict[str, list[bytes]](list)
        for key, slot in keys:
            for node in self.replica_state.holders_by_slot[slot]:
                keys_by_node[node].append(key)

        keys_by_node.pop(self.view.node, None)
        return keys_by_node

    # --- reads ------------------------------------------------------------------------------------

    def share_reads(self, now: float) -> None:
        """Add recent client reads to the persistent values' hit counts, here and on the replicas.

        A full disk evicts the values that are read least. Only the owner sees the reads, so it has
        to tell the replicas, or they would evict popular values.
        """
        is_wanted = self._ledger_index.is_used or self.sender.has_replicas
        read_counts = self.recent_reads.pop(now, is_wanted=is_wanted)
        keys_and_slots = list(zip(read_counts, slots_of(list(read_counts)), strict=True))

        # A worth packs a row's hit count, size and computing time into one integer. For a key that
        # is not persistent, it has only the hit count.
        ledger = self._ledger_index
        worth_by_key = {}
        for key, slot in keys_and_slots:
            old_worth = ledger.worth(key, slot) if ledger.is_used else 0  # 0 if not persistent
            new_worth = with_hits(old_worth, hits_of_worth(old_worth) + read_counts[key])
            worth_by_key[key] = new_worth
            if old_worth:
                ledger.note_hits(key, slot, hits_of_worth(new_worth), is_read=True)

        for node, keys in self._group_by_other_holder(keys_and_slots).items():
            for batch in batched(keys, MAX_OFFERED_ROWS, strict=False):
                worths = tuple([worth_by_key[key] for key in batch])
                self._notify(node, Kind.NOTE_READS, NoteReads(self.view.node, batch, worths))

    def _note_reads(self, note: NoteReads, now: float) -> None:
        """As a replica, record the client reads that an owner reports.

        A value may have become popular only after this node had evicted it. If a valuable row is
        missing here, the owner is therefore asked to offer it again.
        """
        store = self.store
        missing_keys: list[bytes] = []
        for key, slot, worth in zip(note.keys, slots_of(note.keys), note.worths, strict=True):
            # A worth packs a row's hit count, size and computing time into one integer. If the
            # owner has no row for the key, the size is at most 1.
            is_persistent_on_owner = bytes_of_worth(worth) > 1
            if not is_persistent_on_owner:
                self._note_read_without_row(key, slot, hits_of_worth(worth))
                continue

            store.note_read_elsewhere(key, slot, hits_of_worth(worth))

            is_slot_ready = store.ledger_index.is_open and slot not in store.completeness.incomplete
            should_be_here = is_slot_ready and is_valuable(band_of_worth(worth))
            if should_be_here and self.intake.reason_not_to_fetch(key, slot, worth, now) is None:
                missing_keys.append(key)

        if note.node in self.view.others_up:
            # The request for these rows takes the form of an eviction report. With RESEND_VALUE,
            # the owner keeps its own rows, and offers them to us again.
            self._report_evicted(note.node, missing_keys, RESEND_VALUE)

    def _note_read_without_row(self, key: bytes, slot: int, hits: int) -> None:
        """As a replica, record reads of a key that the owner has only in memory.

        That happens when the owner's disk has failed. The reads may make the value popular enough
        to need copies on all disks. The owner cannot see to that, so this node marks its own row to
        be offered to the other replicas.
        """
        ledger = self._ledger_index
        previous_worth = ledger.worth(key, slot) if ledger.is_used else 0  # 0 without a row
        self.store.note_read_elsewhere(key, slot, hits)

        if not previous_worth:
            return  # This disk has no row to offer.
        if is_valuable(band_of_worth(previous_worth)):
            return  # The row needed its copies even before these reads.

        row = ledger.find(key, slot)
        if row is not None:
            row_id, _expires = row
            ledger.worths.note_copies(row_id, is_lacking=True)

    # --- evictions --------------------------------------------------------------------------------

    def note_evicted(self, keys: Keys) -> None:
        """Tell the other nodes with copies that this disk has evicted these persistent entries.

        Depending on the slot, the other nodes must keep their copies, must evict them too, or may
        decide for themselves. ``keys`` has pairs of a key and its slot.
        """
        if not self.view.map.is_replicating or self.store.is_frozen_for_shutdown:
            return

        is_joining = is_new(self.view, self.view.node)
        slots_stored_for_absent_node = self.second_copies.extra_slots
        slots_with_larger_peer_disk = self.second_copies.kept_by_larger_disk(self.view.node)
        # If this disk has less space than configured, its evictions say nothing about other disks.
        has_configured_space = not self.store.budget.is_short_of_space
        others_must_keep: Keys = []
        others_decide: Keys = []

        for key, slot in keys:
            was_surplus_copy = is_joining or slot in slots_stored_for_absent_node
            may_survive_elsewhere = was_surplus_copy or slot in slots_with_larger_peer_disk
            if may_survive_elsewhere:
                # From now on, a miss in this slot has to ask the other nodes.
                self.store.completeness.note_partly_stored((slot,))

            if was_surplus_copy:
                others_must_keep.append((key, slot))
            elif self.store.owned[slot] and has_configured_space and not may_survive_elsewhere:
                self.sender.evict(slot, key)  # The replicas follow an owner's ordinary eviction.
            else:
                others_decide.append((key, slot))

        # Each holder compares this disk's size limit with its own. A holder with a similar disk
        # evicts the keys too, and one with room to spare keeps them.
        for node, node_keys in self._group_by_other_holder(others_decide).items():
            self._report_evicted(node, node_keys, self.store.budget.reported_limit)

        self._ask_others_to_keep(others_must_keep)

    def _ask_others_to_keep(self, keys: Keys) -> None:
        """Report keys that are not on this disk, so that the other holders keep and offer them."""
        for node, node_keys in self._group_by_other_holder(keys).items():
            self._report_evicted(node, node_keys, RESEND_VALUE)

    def _mark_slots_partly_stored(self) -> None:
        """Once this disk has been full, make cache misses ask the replicas with larger disks.

        Those replicas may still have what this node has evicted or declined. Marking a slot only at
        each eviction would be too late: a read can miss a value before its eviction is reported.
        """
        store = self.store
        slots_with_larger_disk = self.second_copies.kept_by_larger_disk(self.view.node)
        unmarked_slots = slots_with_larger_disk.difference(store.completeness.partly_stored)

        has_been_full = self.intake.declined or store.removed_counts["evicted"]
        if unmarked_slots and has_been_full:
            store.completeness.note_partly_stored(unmarked_slots.intersection(store.kept_slots))

    def _report_evicted(self, node: str, keys: list[bytes], disk_state: tuple[int, bool]) -> None:
        """Tell a node that these keys are not on this disk.

        ``disk_state`` describes this disk, so that the node can decide whether to evict the keys
        too.
        """
        limit_bytes, is_short = disk_state
        for batch in batched(keys, MAX_OFFERED_ROWS, strict=False):
            self._notify(node, Kind.ROWS_EVICTED, RowsEvicted(batch, limit_bytes, is_short))

    def _handle_evictions(self, report: RowsEvicted, now: float) -> None:
        """Decide, for each value that a peer has evicted, whether to evict it here too.

        Disks of similar size evict together, so that a value has all its copies or none. If this
        disk has room to spare, it keeps the value, and later offers it to the peer again.
        """
        ledger = self._ledger_index
        for key, slot in zip(report.keys, slots_of(report.keys), strict=True):
            row = ledger.find(key, slot)
            if row is None:
                continue
            row_id, expires = row
            if expires <= now:
                continue

            # A recently written value may be newer than the one that the peer has evicted.
            is_recent = _number_of_row(row_id) > self._last_old_row
            would_evict = self._would_also_evict(key, row_id, report)
            if would_evict and ledger.is_open and not is_recent:
                self._evict(key, slot)
            else:
                self._keep_evicted_row(row_id, evicts_if_refused=would_evict)

    def _would_also_evict(self, key: bytes, row_id: int, report: RowsEvicted) -> bool:
        """Return whether this disk is full enough to evict a row that a peer has evicted.

        That depends on the size of the peer's disk, and on the band, a rough grade of how valuable
        the row is.
        """
        if is_token(key):
            band = 0  # A token, the entry behind a tag, is evicted only once it is unused.
        else:
            band = band_of_worth(self._ledger_index.worths.get(row_id))
        return self.store.budget.should_also_evict(band, report.limit_bytes, report.is_short)

    def _keep_evicted_row(self, row_id: int, *, evicts_if_refused: bool) -> None:
        """Keep a row that a peer has evicted, and plan to offer it to that peer again.

        With ``evicts_if_refused``, the row is evicted here after all if the peer has no room.
        """
        ledger = self._ledger_index
        is_row_valuable = is_valuable(band_of_worth(ledger.worths.get(row_id)))

        if self._offers.is_leaving:
            # This node is going away, so the value is lost. Offering it again would only make the
            # peer evict another one.
            if is_row_valuable:
                ledger.counts["lost_in_handover"] += 1
            return

        ledger.worths.note_copies(row_id, is_lacking=True)
        if evicts_if_refused and is_row_valuable:
            self._offers.evict_if_refused(row_id)

    def _evict(self, key: bytes, slot: int) -> None:
        """Remove a value that another holder has evicted; an owner makes its replicas follow."""
        self.store.forget(key, slot)
        self.store.removed_counts["evicted"] += 1
        if self.store.owned[slot]:
            self.sender.evict(slot, key)

    # --- copies -----------------------------------------------------------------------------------

    def _consider_offer(self, offer: OfferRows, now: float) -> bytes:
        """Decide which of the values that a peer offers to fetch, and request those.

        Return the reply to the offer. It has a `RowState` byte for each key, which says whether the
        value is here already (HELD), is being fetched (WANTED), does not fit (FULL), and so on.
        """
        temporary_slots = self.postponed_slots(now)
        states = bytearray()
        for key, slot, worth in zip(offer.keys, slots_of(offer.keys), offer.worths, strict=True):
            is_holder = self.view.node in self.replica_state.holders_by_slot[slot]
            if is_holder:
                self._ledger_index.note_hits(key, slot, hits_of_worth(worth))
                states.append(self.intake.consider(key, slot, worth, offer, temporary_slots, now))
            else:
                states.append(RowState.LACKING)

        # Request the values that this node wants. They always come through their owner.
        keys_by_owner = defaultdict[str, list[bytes]](list)
        for key in self.intake.pop_keys_to_request():
            owner = self.replica_state.holders_by_slot[slot_of(key)][0]
            keys_by_owner[owner].append(key)

        for owner, keys in keys_by_owner.items():
            if owner == self.view.node:
                self.backfill.repair("", keys)  # "" means: fetch them from our own replicas.
            else:
                self._notify(owner, Kind.WANT_ROWS, WantRows(self.view.node, tuple(keys)))

        return bytes(states)
