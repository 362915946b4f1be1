"""Offers this node's valuable persistent entries (rows) to the peers that may lack a copy.

A *pass* offers each such row once. It is a generator (`Steps`), which yields whenever it has to
wait for a later tick or for a reply.

This is the sending side of the copies that `reconciler.py` describes. A pure core.
"""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from tiercluster.cluster.large.placement import counts_as_copy, others_needed, takes_parts
from tiercluster.cluster.protocol.messages import (
    MAX_OFFERED_ROWS,
    Kind,
    OfferRows,
    Reply,
    RowState,
    RowStates,
)
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.background import BackgroundBudget, estimate_work_s
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch
from tiercluster.node.store.ledger.batches import ROW_BITS
from tiercluster.node.store.ledger.ledger_table import address_of_row
from tiercluster.node.store.ledger.worths import bytes_of_worth
from tiercluster.node.store.second_copies import SecondCopies, stops_with_disk
from tiercluster.tiermap import Tier

from .intake import NO_ROOM

# After examining this many rows, a pass finishes the current slot and waits for the next tick.
ROWS_PER_TICK = 8192
MAX_OFFER_BYTES = 16 * 2**20  # of the values in one offer
STEPS_PER_OFFER = 4  # an offer has the rows for so many steps of a repair
POLL_S = 0.05  # between two offers of rows that are on their way
# How long to keep offering a batch if none of its rows arrives at the other holders.
OFFER_TIMEOUT_S = 2.0
MIN_PAUSE_S = 0.5  # between two passes
MAX_PAUSE_S = 300.0
# The pause after a pass is this many times as long as the time wasted on refused rows.
PAUSE_FACTOR = 10
RECENT_WRITE_S = 0.5  # for which a row may be newer than the one that another holder has evicted
# The most recently written values that await `evict_if_refused`. Further ones are kept, and count
# as lacking a copy.
MAX_EVICTION_CANDIDATES = 8192

_LACKING = bytes((RowState.LACKING,))


class _Disk(NamedTuple):
    """Identifies a member's disk: its id, its incarnation and the generation of its cold tier."""

    node: str
    incarnation: str
    generation: int


def _slot_of_row(row_id: int) -> int:
    """Return the slot that is encoded in a row's id."""
    return row_id >> ROW_BITS


def _states_in(reply: Reply | None, key_count: int) -> bytes:
    """Return a `RowState` byte for each offered key; LACKING where the peer has not replied."""
    if reply is None or not isinstance(reply.fields, RowStates):
        return _LACKING * key_count
    return reply.fields.states[:key_count].ljust(key_count, _LACKING)


class CopyStatus(Enum):
    """Whether this node's valuable rows are fully replicated.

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
class Offers:
    """Repeatedly offers other nodes the rows of which they may lack a copy.

    The ``evict`` callback takes a key and its slot. It removes the local copy of an entry that
    another node has evicted.

    Attributes:
        under_replicated_slots: The slots of this node that have too few working disks for their
            copies.
        slots_without_other_disk: The slots whose rows no other member can have.
        too_large_count: How many rows were too large for another holder in the last pass.
        keeps_last_copies: Whether this node is stopping with a valuable row for which no other
            node had room.
    """

    view: MapView
    store: EntryStore
    block_reads: BlockReads
    peers: PeerRequests
    second_copies: SecondCopies
    evict: Callable[[bytes, int], None]
    background: BackgroundBudget

    def __post_init__(self) -> None:
        self._ledger_index = self.store.ledger_index
        self._throttle = self.background.throttle()

        # By slot, the disks of the other members that should have copies of its rows.
        self._other_disks: list[tuple[_Disk, ...]] = [()] * SLOTS
        self.is_leaving = False  # whether this node is stopping, or giving up its disk
        self._needs_all_disks = True  # False if a copy on one other disk is enough
        self._slots_to_recheck: set[int] = set()  # slots with a new disk, which may lack any row

        # A pass offers every row that may lack a copy once. It is spread over many ticks.
        self._current_pass = Task()
        self._now = -inf  # the time of the current tick
        self._next_pass_at = -inf
        self._members_expected_back: set[str] = set()  # who was briefly away when the pass began
        self._settled_row_count = 0  # rows that have got their copies, or were evicted here too

        # Rows to evict here if a full peer refuses them: by row id, when to offer each.
        self._eviction_candidates: dict[int, float] = {}

        # What the node's status reports about the copies.
        self.copy_status = CopyStatus.COMPLETE
        self.under_replicated_slots: set[int] = set()
        self.slots_without_other_disk: set[int] = set()
        self.too_large_count = 0
        self.keeps_last_copies = False

    @property
    def _will_return(self) -> bool:
        """Whether this node is only stopping, and will be back with its disk."""
        return stops_with_disk(self.view.me)

    @property
    def _can_offer(self) -> bool:
        store = self.store
        is_readable = store.is_disk_readable
        return self._ledger_index.row_count > 0 and is_readable and not store.is_frozen_for_shutdown

    @property
    def rows_to_copy(self) -> int:
        """The number of rows that may lack a copy, plus one per unexamined slot."""
        if not self._can_offer:
            return 0
        return self._ledger_index.worths.lacking.count + len(self._slots_to_recheck)

    @property
    def is_busy(self) -> bool:
        return not self._current_pass.is_idle or bool(self._slots_to_recheck and self._can_offer)

    def evict_if_refused(self, row_id: int) -> None:
        """Schedule a recently written value to be offered to peers, and evicted if one is full.

        A peer has evicted either this value or an older one of the same key, and its reply to the
        offer reveals which. If the value stayed here as a single copy, a healthy cluster would not
        be reported as safe.
        """
        # The offer waits, because it could overtake the stream:
        # 1. The replica evicts x = 1, while x = 2 is on its way there.
        # 2. It is offered x, which it lacks and has no room for.
        # 3. This node would evict x = 2, which was just written.
        if len(self._eviction_candidates) < MAX_EVICTION_CANDIDATES:
            self._eviction_candidates[row_id] = self._now + RECENT_WRITE_S

    def use_holders(self, holders_by_slot: Sequence[tuple[str, ...]]) -> None:
        """Update which other disks should have copies of each slot's rows, for a new tier map.

        ``holders_by_slot`` lists the nodes that store each slot. If the disks have changed, the
        offers start over, because a new disk may be missing any row.
        """
        previous_disks = self._other_disks

        # Find, for each slot, the disks of its other holders that count as a copy.
        disk_by_node = {
            member.id: _Disk(member.id, member.incarnation, member.tier(Tier.COLD).generation)
            for member in self.view.map.members
            if counts_as_copy(member) and member is not self.view.me
        }

        # Many slots have the same holders, so each tuple of disks is built only once.
        disks_by_holders = {
            holders: tuple(disk_by_node[node] for node in holders if node in disk_by_node)
            for holders in set(holders_by_slot)
        }
        self._other_disks = [disks_by_holders[holders] for holders in holders_by_slot]

        # Find this node's slots that have too few copies on other disks, or none at all.
        view = self.view
        held_slots = [slot for slot, holders in enumerate(holders_by_slot) if view.node in holders]

        needed_disks = others_needed(view.me, view.map)
        self.under_replicated_slots = {
            slot for slot in held_slots if len(self._other_disks[slot]) < needed_disks
        }

        # In a cluster without replicas, other disks take over the slots of a failed disk. But they
        # cannot copy its rows while it is unreadable, so they do not count.
        are_rows_stranded = view.map.copies == 1 and not self.store.is_disk_readable
        self.slots_without_other_disk = {
            slot for slot in held_slots if are_rows_stranded or not self._other_disks[slot]
        }

        # Normally each row must reach all the other disks. If our own disk is going away, one other
        # disk is enough, because that member then makes the remaining copies.
        me = self.view.me
        is_leaving = me is None or not takes_parts(me)  # It stops, or its disk is not usable.
        needs_all_disks = me is not None and counts_as_copy(me)

        has_new_role = is_leaving != self.is_leaving or needs_all_disks != self._needs_all_disks
        if not has_new_role and previous_disks == self._other_disks:
            return

        was_one_disk_enough = not self._needs_all_disks
        if needs_all_disks and was_one_disk_enough:
            # Any of the other disks may have been left out so far, so treat them all as new.
            previous_disks = [()] * SLOTS

        # Start over, and queue the slots whose values may now be missing on another disk.
        disk_pairs = zip(previous_disks, self._other_disks, strict=True)
        for slot, (previous, current) in enumerate(disk_pairs):
            if current == previous:
                continue

            # If every disk had to have each row, only a new disk can be missing any. If one copy
            # was enough, that copy may have been on a disk that has gone.
            has_new_disk = not set(previous).issuperset(current)
            if has_new_disk or not self._needs_all_disks:
                self._slots_to_recheck.add(slot)

        self.copy_status = CopyStatus.CHECKING
        self._eviction_candidates.clear()  # A new disk has not evicted any of these rows.
        self._current_pass.cancel()
        self._next_pass_at = -inf

        self.is_leaving = is_leaving
        self._needs_all_disks = needs_all_disks

    def tick(self, now: float) -> None:
        """Keep offering the rows that may be missing a copy on another node.

        A pass offers each such row once. This continues the current pass, or starts a new one.
        """
        self._now = now
        self._note_if_all_copied(now)

        is_ledger_loading = bool(self._ledger_index.unloaded_slots)
        if is_ledger_loading or not self._can_offer:
            self._current_pass.cancel()
        elif not self._current_pass.is_idle:
            self._current_pass.tick(now)
        elif self.rows_to_copy:
            # While a member is briefly away, full peers refuse copies. So end the pause early if
            # such a member has come or gone.
            expected_back = self.second_copies.members_expected_back(now)
            if now >= self._next_pass_at or expected_back != self._members_expected_back:
                self._members_expected_back = expected_back
                self._current_pass.start(self._offer_all(), now)

    def _note_if_all_copied(self, now: float) -> None:
        """Record that all rows have their copies, if nothing is left to offer."""
        ledger = self._ledger_index
        if ledger.row_count == 0:
            self._slots_to_recheck.clear()
        if self._slots_to_recheck or ledger.worths.lacking.count > 0:
            return

        self.copy_status = CopyStatus.COMPLETE
        self._eviction_candidates.clear()
        self._next_pass_at = min(self._next_pass_at, now + MIN_PAUSE_S)

    def _offer_all(self) -> Steps[None]:
        """Offer the other nodes each row that they may be missing, the most valuable rows first.

        This generator is one pass through the rows. It yields whenever it has to wait, for the disk
        or for a reply, and is resumed at a later tick.
        """
        started_at = self._now
        settled_before = self._settled_row_count

        # Forget the candidates for eviction whose rows no longer exist.
        worths = self._ledger_index.worths
        self._eviction_candidates = {
            row_id: offer_at
            for row_id, offer_at in self._eviction_candidates.items()
            if worths.get(row_id)
        }

        row_ids = yield from self._find_rows_to_offer()
        failures = Counter[int]()  # how many rows still lack a copy, by the reason (a `RowState`)
        for batch in self._split_into_batches(row_ids):
            yield from self._current_pass.until(lambda: self._throttle.allows(self._now))
            row_ids_by_key = yield from self._read_keys(batch)
            reasons = yield from self._offer_batch(row_ids_by_key)
            failures.update(reasons)
            if failures:  # Report this at once, because a pass can take long.
                self.copy_status = CopyStatus.LACKING

        self.copy_status = CopyStatus.LACKING if failures else CopyStatus.COMPLETE
        self.too_large_count = failures[RowState.TOO_LARGE]

        # The more rows were refused, the later the next pass. Otherwise a peer with a full disk
        # would be offered the same rows over and over.
        duration_s = self._now - started_at
        settled_count = self._settled_row_count - settled_before
        if settled_count:
            # Under writes, even a full disk takes a few rows in each pass. So look at the share of
            # the rows that were refused, and not only at whether any row was taken.
            refused_count = failures[RowState.FULL] + failures[RowState.TOO_LARGE]
            wasted_share = refused_count / (settled_count + failures.total())
        else:
            wasted_share = 1.0

        pause_s = PAUSE_FACTOR * wasted_share * duration_s
        self._next_pass_at = self._now + min(max(pause_s, MIN_PAUSE_S), MAX_PAUSE_S)

    def _find_rows_to_offer(self) -> Steps[Iterator[int]]:
        """Return the ids of the rows that may be missing a copy, the most valuable first.

        The scan pauses until the next tick after about ROWS_PER_TICK rows, to let requests through.
        """
        worths = self._ledger_index.worths
        # Sorting all rows would be slow, so group them by band, a rough grade of their value.
        # Arrays keep the many ids compact.
        ids_by_band = defaultdict[int, "array[int]"](lambda: array("Q"))
        rows_since_pause = 0

        for slot in range(SLOTS):
            if slot in self._slots_to_recheck:  # It has a new replica, which may lack any row.
                self._slots_to_recheck.remove(slot)
                worths.mark_slot_lacking(slot)

            rows_to_offer, examined_count = worths.lacking_in(slot)
            for row_id, band in rows_to_offer:
                ids_by_band[band].append(row_id)

            rows_since_pause += examined_count
            if rows_since_pause >= ROWS_PER_TICK:
                rows_since_pause = 0
                yield [self._current_pass.next_tick]

        return (
            row_id for band in sorted(ids_by_band, reverse=True) for row_id in ids_by_band[band]
        )

    def _stop_offering(self, row_id: int) -> None:
        """Stop offering a row, because it has all its copies, needs none, or cannot get any."""
        self._ledger_index.worths.note_copies(row_id, is_lacking=False)
        self.background.progress.advance("rows", self.rows_to_copy)

    def _split_into_batches(self, row_ids: Iterable[int]) -> Iterator[list[int]]:
        """Group rows into batches that are small enough for one offer."""
        batch: list[int] = []
        size_bytes = 0
        for row_id in row_ids:
            batch.append(row_id)
            size_bytes += bytes_of_worth(self._ledger_index.worths.get(row_id))

            # The size of a step depends on the load, which may change between two batches.
            rows_per_step = self._throttle.batch_limits(self._now).entries
            max_rows = min(STEPS_PER_OFFER * rows_per_step, MAX_OFFERED_ROWS)
            if len(batch) >= max_rows or size_bytes >= MAX_OFFER_BYTES:
                yield batch
                batch = []
                size_bytes = 0

        if batch:
            yield batch

    def _read_keys(self, row_ids: list[int]) -> Steps[dict[bytes, int]]:
        """Read the keys of these rows from disk, and return the rows' ids by key.

        Rows that are unreadable, or need not be offered now, are left out.
        """
        # Find where on disk the rows are that should be offered now.
        locations: dict[int, NeedsFetch] = {}
        for row_id in row_ids:
            slot = _slot_of_row(row_id)
            if not self._other_disks[slot]:
                self._stop_offering(row_id)  # No other disk could take a copy.
                continue

            still_exists = bool(self._ledger_index.worths.get(row_id))
            # A row can be offered at once, unless `evict_if_refused` has set a time for it.
            earliest_offer_at = self._eviction_candidates.get(row_id, -inf)
            if still_exists and earliest_offer_at <= self._now:
                locations[row_id] = NeedsFetch(slot, address_of_row(row_id))

        # Read their keys and metadata.
        fetched = Fetched()
        finish_times: list[float] = []  # gets its only item when the read has finished
        reading = Reading(
            list(locations.values()),
            fetched,
            finish_times.append,
            self._now + DEFAULT_READ_TIMEOUT_S,
            metadata_only=True,
        )
        self.block_reads.start(reading, self._now)

        # Pause this generator for at least one tick, and then until the disk has answered.
        yield [self._current_pass.next_tick]
        yield from self._current_pass.until(lambda: bool(finish_times))

        ids_by_key = {}
        for row_id, (slot, address) in locations.items():
            record = fetched[address]
            if not isinstance(record, Record):
                continue  # The read has failed.

            if self._is_current(record, slot, row_id):
                ids_by_key[record.key] = row_id
            else:
                self._stop_offering(row_id)

        return ids_by_key

    def _is_current(self, record: Record, slot: int, row_id: int) -> bool:
        """Return whether a row from disk is still current: not replaced, deleted or expired."""
        current_row = self._ledger_index.find(record.key, slot)
        is_cleared = self.store.is_hidden_by_tombstone(record.key, slot, record.version)
        if current_row is None or is_cleared:
            return False

        current_id, expires = current_row
        return current_id == row_id and expires > self._now

    def _offer_batch(self, rows: dict[bytes, int]) -> Steps[list[int]]:
        """Offer a batch of rows to the other nodes that should have copies.

        Args:
            rows: The rows' ids, by key.

        Returns:
            One reason (a `RowState`) for each row that is still missing a copy.
        """
        # A peer has reported evicting the keys that `evict_if_refused` has scheduled. If it now
        # refuses those rows for lack of room, they are evicted here too, so that a value has all
        # its copies or none.
        scheduled_at = self._eviction_candidates
        rows_to_evict_if_refused = {
            key: row_id
            for key, row_id in rows.items()
            if row_id in scheduled_at and scheduled_at[row_id] <= self._now
        }

        reason_by_key = yield from self._offer_until_fetched(rows, are_last_copies=False)

        # Give up the scheduled rows that a full peer has refused.
        ledger = self._ledger_index
        for key, row_id in rows_to_evict_if_refused.items():
            if reason_by_key.get(key) == RowState.FULL and ledger.is_open:
                del reason_by_key[key]
                self._settled_row_count += 1
                self._evict_unless_rewritten(key, row_id)

            if key not in reason_by_key:
                self._eviction_candidates.pop(row_id, None)

        # A node that is leaving tries again, and tells the peers that no other copy will remain.
        if reason_by_key and self.is_leaving:
            uncopied_rows = {key: rows[key] for key in reason_by_key}
            reason_by_key = yield from self._offer_last_copies(uncopied_rows)

        return list(reason_by_key.values())

    def _offer_last_copies(self, rows: dict[bytes, int]) -> Steps[dict[bytes, int]]:
        """As a leaving node, offer refused rows again, and say that they are the last copies.

        The receiver then evicts other values to make room: any values, or just cheap ones if this
        node is only restarting. ``rows`` has the rows' ids by key.

        Returns:
            By key, the peer's reply (a `RowState`) for each row that is worth offering again later.
        """
        failures = yield from self._offer_until_fetched(rows, are_last_copies=True)

        # If this node is only restarting, rows that found no room can wait on its disk. If it is
        # leaving for good, it keeps trying, except with rows that are too large ever to fit.
        hopeless_states = NO_ROOM if self._will_return else (RowState.TOO_LARGE,)
        hopeless_keys = [key for key, state in failures.items() if state in hopeless_states]
        for key in hopeless_keys:
            del failures[key]
            self._stop_offering(rows[key])
            if self._will_return:
                self.keeps_last_copies = True
            else:
                self._ledger_index.counts["lost_in_handover"] += 1

        return failures

    def _evict_unless_rewritten(self, key: bytes, row_id: int) -> None:
        """Evict a row, unless its key was written again while the row was being offered."""
        slot = _slot_of_row(row_id)
        current_row = self._ledger_index.find(key, slot)
        if current_row is None:
            return

        current_id, _expires = current_row
        if current_id == row_id:
            self.evict(key, slot)

    def _offer_until_fetched(
        self, rows: dict[bytes, int], are_last_copies: bool
    ) -> Steps[dict[bytes, int]]:
        """Offer rows repeatedly, until the peers have fetched those that they want.

        A peer that lacks a row replies WANTED, and fetches the row in the background. Repeating the
        offer shows whether the row has arrived. This gives up after a time without progress.

        Args:
            rows: The rows' ids, by key.
            are_last_copies: Whether these are the last copies of a node that is leaving.

        Returns:
            By key, the peers' reply (a `RowState`) for each value that is still missing a copy.
        """
        failures: dict[bytes, int] = {}
        give_up_at = self._now + OFFER_TIMEOUT_S

        while rows and self._now < give_up_at:
            replies = yield from self._offer_once(rows, are_last_copies)
            new_failures = self._process_replies(rows, replies)

            # For each row, only the reply to the latest offer counts.
            for key in rows:
                failures.pop(key, None)
            failures.update(new_failures)

            # Go on only with the rows that a peer is still fetching.
            rows_being_fetched = {
                key: rows[key] for key in new_failures if RowState.WANTED in replies[key]
            }
            has_made_progress = len(rows_being_fetched) < len(rows)
            if has_made_progress:
                give_up_at = self._now + OFFER_TIMEOUT_S

            rows = rows_being_fetched
            if rows:
                yield from self._wait_for_fetching(rows)

        return failures

    def _wait_for_fetching(self, rows: dict[bytes, int]) -> Steps[None]:
        """Give the peers time to fetch these rows, and wait until more background work is due."""
        # Wait about half of the time that the transfer is expected to take.
        worths = self._ledger_index.worths
        size_bytes = sum(bytes_of_worth(worths.get(row_id)) for row_id in rows.values())
        transfer_s = self._throttle.pause_s(estimate_work_s(size_bytes, len(rows)), self._now)
        ask_again_at = self._now + max(min(transfer_s, OFFER_TIMEOUT_S) / 2, POLL_S)

        while self._now < max(ask_again_at, self._throttle.next_batch_at):
            yield [self._current_pass.next_tick]

    def _process_replies(
        self, rows: dict[bytes, int], replies: dict[bytes, set[int]]
    ) -> dict[bytes, int]:
        """Stop offering the rows that now have enough copies, and return why the others do not.

        A peer replies HELD if it has the row. Any other reply is a reason why it does not.

        Args:
            rows: The ids of the rows that were offered, by key.
            replies: By key, the different replies (`RowState`) that the peers gave.
        """
        failures: dict[bytes, int] = {}
        for key, row_id in rows.items():
            states = replies[key]
            if self._needs_all_disks:
                has_enough_copies = states == {RowState.HELD}
            else:
                has_enough_copies = RowState.HELD in states

            if has_enough_copies:
                self._stop_offering(row_id)
                self._settled_row_count += 1
            elif self._ledger_index.worths.get(row_id):  # The row still exists.
                # Keep the reason that is likely to go away soonest. In ascending order, they are
                # WANTED, LACKING, FULL and TOO_LARGE.
                reasons = states - {RowState.HELD}
                failures[key] = min(reasons, default=RowState.LACKING)

        return failures

    def _offer_once(
        self, rows: dict[bytes, int], are_last_copies: bool
    ) -> Steps[dict[bytes, set[int]]]:
        """Offer rows to the peers once, and return their replies (`RowState`) by key.

        An offer names each key and its worth, but not its value. ``rows`` has the rows' ids by key.
        With ``are_last_copies``, this node is leaving and may have the only copies.
        """
        worths = self._ledger_index.worths

        # Choose the keys to offer to each peer. A last copy is offered to only one peer.
        keys_by_node = defaultdict[str, list[bytes]](list)
        for key, row_id in rows.items():
            if not self._ledger_index.worths.get(row_id):
                continue  # The row no longer exists.

            disks = self._other_disks[_slot_of_row(row_id)]
            if are_last_copies:
                disks = disks[:1]
            for disk in disks:
                keys_by_node[disk.node].append(key)

        requests = []
        for node, keys in keys_by_node.items():
            offered_worths = tuple(worths.get(rows[key]) for key in keys)
            offer = OfferRows(
                tuple(keys), offered_worths, are_last_copies, returns=self._will_return
            )
            requests.append(ask(self.peers, node, Kind.OFFER_ROWS, offer))
            self._throttle.spend(estimate_work_s(checks=len(keys)), self._now)

        replies = yield requests

        # The caller may evict rows because of these replies, which it must not do if our disk has
        # failed meanwhile. So wait for the next tick, which cancels this pass in that case.
        yield [self._current_pass.next_tick]

        states_by_key = defaultdict[bytes, set[int]](set)
        for keys, reply in zip(keys_by_node.values(), replies, strict=True):
            for key, state in zip(keys, _states_in(reply, len(keys)), strict=True):
                states_by_key[key].add(state)

        return states_by_key
