"""Shares reads and evictions among a slot's nodes, and re-replicates costly values.

A *row* is a small persistent value, and a *holder* is the owner or a replica of its slot.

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

from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from math import inf

from tiercluster.cluster.large.placement import counts_as_copy, others_needed, takes_parts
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
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.effects import ACK, Answer, Outbox, ToPeer
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.background import BackgroundBudget, work_of
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, Keys, NeedsFetch
from tiercluster.node.store.entries.reads import RecentReads
from tiercluster.node.store.ledger.batches import ROW_BITS, ROW_MASK
from tiercluster.node.store.ledger.ledger_table import address_of
from tiercluster.node.store.ledger.worths import band_in, bytes_in, hits_in, with_hits
from tiercluster.node.store.second_copies import SecondCopies, is_new, stops_with_disk
from tiercluster.node.store.tiers.cold import NOT_TO_FOLLOW
from tiercluster.operations.ranking import Amount, is_valuable
from tiercluster.tiermap import Tier
from tiercluster.values.keys import is_token

from .backfill import Backfill
from .intake import NO_ROOM, Intake
from .replica_state import ReplicaState
from .sender import ReplicationSender

# After examining this many rows, a pass finishes the current slot and waits for the next tick.
TURN_ROWS = 8192
OFFERED_BYTES = 16 * 2**20  # of the values in one offer
OFFERED_STEPS = 4  # an offer has the rows for so many steps of a repair
POLL_S = 0.05  # between two offers of rows that are on their way
# How long to keep offering a batch if none of its rows arrives at the other holders.
PATIENCE_S = 2.0
MIN_PAUSE_S = 0.5  # between two passes
MAX_PAUSE_S = 300.0
# The pause after a pass is this many times as long as the time wasted on refused rows.
PAUSE_FACTOR = 10
YOUNG_S = 0.5  # for which a row may be newer than the one that another holder has evicted
# The most recently written values that await `evict_if_refused`. Further ones are kept, and count
# as lacking a copy.
MAX_UNDECIDED = 8192

_LACKING = bytes((RowState.LACKING,))
_Disk = tuple[str, str, int]  # a member, its incarnation, and the generation of its cold tier


class _Copies(Enum):
    """Whether this node's costly or often-read persistent values are fully replicated.

    The state becomes CHECKING when owners or replicas change, and LACKING when a peer has not
    stored a value that it was offered. It returns to COMPLETE when a repair pass ends with no value
    left to copy.

    While it is COMPLETE, the node's status does not report values that may lack a copy. A full disk
    often evicts a value that the next repair pass brings back, so a healthy cluster would otherwise
    never be called safe.
    """

    COMPLETE = auto()
    # Values that may lack a copy are reported in the counter `rows_to_copy`.
    CHECKING = auto()
    # Values that lack a copy are reported in the counter `values_at_risk`.
    LACKING = auto()


@dataclass(kw_only=True, eq=False, repr=False)
class Reconciler(Job):
    """Shares read counts and evictions with a slot's other holders, and restores lost copies.

    A *row* is a persistent entry in the ledger. It is *valuable* if it was costly to compute or is
    often read. The argument ``put_off`` takes the time, and returns the slots that this node holds
    only while another member restarts.
    """

    view: MapView
    store: EntryStore
    recent_reads: RecentReads
    block_reads: BlockReads
    replica_state: ReplicaState
    sender: ReplicationSender
    backfill: Backfill
    intake: Intake
    second_copies: SecondCopies
    peers: PeerRequests
    outbox: Outbox
    background: BackgroundBudget
    put_off: Callable[[float], Container[int]]

    def __post_init__(self) -> None:
        self._ledger_index = self.store.ledger_index
        self._offers = _Offers(
            self.view,
            self.store,
            self.block_reads,
            self.peers,
            self.second_copies,
            self._evict,
            self.background,
        )
        # Rows numbered above `_young_after` were written recently. Every YOUNG_S it advances to
        # `_last_row`, the ledger's newest row one period earlier.
        self._young_after = self._last_row = 0
        self._aged_at = -inf

    @property
    def lacking(self) -> int:
        """The number of costly or often-read persistent values that may be missing a copy.

        If this node or its disk is leaving, only values that may be on no remaining member count.
        """
        return self._offers.lacking

    @property
    def is_busy(self) -> bool:
        return self._offers.is_busy

    def counters(self) -> Counters:
        offers = self._offers
        return (
            ("rows_to_copy", self.lacking if offers.copies is _Copies.CHECKING else 0),
            ("rows_too_large", min(offers.too_large, self.lacking)),
            ("copies_declined", self.intake.declined),
        )

    @property
    def at_risk(self) -> int:
        """The number of costly or often-read persistent values known to have too few copies."""
        offers = self._offers
        return self._rows(offers.short_slots, offers.copies is _Copies.LACKING).values

    @property
    def last_copies(self) -> Amount:
        """The count and size of costly or often-read persistent values that may be only here."""
        offers = self._offers
        rows = self._rows(offers.sole_slots, offers.copies is not _Copies.COMPLETE)
        return Amount(rows.values, self.store.budget.room_of_rows(rows.size_bytes))

    @property
    def keeps_last_copies(self) -> bool:
        return self._offers.keeps_last_copies

    def _rows(self, slots: set[int], with_lacking: bool) -> Amount:
        """Return the count and size of the costly or often-read persistent values in these slots.

        If ``with_lacking`` is true, add such values of other slots that may lack a copy.
        """
        worths = self._ledger_index.worths
        whole = worths.valuable.of(slots)
        if not (with_lacking and self.lacking):
            return whole
        some = worths.lacking.of(set(range(SLOTS)) - slots)
        return Amount(whole.values + some.values, whole.size_bytes + some.size_bytes)

    def use_map(self) -> None:
        self.store.completeness.use_larger_disks(self.second_copies.filled_first(self.view.node))
        self._offers.use_holders(self.replica_state.residents)

    def tick(self, now: float) -> None:
        if now >= self._aged_at + YOUNG_S:
            self._young_after = self._last_row
            self._last_row = self._ledger_index.last_row
            self._aged_at = now
            self._doubt_misses()
        if self.recent_reads.is_due(now):
            self.share_reads(now)
        if not self.view.map.is_replicating:  # no other node has what this one lacks
            self.store.completeness.forget_partly_stored()
        self.intake.tick(now)
        if self._ledger_index.too_large:
            self._say_too_large()
        self._offers.tick(now)

    def handle(self, args: NoteReads | RowsEvicted | OfferRows | WantRows, now: float) -> Answer:
        """Handle a peer's report of reads or evictions, or its offer of or request for values.

        Keys of slots that this node does not hold are ignored.

        Returns:
            For an offer, a `RowState` for each key. Otherwise an acknowledgment.
        """
        if self.store.is_sealed:
            return (OK, RowStates(b""), b"") if isinstance(args, OfferRows) else ACK
        match args:
            case NoteReads():
                self._note_reads(args, now)
            case RowsEvicted():
                self._follow(args, now)
            case WantRows():
                self.backfill.repair(args.node, args.keys)
            case OfferRows():
                return OK, RowStates(self._consider(args, now)), b""
        return ACK

    def _tell(self, node: str, kind: Kind, make: Callable[[slice], Fields], count: int) -> None:
        """Send ``count`` keys to a node in batches, without waiting for answers.

        ``make`` builds the message for one slice of the keys.
        """
        for at in range(0, count, MAX_OFFERED_ROWS):
            fields = make(slice(at, at + MAX_OFFERED_ROWS))
            self.outbox.append(ToPeer(node, kind, fields, b"", 0))

    def _by_other_holder(self, keys: Keys) -> dict[str, list[bytes]]:
        by_node = defaultdict[str, list[bytes]](list)
        for key, slot in keys:
            for node in self.replica_state.table[slot]:
                by_node[node].append(key)
        by_node.pop(self.view.node, None)
        return by_node

    # --- reads ------------------------------------------------------------------------------------

    def share_reads(self, now: float) -> None:
        """Add recent client reads to the persistent values' hit counts, here and on the replicas.

        Only the owner sees reads, so replicas would otherwise evict popular values.
        """
        ledger = self._ledger_index
        counts = self.recent_reads.pop(now, is_wanted=ledger.is_used or self.sender.is_on)
        keys = [*zip(counts, slots_of([*counts]), strict=True)]
        worths = dict[bytes, int]()
        for key, slot in keys:
            worth = ledger.worth(key, slot) if ledger.is_used else 0
            worths[key] = with_hits(worth, hits_in(worth) + counts[key])
            if worth:
                ledger.note_hits(key, slot, hits_in(worths[key]), is_read=True)
        for node, held in self._by_other_holder(keys).items():
            note = partial(self._reads_of, tuple(held), tuple(map(worths.__getitem__, held)))
            self._tell(node, Kind.NOTE_READS, note, len(held))

    def _reads_of(self, keys: tuple[bytes, ...], worths: tuple[int, ...], some: slice) -> Fields:
        return NoteReads(self.view.node, keys[some], worths[some])

    def _note_reads(self, note: NoteReads, now: float) -> None:
        """As a replica, record the client reads that an owner reports.

        Also tell the owner which of the costly or often-read values among them are missing here. A
        value may have become popular only after this node had evicted or declined it.
        """
        store = self.store
        lacking = list[bytes]()
        for key, slot, worth in zip(note.keys, slots_of(note.keys), note.worths, strict=True):
            is_row = bytes_in(worth) > 1
            if is_row:
                store.note_read_elsewhere(key, slot, hits_in(worth))
            else:
                self._note_read_without_row(key, slot, hits_in(worth))
            is_due = store.ledger_index.is_open and slot not in store.completeness.incomplete
            is_missed = is_row and is_due and is_valuable(band_in(worth))
            if is_missed and self.intake.without_need(key, slot, worth, now) is None:
                lacking.append(key)
        if note.node in self.view.others_up:
            self._say_evicted(note.node, lacking, NOT_TO_FOLLOW)

    def _note_read_without_row(self, key: bytes, slot: int, hits: int) -> None:
        """Record reads of a key that the owner does not store durably, as when its disk failed.

        Such an owner cannot tell the other replicas that the value has become popular enough to
        need all its copies. So this node marks its own copy to be offered to them.
        """
        ledger = self._ledger_index
        before = ledger.worth(key, slot) if ledger.is_used else 0
        self.store.note_read_elsewhere(key, slot, hits)
        if before and not is_valuable(band_in(before)) and (found := ledger.find(key, slot)):
            ledger.worths.note_copies(found[0], is_lacking=True)

    # --- evictions --------------------------------------------------------------------------------

    def note_evicted(self, keys: Keys) -> None:
        """Tell the other nodes with copies that this disk has evicted these persistent entries.

        Args:
            keys: Pairs of a key and its slot.
        """
        budget = self.store.budget
        owned = self.store.owned
        if not self.view.map.is_replicating or self.store.is_sealed:
            return
        alone = Keys()
        wanted_back = Keys()
        is_joining = is_new(self.view, self.view.node)
        for key, slot in keys:
            if is_joining or slot in self.second_copies.extra:
                self.store.completeness.note_partly_stored((slot,))
                wanted_back.append((key, slot))
            elif slot in self.second_copies.filled_first(self.view.node):
                self.store.completeness.note_partly_stored((slot,))
                alone.append((key, slot))
            elif owned[slot] and not budget.is_short:
                self.sender.evict(slot, key)
            else:
                alone.append((key, slot))
        for node, held in self._by_other_holder(alone).items():
            self._say_evicted(node, held, budget.standing)
        for node, held in self._by_other_holder(wanted_back).items():
            self._say_evicted(node, held, NOT_TO_FOLLOW)

    def _doubt_misses(self) -> None:
        """Once this disk has been full, make cache misses ask the replicas with larger disks.

        Those may still have what this node has evicted or declined. Marking a slot only at each
        eviction would be too late: a read can find a value gone before its eviction is reported.
        """
        store = self.store
        slots = self.second_copies.filled_first(self.view.node).difference(
            store.completeness.partly_stored
        )
        if slots and (self.intake.declined or store.left["evicted"]):
            store.completeness.note_partly_stored(slots.intersection(store.kept))

    def _say_too_large(self) -> None:
        keys = [*self._ledger_index.take_too_large().items()]
        # The log may take such an entry, but evicts it without telling the other holders.
        self.store.completeness.note_partly_stored(slot for _, slot in keys)
        for node, held in self._by_other_holder(keys).items():
            self._say_evicted(node, held, NOT_TO_FOLLOW)

    def _say_evicted(self, node: str, keys: list[bytes], standing: tuple[int, bool]) -> None:
        def message(some: slice) -> Fields:
            return RowsEvicted(tuple(keys[some]), *standing)

        self._tell(node, Kind.ROWS_EVICTED, message, len(keys))

    def _follow(self, evicted: RowsEvicted, now: float) -> None:
        """Handle a peer's evictions: evict each value here too, or mark it as under-replicated."""
        ledger = self._ledger_index
        budget = self.store.budget
        for key, slot in zip(evicted.keys, slots_of(evicted.keys), strict=True):
            id, expires = ledger.find(key, slot) or (0, now)
            if expires <= now:
                continue
            band = band_in(ledger.worths.get(id))
            is_old = id & ROW_MASK <= self._young_after and ledger.is_open
            # A disk evicts a token only when it is unused, and so worth the least.
            lowest = 0 if is_token(key) else band
            follows = budget.follows(lowest, evicted.limit_bytes, evicted.is_short)
            if is_old and follows:
                self._evict(key, slot)
            elif not self._offers.is_leaving:
                ledger.worths.note_copies(id, is_lacking=True)
                if follows and is_valuable(band):
                    self._offers.evict_if_refused(id)
            elif is_valuable(band):  # handed over again, it would only displace the next one
                ledger.counts["lost_in_handover"] += 1

    def _evict(self, key: bytes, slot: int) -> None:
        self.store.forget(key, slot)
        self.store.left["evicted"] += 1
        if self.store.owned[slot]:
            self.sender.evict(slot, key)

    # --- copies -----------------------------------------------------------------------------------

    def _consider(self, offer: OfferRows, now: float) -> bytes:
        """Decide which of the values that a peer offers to fetch, and request those.

        The values always come through their owners. The result is the reply to the offer: one
        `RowState` byte for each key, such as HELD, WANTED or FULL.
        """
        table = self.replica_state.table
        put_off = self.put_off(now)
        states = bytearray()
        for key, slot, worth in zip(offer.keys, slots_of(offer.keys), offer.worths, strict=True):
            if self.view.node in table[slot]:
                self._ledger_index.note_hits(key, slot, hits_in(worth))
                states.append(self.intake.consider(key, slot, worth, offer, put_off, now))
            else:
                states.append(RowState.LACKING)
        by_owner = defaultdict[str, list[bytes]](list)
        for key in self.intake.pop_unasked():
            by_owner[table[slot_of(key)][0]].append(key)
        for owner, keys in by_owner.items():
            if owner == self.view.node:
                self.backfill.repair("", keys)
            else:
                want = WantRows(self.view.node, tuple(keys))
                self.outbox.append(ToPeer(owner, Kind.WANT_ROWS, want, b"", 0))
        return bytes(states)


@dataclass(eq=False, repr=False)
class _Offers:
    """Repeatedly offers other nodes the persistent entries (rows) of which they may lack a copy.

    The ``evict`` callback takes a key and its slot. It removes the local copy of an entry that
    another node has evicted.

    Attributes:
        short_slots: The slots of this node that have too few working disks for their copies.
        sole_slots: The slots whose rows no other member can have.
        too_large: How many rows were too large for another holder in the last pass.
        keeps_last_copies: Whether this node is stopping with a costly or often-read value for which
            no other node had room.
    """

    _view: MapView
    _store: EntryStore
    _reads: BlockReads
    _peers: PeerRequests
    _rule: SecondCopies
    _evict: Callable[[bytes, int], None]
    _background: BackgroundBudget

    def __post_init__(self) -> None:
        self._ledger_index = self._store.ledger_index
        self._throttle = self._background.throttle()
        # By row id, when to offer a row that is to be evicted if refused (`evict_if_refused`).
        self._undecided: dict[int, float] = {}
        # The absent members that were expected back soon, when the last pass began.
        self._expected: set[str] = set()
        # By slot, the disks of the other members that should have its rows.
        self._disks: list[tuple[_Disk, ...]] = [()] * SLOTS
        self.is_leaving = False
        # Whether a row must reach all of those disks. Otherwise one is enough.
        self._needs_all = True
        self.copies = _Copies.COMPLETE
        self.short_slots: set[int] = set()
        self.sole_slots: set[int] = set()
        self.too_large = 0
        self.keeps_last_copies = False
        self._doubted: set[int] = set()  # slots with a new holder, whose rows are not marked yet
        self._pass = Task()
        self._now = self._due = -inf
        self._confirmed = 0

    @property
    def _returns(self) -> bool:
        return stops_with_disk(self._view.me)

    @property
    def _can_offer(self) -> bool:
        store = self._store
        is_readable = store.is_disk_readable
        return self._ledger_index.row_count > 0 and is_readable and not store.is_sealed

    @property
    def lacking(self) -> int:
        """The number of persistent values that may lack a copy, plus one per unexamined slot."""
        lacking = self._ledger_index.worths.lacking.count
        return lacking + len(self._doubted) if self._can_offer else 0

    @property
    def is_busy(self) -> bool:
        return not self._pass.is_idle or bool(self._doubted and self._can_offer)

    def evict_if_refused(self, id: int) -> None:
        """Schedule a recently written value to be offered to peers, and evicted if one is full.

        A peer has evicted either this value or an older one of the same key, and its reply to the
        offer reveals which. If the value stayed here as a single copy, a healthy cluster would not
        be reported as safe.
        """
        # The offer waits, because it could overtake the stream:
        # 1. The replica evicts x = 1, while x = 2 is on its way there.
        # 2. It is offered x, which it lacks and has no room for.
        # 3. This node would evict x = 2, which was just written.
        if len(self._undecided) < MAX_UNDECIDED:
            self._undecided[id] = self._now + YOUNG_S

    def use_holders(self, table: Sequence[tuple[str, ...]]) -> None:
        """Update which other disks should store each slot, and recheck the changed slots.

        A leaving node needs only one copy on a member that stays, which then makes the others.
        """
        view = self._view
        disks = {
            m.id: (m.id, m.incarnation, m.tier(Tier.COLD).generation)
            for m in view.map.members
            if counts_as_copy(m) and m is not view.me
        }
        is_leaving = view.me is None or not takes_parts(view.me)
        needs_all = view.me is not None and counts_as_copy(view.me)
        same = {
            nodes: tuple([disks[node] for node in nodes if node in disks]) for nodes in set(table)
        }
        before, self._disks = self._disks, [same[nodes] for nodes in table]
        self._count_disks(table)
        if (before, self.is_leaving, self._needs_all) == (self._disks, is_leaving, needs_all):
            return
        if needs_all and not self._needs_all:  # one of the holders has confirmed a row, not all
            before = [()] * SLOTS
        for slot, (was, current) in enumerate(zip(before, self._disks, strict=True)):
            # If one copy is enough, it may have been on the holder that has gone.
            if current != was and not (self._needs_all and set(was).issuperset(current)):
                self._doubted.add(slot)
        self.is_leaving = is_leaving
        self._needs_all = needs_all
        self.copies = _Copies.CHECKING
        self._undecided.clear()  # a new holder without room has evicted nothing
        self._pass.cancel()
        self._due = -inf

    def _count_disks(self, table: Sequence[tuple[str, ...]]) -> None:
        view = self._view
        needed = others_needed(view.me, view.map)
        mine = [slot for slot, nodes in enumerate(table) if view.node in nodes]
        self.short_slots = {slot for slot in mine if len(self._disks[slot]) < needed}
        # Without replicas, the stand-ins of a failed disk have got nothing from it.
        is_cut_off = view.map.copies == 1 and not self._store.is_disk_readable
        self.sole_slots = {slot for slot in mine if is_cut_off or not self._disks[slot]}

    def tick(self, now: float) -> None:
        self._now = now
        if not self._ledger_index.row_count:
            self._doubted.clear()
        if not (self._doubted or self._ledger_index.worths.lacking.count):
            self.copies = _Copies.COMPLETE
            self._undecided.clear()
            self._due = min(self._due, now + MIN_PAUSE_S)
        if not self._can_offer or self._ledger_index.unloaded:
            self._pass.cancel()
        elif not self._pass.is_idle:
            self._pass.tick(now)
        elif self.lacking:
            expected = self._rule.expected(now)  # when an outage gets long, more is admitted
            if now >= self._due or expected != self._expected:
                self._expected = expected
                self._pass.start(self._offer_all(), now)

    def _offer_all(self) -> Steps[None]:
        began = self._now
        confirmed = self._confirmed
        worths = self._ledger_index.worths
        self._undecided = {id: at for id, at in self._undecided.items() if worths.get(id)}
        by_band = defaultdict[int, "array[int]"](partial(array, "Q"))
        seen = 0
        for slot in range(SLOTS):
            if slot in self._doubted:
                self._doubted.remove(slot)
                worths.doubt_copies(slot)
            lacking, count = worths.lacking_in(slot)
            for id, band in lacking:
                by_band[band].append(id)
            if (seen := seen + count) >= TURN_ROWS:
                seen = 0
                yield [self._pass.next_tick]
        ids = (id for band in sorted(by_band, reverse=True) for id in by_band[band])
        left = Counter[int]()
        for batch in self._batches(ids):
            yield from self._pass.until(lambda: self._throttle.allows(self._now))
            left.update((yield from self._place((yield from self._keys_of(batch)))))
            if left:
                self.copies = _Copies.LACKING
        self.copies = _Copies.LACKING if left else _Copies.COMPLETE
        self.too_large = left[RowState.TOO_LARGE]
        # Under writes a full disk takes a few rows in each pass, which is no reason for the next.
        gained = self._confirmed - confirmed
        refused = left[RowState.FULL] + self.too_large
        wasted_share = refused / (gained + left.total()) if gained else 1.0
        pause_s = PAUSE_FACTOR * wasted_share * (self._now - began)
        self._due = self._now + min(max(pause_s, MIN_PAUSE_S), MAX_PAUSE_S)

    def _settle(self, id: int) -> None:
        """Stop offering a persistent value to peers.

        The value has all its copies, needs none, or cannot get any.
        """
        self._ledger_index.worths.note_copies(id, is_lacking=False)
        self._background.progress.advance("rows", self.lacking)

    def _batches(self, ids: Iterable[int]) -> Iterator[list[int]]:
        batch = list[int]()
        size_bytes = 0
        for id in ids:
            batch.append(id)
            size_bytes += bytes_in(self._ledger_index.worths.get(id))
            most = min(OFFERED_STEPS * self._throttle.step(self._now).entries, MAX_OFFERED_ROWS)
            if len(batch) >= most or size_bytes >= OFFERED_BYTES:
                yield batch
                batch = []
                size_bytes = 0
        if batch:
            yield batch

    def _keys_of(self, ids: list[int]) -> Steps[dict[bytes, int]]:
        """Read the keys of these persistent entries from disk, and return the entries' ids by key.

        Entries that are unreadable, or need not be offered to other nodes now, are left out.
        """
        ledger = self._ledger_index
        worths = self._ledger_index.worths
        wanted = dict[int, NeedsFetch]()
        for id in ids:
            if not self._disks[id >> ROW_BITS]:
                self._settle(id)
            elif worths.get(id) and self._undecided.get(id, -inf) <= self._now:
                wanted[id] = NeedsFetch(id >> ROW_BITS, address_of(id))
        fetched = Fetched()
        ended = list[float]()
        now = self._now
        reading = Reading([*wanted.values()], fetched, ended.append, now + TIMEOUT_S, heads=True)
        self._reads.start(reading, now)
        yield [self._pass.next_tick]
        yield from self._pass.until(lambda: bool(ended))
        rows = {}
        for id, (slot, address) in wanted.items():
            if isinstance(record := fetched[address], Record):
                current_id, expires = ledger.find(record.key, slot) or (0, 0.0)
                is_cleared = self._store.is_cleared(record.key, slot, record.version)
                if current_id == id and expires > self._now and not is_cleared:
                    rows[record.key] = id
                else:
                    self._settle(id)
        return rows

    def _place(self, rows: dict[bytes, int]) -> Steps[list[int]]:
        """Offer persistent values to peers, and return why each unplaced value still lacks a copy.

        Each reason is a `RowState`. A leaving node offers refused values a second time, flagged as
        the last copy. Unless this disk is going to return, the receiver then makes room for them as
        it would for a client's write.
        """
        undecided = {k: id for k, id in rows.items() if self._undecided.get(id, inf) <= self._now}
        left = yield from self._offer(rows, is_last=False)
        self._decide(undecided, left)
        if not (left and self.is_leaving):
            return [*left.values()]
        left = yield from self._offer({key: rows[key] for key in left}, is_last=True)
        final = NO_ROOM if self._returns else (RowState.TOO_LARGE,)
        for key in [key for key, state in left.items() if state in final]:
            del left[key]  # waiting would not help
            self._settle(rows[key])
            if self._returns:
                self.keeps_last_copies = True
            else:
                self._ledger_index.counts["lost_in_handover"] += 1
        return [*left.values()]

    def _decide(self, rows: dict[bytes, int], left: dict[bytes, int]) -> None:
        """Evict the local copies of recently written values that a peer has refused as it is full.

        ``rows`` maps the keys that `evict_if_refused` scheduled to their ids. ``left`` has the
        peers' reply for each key that still lacks a copy; the refused keys are removed from it.
        """
        ledger = self._ledger_index
        for key, id in rows.items():
            if left.get(key) == RowState.FULL and ledger.is_open:
                del left[key]
                self._confirmed += 1
                # The key may have been written while the offer was under way.
                if (found := ledger.find(key, id >> ROW_BITS)) and found[0] == id:
                    self._evict(key, id >> ROW_BITS)
            if key not in left:
                self._undecided.pop(id, None)

    def _offer(self, rows: dict[bytes, int], is_last: bool) -> Steps[dict[bytes, int]]:
        """Offer these values repeatedly, until the peers have fetched those they want or time out.

        This also keeps the next batch from starting too early.

        Returns:
            By key, the `RowState` of each row that still lacks a copy.
        """
        until = self._now + PATIENCE_S
        left = dict[bytes, int]()
        worths = self._ledger_index.worths
        while rows and self._now < until:
            states = yield from self._ask(rows, is_last)
            for key, id in rows.items():
                left.pop(key, None)
                lacks = states[key] - {RowState.HELD}
                if RowState.HELD in states[key] and not (lacks and self._needs_all):
                    self._settle(id)
                    self._confirmed += 1
                elif worths.get(id):
                    left[key] = min(lacks, default=RowState.LACKING)  # the soonest to change
            wanted = {key: rows[key] for key in left if RowState.WANTED in states[key]}
            if len(wanted) < len(rows):
                until = self._now + PATIENCE_S
            rows = wanted
            again_at = self._now + self._poll_s(rows)
            while rows and self._now < max(again_at, self._throttle.due):
                yield [self._pass.next_tick]
        return left

    def _poll_s(self, rows: dict[bytes, int]) -> float:
        """Return the seconds to wait before asking again whether peers have fetched these values.

        The wait is about half of the time that the transfer is expected to take.
        """
        size_bytes = sum([bytes_in(self._ledger_index.worths.get(id)) for id in rows.values()])
        takes_s = self._throttle.rest_s(work_of(size_bytes, len(rows)), self._now)
        return max(min(takes_s, PATIENCE_S) / 2, POLL_S)

    def _ask(self, rows: dict[bytes, int], is_last: bool) -> Steps[dict[bytes, set[int]]]:
        """Offer persistent values to the peers once, and return their replies (`RowState`) by key.

        A peer that does not reply counts as LACKING. If ``is_last`` says that these are a leaving
        node's last copies, each is offered to only one peer.
        """
        by_node = defaultdict[str, list[bytes]](list)
        worths = self._ledger_index.worths
        for key, id in rows.items():
            disks = self._disks[id >> ROW_BITS] if worths.get(id) else ()
            if is_last:
                disks = disks[:1]
            for node, _, _ in disks:
                by_node[node].append(key)
        calls = []
        for node, keys in by_node.items():
            offered = tuple([worths.get(rows[key]) for key in keys])
            offer = OfferRows(tuple(keys), offered, is_last, self._returns)
            calls.append(ask(self._peers, node, Kind.OFFER_ROWS, offer))
            self._throttle.spend(work_of(checks=len(keys)), self._now)
        replies = yield calls
        # The answers may evict rows, so `tick` must first see that the ledger is still usable.
        yield [self._pass.next_tick]
        states = defaultdict[bytes, set[int]](set)
        for keys, reply in zip(by_node.values(), replies, strict=True):
            said = reply.fields.states if reply and isinstance(reply.fields, RowStates) else b""
            for key, state in zip(keys, said.ljust(len(keys), _LACKING), strict=False):
                states[key].add(state)
        return states
