"""Runs backfills, which copy a slot's existing entries to a node that is missing them.

The slot's owner runs each job, for a replica or for itself (_THIS_NODE). It lists the keys a page
at a time, and then copies their values. A position is a key's rank in an order that all nodes
share: its slot, followed by its hash.

An owner sends entries to a replica, or fetches its own from the replicas.

    for a replica that asks:  what it has (`check`) --> a page of the other keys --> into its stream
    for itself:               a page of the replicas' keys --> those that it lacks --> stored
    a repair, which goes first:  the valuable keys that a holder has asked for (`reconciler`)

Keys and entries are looked up as for a client, so an owner that is incomplete itself passes on what
its other replicas have. Writes made meanwhile reach a replica through the same stream. A page waits
while too much is unconfirmed, or the receiver's disk is busy. If either node has clients, only one
small step is in the stream at a time, and the next waits for both nodes' budgets (`background`).

A backfill waits for a tier that is out of service, and after a while skips it. The tier's entries
stay, and the other holders are backfilled again if it returns with them (`returns`).

`entries.walk` defines the order of the positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import cast

from tiercluster.cluster.protocol.messages import Pressure
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tasks import Call, Done, Steps, Task
from tiercluster.node.common.tier_index import GONE, HOT, REMOTE
from tiercluster.node.store.background import (
    QUIET_S,
    BackgroundBudget,
    BatchLimits,
    batch_limits_of,
    estimate_work_s,
)
from tiercluster.node.store.entries.entry_store import (
    TIER_OUT_OF_SERVICE,
    TRY_LATER,
    EntryStore,
    Fetched,
    Found,
    Keys,
    Unknown,
)
from tiercluster.node.store.entries.lookup import Lookup, Outcome, Query
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.walk import END_OF_SCAN, Listing, Walk
from tiercluster.values.encodings import PERSISTENT

from .check import DiskComparison, DiskComparisons, SharedEntry
from .intake import MAX_WANTED, CopyAdmission
from .positions import join_position, split_position
from .replica_reads import ReplicaReads
from .sender import ReplicationSender

MAX_AHEAD_BYTES = 4 * 2**20  # unconfirmed in the stream, so that writes do not wait long
# How long to wait for a tier that is out of service, because it may have the only copies.
OUTAGE_S = 30.0
# The time between two searches for this node's incomplete slots, unless it loses more entries.
SEARCH_INTERVAL_S = 0.25
PAGE_OVERHEAD_S = 0.0005  # the work of listing a page, beside that for each key
PAUSE_S = 0.05  # after a page that could not be read
PAUSE_AFTER_REPAIR_S = 0.2  # for which a backfill waits after a repair, as more are likely to come

_THIS_NODE = ""  # the node of the job in which the owner backfills itself
_BEFORE_FIRST_TICK = 0.0  # as the time at which a job starts, since it begins by waiting
_READ_TIMEOUT_S = 2 * DEFAULT_READ_TIMEOUT_S  # for the lookup of one step's values


@dataclass(slots=True, eq=False)
class _BackfillJob:
    """The progress of copying missing entries to one node, a page of keys at a time.

    Attributes:
        node: The replica that receives the copies, or _THIS_NODE.
        epoch: The number of the replication stream in which the copies are sent.
        loss_numbers: The slots still to copy. Each has the receiver's loss number at the time of
            the request, because the copying repairs only earlier losses.
        page_slots: The slots of the current page.
        position: Where the current page ends, and the next one begins.
        requested_keys: In a repair, which has no slots, the keys that are still to be copied.
        comparison: What the replica already has of this page, and perhaps of the next ones.
        task: Takes the steps. It is given a tick only when the next step is allowed.
        next_step_at: The earliest time for the next step.
        uncharged_work_s: The estimated seconds of work in the current step that have not yet been
            charged to the time budget for background work.
    """

    node: str
    epoch: int
    loss_numbers: dict[int, int] = field(default_factory=dict)
    page_slots: list[int] = field(default_factory=list)
    position: int = 0
    requested_keys: dict[bytes, None] = field(default_factory=dict)
    comparison: DiskComparison | None = None
    task: Task = field(default_factory=Task)
    next_step_at: float = 0.0
    uncharged_work_s: float = 0.0


def _start_of(slot: int) -> int:
    """Return the first position of a slot, in the order in which keys are listed."""
    return join_position(slot, key_hash=0)


@dataclass(kw_only=True, eq=False, repr=False)
class Backfill(Job):
    """Copies missing entries of the slots that this node owns, to or from their replicas.

    At most one backfill runs for each receiving node.

    Attributes:
        copied_entries: How many entries were copied, in either direction.
        copied_bytes: The total size of their values.
    """

    store: EntryStore
    tiering: Tiering
    lookup: Lookup
    walk: Walk
    replica_reads: ReplicaReads
    sender: ReplicationSender
    comparisons: DiskComparisons
    background: BackgroundBudget
    intake: CopyAdmission

    def __post_init__(self) -> None:
        self._completeness = self.store.completeness
        self._throttle = self.background.throttle()

        # The running jobs, by receiving node. A backfill copies whole slots, and a repair copies
        # single keys that the node has asked for.
        self._backfills: dict[str, _BackfillJob] = {}
        self._repairs: dict[str, _BackfillJob] = {}

        # A backfill waits for a failed storage tier, but only for a limited time after this.
        self._all_tiers_readable_at = 0.0

        # This node searches for its own incomplete slots periodically, and whenever it loses
        # entries. The store's loss number counts those losses.
        self._next_search_at = 0.0
        self._loss_number_at_last_search = 0

        # Totals for the node's metrics.
        self.copied_entries = 0
        self.copied_bytes = 0

    def begin(self, node: str, slots: tuple[int, ...], loss_number: int) -> None:
        """Schedule the copying of these slots to ``node``; `tick` does the work.

        The receiver counts how often it has lost entries, and sends that count as ``loss_number``.
        The number is sent back when a slot is finished. If the count has risen by then, the
        receiver knows that it needs another backfill.
        """
        stream_epoch = self.sender.epoch(node)
        job = self._backfills.get(node)
        if job is None or job.epoch != stream_epoch:  # A job ends with its replication stream.
            if job is not None:
                job.task.cancel()
            job = _BackfillJob(node, stream_epoch)
            self._backfills[node] = job
            job.task.start(self._run_backfill(job), _BEFORE_FIRST_TICK)

        # A slot whose copying has already started keeps its earlier number. Otherwise:
        # 1. We send half of the slot. The receiver loses those entries, and asks again.
        # 2. We send the other half, and report the slot as copied under the new number.
        # 3. The receiver takes the slot for complete, although the first half is missing.
        slots_being_compared = job.comparison.replica_versions if job.comparison else ()
        unstarted_slots = set(slots).difference(job.page_slots, slots_being_compared)
        for slot in unstarted_slots:
            job.loss_numbers[slot] = loss_number

        self.sender.note_room(node)  # A node asks only while it has room for entries.

    def repair(self, node: str, keys: Sequence[bytes]) -> None:
        """Schedule the copying of these keys to a replica, or to this node if ``node`` is empty.

        Keys beyond the limit MAX_WANTED are dropped, and the receiver will ask for them again.
        """
        if node != _THIS_NODE and not self.sender.epoch(node):
            return  # There is no stream to that replica.

        job = self._repairs.get(node)
        if job is None:
            job = _BackfillJob(node, epoch=0)
            self._repairs[node] = job
            job.task.start(self._run_repair(job), _BEFORE_FIRST_TICK)

        room = max(MAX_WANTED - len(job.requested_keys), 0)
        job.requested_keys |= dict.fromkeys(keys[:room])

    def stop(self) -> None:
        """Cancel all copying in progress, as when the owners or replicas have changed.

        Nodes that still lack entries will ask again.
        """
        for job in (*self._backfills.values(), *self._repairs.values()):
            job.task.cancel()
        self._backfills.clear()
        self._repairs.clear()
        self._next_search_at = 0.0

    @property
    def is_busy(self) -> bool:
        return bool(self._backfills or self._repairs)

    def is_ready(self, now: float) -> bool:
        """Whether a backfill can take a step now, so that the shard should not sleep."""
        jobs = [*self._backfills.values(), *self._repairs.values()]
        return any(self._can_take_step(job, now) for job in jobs)

    def skips_failed_tiers(self, now: float) -> bool:
        """Return whether backfills should skip the entries in this node's failed tiers.

        They do after waiting OUTAGE_S for those tiers, or once other members hold the copies in
        place of this node's disk.
        """
        return (
            self.store.tier_health.is_disk_excluded or now > self._all_tiers_readable_at + OUTAGE_S
        )

    def _receiver_pressure(self, job: _BackfillJob) -> int:
        """Return the back-pressure flags (busy, no room) of the node that receives the copies."""
        return self.sender.pressure_of(job.node) if job.node else self.tiering.pressure

    def _can_take_step(self, job: _BackfillJob, now: float) -> bool:
        """Return whether a job's previous step has ended, and its receiver is ready for more."""
        sender = self.sender
        if not job.task.awaits_tick:
            return False
        if now < job.next_step_at or now < sender.backfill_paused_until(job.node):
            return False

        # Clients' writes queue behind the copies, so only one step may be in the stream at a time.
        if sender.has_copies_ahead(job.node) and self._competes_with_clients(job, now):
            return False

        is_receiver_busy = self._receiver_pressure(job) & Pressure.BUSY
        return not is_receiver_busy and sender.backlog(job.node) < MAX_AHEAD_BYTES

    def _competes_with_clients(self, job: _BackfillJob, now: float) -> bool:
        """Return whether this node or the job's receiver is serving clients."""
        has_asked_to_rest = now < self.sender.backfill_paused_until(job.node) + QUIET_S
        return has_asked_to_rest or self.background.has_clients(now)

    def _step_limits(self, job: _BackfillJob, now: float) -> BatchLimits:
        """Return how much the job may copy in one step, which is less while clients are served."""
        if self.background.has_clients(now):
            return self._throttle.batch_limits(now)
        # If the receiver has clients, this node cannot tell how many.
        return batch_limits_of(is_small=self._competes_with_clients(job, now))

    def _charge_for_step(self, job: _BackfillJob, now: float) -> None:
        """Charge the job's last step to the background time budget, and delay the next step."""
        job.next_step_at = max(job.next_step_at, self._throttle.spend(job.uncharged_work_s, now))
        job.uncharged_work_s = 0.0

    def tick(self, now: float) -> None:
        """Advance each backfill and each repair by one step, and drop the finished ones."""
        if not self.store.has_entries_out:
            self._all_tiers_readable_at = now

        if self._completeness.incomplete and _THIS_NODE not in self._backfills:
            self._begin_own_backfill(now)

        # A repair goes first, because the keys that a node has asked for are valuable.
        for job in list(self._repairs.values()):
            backfill = self._backfills.get(job.node)
            if backfill is not None:
                # Pause the backfill. It must then ask again which entries the node already has.
                backfill.next_step_at = now + PAUSE_AFTER_REPAIR_S
                backfill.comparison = None

            is_still_replica = job.node == _THIS_NODE or self.sender.epoch(job.node) != 0
            is_done = not job.requested_keys and job.task.awaits_tick and now >= job.next_step_at
            if is_done or not is_still_replica:
                self._repairs.pop(job.node).task.cancel()
            elif self._can_take_step(job, now):
                job.task.tick(now)

        for job in list(self._backfills.values()):
            is_receiver_full = self._receiver_pressure(job) & Pressure.NO_ROOM
            is_same_stream = job.epoch > 0 and job.epoch == self.sender.epoch(job.node)
            has_stream = job.node == _THIS_NODE or is_same_stream
            if not job.loss_numbers or is_receiver_full or not has_stream:
                self._backfills.pop(job.node).task.cancel()
            elif self._can_take_step(job, now):
                job.task.tick(now)

    def _run_repair(self, job: _BackfillJob) -> Steps[None]:
        """Copy the keys that a node has asked for, a batch in each step."""
        task = job.task
        while True:
            yield [task.next_tick]
            batch_size = self._step_limits(job, task.now).entries
            keys = [(key, slot_of(key)) for key in islice(job.requested_keys, batch_size)]
            outcomes = yield from self._look_up(job, keys, fetched={}, is_repair=True)

            # A key that could not be read stays in the queue. But if no key at all could be read,
            # give up on the batch. The receiver has to ask again.
            is_giving_up = all(outcome is TRY_LATER for outcome in outcomes)
            keys_in_flight = self._keys_in_flight()
            for (key, slot), outcome in zip(keys, outcomes, strict=True):
                if is_giving_up or outcome is not TRY_LATER:
                    del job.requested_keys[key]
                if not self.store.owned[slot] or not isinstance(outcome, Found):
                    continue  # The slot has moved away, or the entry is missing or unreadable.

                # If this node repairs itself, it needs only the values that came from a replica.
                if job.node != _THIS_NODE or outcome.tier_index == REMOTE:
                    self._copy_entry(job, key, slot, outcome, keys_in_flight, task.now)

            self._charge_for_step(job, task.now)
            self.tiering.make_room(task.now)

    def _look_up(
        self, job: _BackfillJob, keys: Keys, fetched: Fetched, *, is_repair: bool
    ) -> Steps[list[Outcome]]:
        """Read as many of these entries as one step allows, locally or from the replicas.

        ``fetched`` has the records that were just read from the disk, and need not be read again.
        """

        def run(done: Done, now: float) -> None:
            query = Query(
                keys,
                on_outcomes=done,
                origin=None,
                until=now + _READ_TIMEOUT_S,
                max_bytes=self._step_limits(job, now).size_bytes,
                fetched=fetched,
                asks_replicas_if_absent=is_repair,
                reports_out_of_service=not is_repair,
                is_background=True,
            )
            self.lookup.run(query, now)

        (outcomes,) = yield [run]
        return cast("list[Outcome]", outcomes)

    def _keys_in_flight(self) -> set[bytes]:
        """Return the keys whose last change may be missing on some holder, or on its disk."""
        keys, _clears = self.sender.changes_in_flight()
        return set(keys)

    def _begin_own_backfill(self, now: float) -> None:
        """Start to fetch from the replicas what is missing in the slots that this node owns."""
        # The search for such slots is slow. While clients are being served, it therefore runs only
        # periodically, or when this node has just lost entries.
        completeness = self._completeness
        has_lost_entries = completeness.loss_number != self._loss_number_at_last_search
        is_due = has_lost_entries or now >= self._next_search_at
        if not is_due and self.background.has_clients(now):
            return
        self._next_search_at = now + SEARCH_INTERVAL_S
        self._loss_number_at_last_search = completeness.loss_number

        incomplete_slots = [slot for slot in completeness.incomplete if self.store.owned[slot]]
        if not incomplete_slots:
            return

        # A slot without replicas has nothing to fetch, so it is as complete as it can get.
        slots_without_replicas = [
            slot for slot in incomplete_slots if not self.replica_reads.exist(slot)
        ]
        completeness.complete_without_source(slots_without_replicas)

        slots_to_fetch = set(incomplete_slots).intersection(completeness.slots_to_backfill(now))
        if slots_to_fetch:
            self.begin(_THIS_NODE, tuple(slots_to_fetch), completeness.loss_number)

    def _run_backfill(self, job: _BackfillJob) -> Steps[None]:
        """List the keys of the job's slots a page at a time, and copy each page.

        Each pass through the loop is one step. A repair may discard ``job.comparison`` in between.
        """
        task = job.task
        while True:
            yield [task.next_tick]
            limits = self._step_limits(job, task.now)

            # Take the slots that are still to be copied, from the job's position onwards. If all
            # of them lie before it, start from the beginning.
            current_slot, _key_hash = split_position(job.position)
            job.page_slots = sorted(slot for slot in job.loss_numbers if slot >= current_slot)
            if not job.page_slots:
                job.position = 0
                job.comparison = None
                job.page_slots = sorted(job.loss_numbers)

            list_keys: Call
            comparison = job.comparison
            if job.node == _THIS_NODE:
                fetched: Fetched = {}
                list_keys = partial(
                    self.replica_reads.keys,
                    b"",
                    job.page_slots,
                    job.position,
                    max_entries=limits.entries,
                )
            elif comparison is None or not comparison.slots.issuperset(job.page_slots):
                # A replica may still have many entries on its disk. Ask it for their versions.
                request = self.comparisons.request_versions
                (job.comparison,) = yield [partial(request, job.node, job.page_slots, job.position)]
                job.next_step_at = task.now if job.comparison else task.now + PAUSE_S
                continue
            elif comparison.position < comparison.end:
                # Compare those versions with our disk, a part at a time, and tell the replica which
                # of its entries are current.
                (shared_entries,) = yield [partial(self.comparisons.compare, comparison)]
                self.comparisons.confirm_current_entries(comparison, shared_entries)
                job.uncharged_work_s += estimate_work_s(checks=len(shared_entries))
                remaining = END_OF_SCAN - comparison.position
                self.background.progress.advance(("check", job.node), remaining)
                self._charge_for_step(job, task.now)
                continue
            else:
                # List our other keys in the range that has been compared.
                listing = Listing(
                    prefix=b"",
                    slots=job.page_slots,
                    first=job.position,
                    until=comparison.end,
                    skips=comparison.entries_to_skip,
                    metadata_only=False,
                    max_entries=limits.entries,
                    max_bytes=limits.size_bytes,
                    may_skip_failed_tiers=self.skips_failed_tiers(task.now),
                )
                fetched = listing.fetched
                list_keys = partial(self.walk.keys, listing)

            (page,) = yield [list_keys]
            if page is None:
                job.next_step_at = task.now + PAUSE_S
                continue

            # The page may have filled up before it reached all the slots that were chosen for it.
            keys, job.position = page
            job.page_slots = [slot for slot in job.page_slots if _start_of(slot) < job.position]
            job.uncharged_work_s += PAGE_OVERHEAD_S + estimate_work_s(checks=len(keys))

            is_copied = yield from self._copy_page(job, keys, fetched)
            if not is_copied:
                del self._backfills[job.node]  # The receiver will ask for a new backfill.
                return

            # Keys are listed slot by slot, so a slot is finished once the listing has passed it.
            finished_slots = tuple(
                slot for slot in job.page_slots if _start_of(slot + 1) <= job.position
            )
            job.page_slots = job.page_slots[len(finished_slots) :]

            # The next page needs a new comparison with the replica's disk if it lies beyond this.
            if job.comparison and job.position >= job.comparison.end:
                job.comparison = None
            job.position %= END_OF_SCAN  # After the last slot, wrap around to the first.

            # Tell the receiver which slots are complete, with the loss number from its request.
            loss_numbers = [job.loss_numbers.pop(slot) for slot in finished_slots]
            oldest_loss_number = min(loss_numbers, default=0)
            if job.node == _THIS_NODE:
                self._completeness.complete(finished_slots, oldest_loss_number)
            else:
                self.sender.send_backfill_done(job.node, finished_slots, oldest_loss_number)

    def _copy_page(self, job: _BackfillJob, page: list[bytes], fetched: Fetched) -> Steps[bool]:
        """Copy the entries of a page of keys, in as many steps as that takes.

        ``fetched`` has what the listing has read from the disk, by address.

        Returns:
            False if a tier has failed since the keys were listed. The slots must then not count as
            complete, because they would lack that tier's entries.
        """
        task = job.task
        keys = [(key, slot_of(key)) for key in page]
        fetched = {address: read for address, read in fetched.items() if isinstance(read, Record)}
        while True:
            if job.node == _THIS_NODE:
                keys = [(key, slot) for key, slot in keys if self._is_missing(key, slot, task.now)]
            outcomes = yield from self._look_up(job, keys, fetched, is_repair=False)
            if TIER_OUT_OF_SERVICE in outcomes:
                return False

            unread_keys: Keys = []
            comparison = job.comparison  # has the versions on the replica's disk
            shared_entries: list[SharedEntry] = []
            keys_in_flight = self._keys_in_flight()
            for (key, slot), outcome in zip(keys, outcomes, strict=True):
                if outcome is None:
                    continue  # The key no longer exists.

                if isinstance(outcome, Unknown):
                    unread_keys.append((key, slot))
                elif comparison and comparison.replica_has(slot, outcome.version):
                    # The replica has this version, so it only needs to be told that it is current.
                    shared_entries.append((slot, outcome.version, outcome.expires))
                    job.uncharged_work_s += estimate_work_s(len(outcome.value))
                elif job.node != _THIS_NODE or outcome.tier_index == REMOTE:
                    # When this node backfills itself, only values from a replica are new to it.
                    self._copy_entry(job, key, slot, outcome, keys_in_flight, task.now)

            if comparison:
                self.comparisons.confirm_current_entries(comparison, shared_entries)
            self._charge_for_step(job, task.now)
            self.tiering.make_room(task.now)

            if unread_keys and len(unread_keys) == len(keys):
                job.next_step_at = task.now + PAUSE_S
            else:
                # Report the progress within each slot, because finishing a slot may take minutes.
                for slot in job.page_slots:
                    unlisted = max(_start_of(slot + 1) - job.position, 0)
                    progress = self.background.progress
                    progress.advance(("slot", job.node, slot), unlisted, len(unread_keys))
            if not unread_keys:
                return True

            keys = unread_keys
            fetched = {}
            yield [task.next_tick]

    def _is_missing(self, key: bytes, slot: int, now: float) -> bool:
        """Whether this node has no readable entry of the key."""
        tier_index = self.store.tier_of(key, slot, now)
        return tier_index == GONE or not self.store.tier_health.tiers[tier_index].is_readable

    def _copy_entry(
        self,
        job: _BackfillJob,
        key: bytes,
        slot: int,
        entry: Found,
        keys_in_flight: set[bytes],
        now: float,
    ) -> None:
        """Send one entry to the job's replica, or store it here if this node is the receiver.

        ``keys_in_flight`` are the keys whose last write some replica or disk may still be missing.
        """
        self.copied_entries += 1
        self.copied_bytes += len(entry.value)
        self.background.copied.add(len(key) + len(entry.value), now)
        job.uncharged_work_s += estimate_work_s(len(entry.value), entries=1)

        if job.node == _THIS_NODE:
            self.intake.store_or_decline(entry.record(key), slot, entry.expires, now)
            return

        # A replica with a full disk may decline an entry that is marked as optional.
        if key in keys_in_flight or key in self.store.ledger_index.dirty_keys:
            # The last write is not safe everywhere yet. If we die, the replica has to resend it.
            is_optional = False
        elif entry.flags & PERSISTENT:
            is_optional = True  # The replica can judge the value of such an entry by itself.
        else:
            is_popular = entry.tier_index == HOT and self.store.hot_index.was_read(key, slot)
            is_optional = not is_popular

        # Hot path: this runs for every entry of a backfill.
        self.sender.send_backfill(
            job.node, slot, key, entry.version, entry.flags, entry.expires, entry.value, is_optional
        )

    def counters(self) -> Counters:
        return (
            ("backfilled_entries", self.copied_entries),
            ("backfilled_bytes", self.copied_bytes),
            (
                "slots_being_backfilled",
                sum(len(job.loss_numbers) for job in self._backfills.values()),
            ),
        )
