"""Backfill: a slot's owner copies entries to a holder that lacks them (`Completeness`).

    for a replica that asks:  what it has (`check`) --> a page of the other keys --> into its stream
    for itself:               a page of the replicas' keys --> those that it lacks --> stored
    a repair, which goes first:  the valuable keys that a holder has asked for (`reconciler`)

Keys and entries are looked up as for a client, so an owner that is incomplete itself passes on what
its other replicas have. Writes made meanwhile reach a replica through the same stream. A page waits
while too much is unconfirmed, or the receiver's disk is busy. If either node has clients, only one
small step is in the stream at a time, and the next waits for both nodes' budgets (`background`).

A tier that is out is waited for, and then passed over. Its entries stay, and the other holders are
backfilled again if it returns with them (`returns`).

A *position* is a key's place in an order that all nodes share (`entries.walk`), and a *page* is the
keys between two positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from tiercluster.cluster.protocol.messages import Pressure
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import GONE, HOT, REMOTE
from tiercluster.node.store.background import QUIET_S, BackgroundBudget, Step, step_of, work_of
from tiercluster.node.store.entries.entry_store import (
    LATER,
    OUT,
    EntryStore,
    Fetched,
    Found,
    Keys,
    Unknown,
)
from tiercluster.node.store.entries.lookup import Lookup, Outcome, Query
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.walk import END, Listing, Walk
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS
from tiercluster.values.serialization import PERSISTENT

from .check import Check, Checks, Same
from .intake import MAX_WANTED, Intake
from .replica_reads import ReplicaReads
from .sender import ReplicationSender

MAX_AHEAD_BYTES = 4 * 2**20  # unconfirmed in the stream, so that writes do not wait long
OUTAGE_S = 30.0  # a tier that is out may have the only copies, and is waited for this long
# The time between two scans of this node's incomplete slots, unless it loses more entries.
OWN_LOOK_S = 0.25
PAGE_S = 0.0005  # the work of listing a page, beside that for each key
PAUSE_S = 0.05  # after a page that could not be read
REPAIRS_S = 0.2  # for which a backfill waits after a repair, as more are likely to come

_SELF = ""  # the node of the job in which the owner backfills itself
_background_query = partial(Query, origin=None, is_background=True)


@dataclass(slots=True, eq=False)
class _BackfillJob:
    """The progress of copying missing entries to one node, a page of keys at a time.

    - ``loss_numbers``: the slots still to copy. Each has the receiver's loss counter at the time of
      the request, because the copying repairs only earlier losses.
    - ``page``: the slots of the current page, which ends at ``position``.
    - ``keys``: the keys of that page that are still to be copied.
    - ``seen``: records that the listing has read from disk, so that the lookup need not read them
      again.
    - ``wanted``: in a repair, which has no slots, the keys that are still to be copied.
    - ``check``: what the replica already has of this page, and perhaps of the next ones.
    - ``unpaid_s``: the estimated seconds of work in the current step that have not yet been charged
      to the time budget for background work.
    """

    node: str
    # The number of the replication stream in which the copies are sent.
    epoch: int
    loss_numbers: dict[int, int] = field(default_factory=dict)
    page: list[int] = field(default_factory=list)
    position: int = 0
    keys: Keys = field(default_factory=list)
    seen: Fetched = field(default_factory=dict)
    wanted: dict[bytes, None] = field(default_factory=dict)
    check: Check | None = None
    is_busy: bool = False
    due: float = 0.0
    unpaid_s: float = 0.0


@dataclass(kw_only=True, eq=False, repr=False)
class Backfill(Job):
    """Copies missing entries of the slots that this node owns, to or from their replicas.

    At most one backfill runs for each receiving node.

    Attributes:
        entries: How many entries were copied, in either direction.
        bytes: The total size of their values.
    """

    store: EntryStore
    tiering: Tiering
    lookup: Lookup
    walk: Walk
    replica_reads: ReplicaReads
    sender: ReplicationSender
    checks: Checks
    background: BackgroundBudget
    intake: Intake

    def __post_init__(self) -> None:
        self._completeness = self.store.completeness
        self._throttle = self.background.throttle()
        self._repairs: dict[str, _BackfillJob] = {}
        self._jobs: dict[str, _BackfillJob] = {}
        # The last time at which all tiers that contain entries were in service.
        self._no_outage_at = 0.0
        self._own_look_at = 0.0
        # The loss counter at the last scan of this node's own incomplete slots.
        self._own_loss_number = 0
        self.entries = self.bytes = 0

    def begin(self, node: str, slots: tuple[int, ...], loss_number: int) -> None:
        """Schedule the copying of these slots to ``node``; `tick` does the work.

        The ``loss_number`` is the receiver's loss counter at the time of its request. It is sent
        back at the end, so that the receiver can tell whether it has lost more entries meanwhile.
        Slots that are partly sent keep their older loss number.
        """
        epoch = self.sender.epoch(node)
        job = self._jobs.get(node)
        if job is None or job.epoch != epoch:
            job = self._jobs[node] = _BackfillJob(node, epoch)
        # A loss number says which losses a backfill makes up for:
        # 1. A node asks for a slot, and gets the first half of its entries.
        # 2. It loses a tier, with some of them, and asks again with a newer loss number.
        # 3. The second half arrives. With the newer loss number the slot would count as complete.
        begun = job.page, job.check.offered if job.check else ()
        job.loss_numbers.update(dict.fromkeys(set(slots).difference(*begun), loss_number))
        self.sender.note_room(node)

    def repair(self, node: str, keys: Sequence[bytes]) -> None:
        """Schedule the copying of these keys to a replica, or to this node if ``node`` is empty.

        Keys may be dropped, because the receiver asks again for those that it still lacks.
        """
        if node and not self.sender.epoch(node):
            return
        job = self._repairs.setdefault(node, _BackfillJob(node, 0))
        job.wanted |= dict.fromkeys(keys[: max(MAX_WANTED - len(job.wanted), 0)])

    def stop(self) -> None:
        """Cancel all copying in progress, as when the owners or replicas have changed.

        Nodes that still lack entries will ask again.
        """
        self._jobs.clear()
        self._repairs.clear()
        self._own_look_at = 0.0

    @property
    def is_busy(self) -> bool:
        return bool(self._jobs or self._repairs)

    def is_ready(self, now: float) -> bool:
        """Whether a backfill can take a step now, so that the shard should not sleep."""
        return any(
            self._is_due(job, now) for job in (*self._jobs.values(), *self._repairs.values())
        )

    def gives_up(self, now: float) -> bool:
        """Return whether backfills should skip the entries in this node's failed tiers.

        They do after waiting OUTAGE_S for those tiers, or once other members hold the copies in
        place of this node's disk.
        """
        return self.store.tier_health.is_unplaced or now > self._no_outage_at + OUTAGE_S

    def _pressure(self, job: _BackfillJob) -> int:
        """Return the back-pressure flags (busy, no room) of the node that receives the copies."""
        return self.sender.pressure_of(job.node) if job.node else self.tiering.pressure

    def _is_due(self, job: _BackfillJob, now: float) -> bool:
        """Whether the job may take a step: its last one has ended, and the receiver keeps up."""
        sender = self.sender
        if job.is_busy or now < job.due or now < sender.rests_until(job.node):
            return False
        if sender.has_copies_ahead(job.node) and self._meets_clients(job, now):
            return False
        is_pressed = self._pressure(job) & Pressure.BUSY
        return not is_pressed and sender.backlog(job.node) < MAX_AHEAD_BYTES

    def _meets_clients(self, job: _BackfillJob, now: float) -> bool:
        """Return whether this node or the job's receiver is serving clients."""
        has_asked_to_rest = now < self.sender.rests_until(job.node) + QUIET_S
        return has_asked_to_rest or self.background.has_clients(now)

    def _step(self, job: _BackfillJob, now: float) -> Step:
        return step_of(is_small=self._meets_clients(job, now))

    def _pay(self, job: _BackfillJob, now: float) -> None:
        """Charge the job's last step to the background time budget, and delay the next step."""
        job.due = max(job.due, self._throttle.spend(job.unpaid_s, now))
        job.unpaid_s = 0.0

    def tick(self, now: float) -> None:
        """Advance each backfill and repair by one step.

        Drop the jobs that are done, whose stream has ended, or whose receiver has no room.
        """
        if not self.store.has_entries_out:
            self._no_outage_at = now
        if self._completeness.incomplete and _SELF not in self._jobs:
            self._begin_own(now)
        for job in list(self._repairs.values()):
            self._advance_repair(job, now)
        for node, job in list(self._jobs.items()):
            is_cut = node and (job.epoch <= 0 or job.epoch != self.sender.epoch(node))
            if is_cut or not job.loss_numbers or self._pressure(job) & Pressure.NO_ROOM:
                del self._jobs[node]
            elif self._is_due(job, now):
                job.is_busy = True
                (self._fetch if job.keys else self._list)(job, now)

    def _advance_repair(self, job: _BackfillJob, now: float) -> None:
        """Start to copy the next batch of the individual keys that a node has requested.

        These valuable keys have priority. A copy of whole slots to the same node pauses meanwhile,
        and afterwards asks again which entries that node has.
        """
        if backfill := self._jobs.get(job.node):
            backfill.due = now + REPAIRS_S
            backfill.check = None
        is_cut = job.node and not self.sender.epoch(job.node)
        if is_cut or not (job.wanted or job.is_busy or now < job.due):
            del self._repairs[job.node]
        elif self._is_due(job, now):
            step = self._step(job, now)
            keys = [(key, slot_of(key)) for key in islice(job.wanted, step.entries)]
            act = partial(self._repaired, job, keys)
            job.is_busy = True
            query = _background_query(
                keys, act, until=now + 2 * TIMEOUT_S, max_bytes=step.size_bytes, doubts_absence=True
            )
            self.lookup.run(query, now)

    def _repaired(self, job: _BackfillJob, keys: Keys, outcomes: list[Outcome], now: float) -> None:
        """Copy the individually requested entries to their receiver, once they have been read.

        Keys that the lookup has deferred stay queued for the next step, unless it deferred all.
        """
        job.is_busy = False
        if self._repairs.get(job.node) is not job:
            return
        unsettled = set(self.sender.unsettled()[0])
        is_stuck = all(outcome is LATER for outcome in outcomes)
        for (key, slot), outcome in zip(keys, outcomes, strict=True):
            if outcome is not LATER or is_stuck:
                del job.wanted[key]
            is_ours = self.store.owned[slot]
            if (
                is_ours
                and isinstance(outcome, Found)
                and (job.node or outcome.tier_index == REMOTE)
            ):
                self._copy(job, key, slot, outcome, unsettled, now)
        self._pay(job, now)
        self.tiering.make_room(now)

    def _begin_own(self, now: float) -> None:
        """Start to fetch from the replicas what this node lacks in the slots that it owns.

        This examines every incomplete slot. While there are clients it therefore runs only every
        OWN_LOOK_S, or after a new loss.
        """
        has_new_loss = self._own_loss_number != self._completeness.loss_number
        if now < self._own_look_at and not has_new_loss and self.background.has_clients(now):
            return
        self._own_look_at = now + OWN_LOOK_S
        self._own_loss_number = self._completeness.loss_number
        owned = [slot for slot in self._completeness.incomplete if self.store.owned[slot]]
        if not owned:
            return
        # Where this node is the only holder, nobody has more than it has.
        alone = [slot for slot in owned if not self.replica_reads.exist(slot)]
        self._completeness.complete_alone(alone)
        if due := set(owned).intersection(self._completeness.due(now)):
            self.begin(_SELF, tuple(due), self._completeness.loss_number)

    def _list(self, job: _BackfillJob, now: float) -> None:
        """Take the next step in finding out which keys to copy.

        To backfill this node, ask the replicas for a page of their keys. To backfill a replica, ask
        which versions the replica has, compare those with our disk, and then list the remaining
        keys.
        """
        if not any(slot >= job.position >> KEY_HASH_BITS for slot in job.loss_numbers):
            job.position = 0
            job.check = None
        job.page = sorted(
            slot for slot in job.loss_numbers if slot >= job.position >> KEY_HASH_BITS
        )
        check = job.check
        step = self._step(job, now)
        if not job.node:
            listed = partial(self._listed, job, {})
            self.replica_reads.keys(b"", job.page, job.position, listed, now, step.entries)
        elif check is None or not check.slots.issuperset(job.page):
            self.checks.ask(job.node, job.page, job.position, partial(self._offered, job), now)
        elif check.position < check.end:
            self.checks.compare(check, partial(self._compared, job, check), now)
        else:
            listing = Listing(
                prefix=b"",
                slots=job.page,
                first=job.position,
                heads=False,
                most=step.entries,
                gives_up=self.gives_up(now),
                until=check.end,
                most_bytes=step.size_bytes,
                skips=check.kept,
            )
            self.walk.keys(listing, partial(self._listed, job, listing.fetched), now)

    def _offered(self, job: _BackfillJob, check: Check | None, now: float) -> None:
        """Save the list of versions on the replica's disk, so that those entries are not sent.

        If no list came, ask again after a pause.
        """
        job.check = check
        job.is_busy = False
        job.due = now if check else now + PAUSE_S

    def _compared(self, job: _BackfillJob, check: Check, same: list[Same], now: float) -> None:
        """Tell the replica which entries on its disk are still current, and so will not be sent.

        Nothing is sent if the job has been cancelled meanwhile.
        """
        job.is_busy = False
        if self._jobs.get(job.node) is job:
            self.checks.vouch(check, same)
            job.unpaid_s += work_of(checks=len(same))
            self.background.progress.advance(("check", job.node), END - check.position)
            self._pay(job, now)

    def _listed(
        self, job: _BackfillJob, seen: Fetched, page: tuple[list[bytes], int] | None, now: float
    ) -> None:
        """Start to copy a page of keys; if it could not be listed, try again after a pause."""
        if page is None or self._jobs.get(job.node) is not job:
            job.is_busy = False
            job.due = now + PAUSE_S
            return
        keys, job.position = page
        job.unpaid_s += PAGE_S + work_of(checks=len(keys))
        job.page = [slot for slot in job.page if slot << KEY_HASH_BITS < job.position]
        job.keys = [(key, slot_of(key)) for key in keys]
        job.seen = {
            address: record for address, record in seen.items() if isinstance(record, Record)
        }
        self._fetch(job, now)

    def _fetch(self, job: _BackfillJob, now: float) -> None:
        """Read the values of the page's next keys, locally or from replicas, for `_deliver`."""
        if not job.node:
            job.keys = [(key, slot) for key, slot in job.keys if self._lacks(key, slot, now)]
        act = partial(self._deliver, job)
        seen, job.seen = job.seen, {}
        step = self._step(job, now)
        query = _background_query(
            job.keys,
            act,
            until=now + 2 * TIMEOUT_S,
            max_bytes=step.size_bytes,
            fetched=seen,
            shows_out=True,
        )
        self.lookup.run(query, now)

    def _lacks(self, key: bytes, slot: int, now: float) -> bool:
        """Whether this node has no readable entry of the key."""
        tier_index = self.store.tier_of(key, slot, now)
        return tier_index == GONE or not self.store.tier_health.tiers[tier_index].is_readable

    def _deliver(self, job: _BackfillJob, outcomes: list[Outcome], now: float) -> None:
        """Copy the entries that the lookup has found, except those that the replica already has.

        Keys whose outcome is unknown stay for the next step.
        """
        job.is_busy = False
        if self._jobs.get(job.node) is not job:
            return
        # A tier may fail between the listing of a page and its lookup:
        # 1. The page has x, which is on our disk. Then the disk fails, and no replica has x.
        # 2. If x counted as absent, as it does for a client, the slot would be complete without it.
        # 3. The disk returns, and we hand the slot over to a node that lacks x.
        # So the backfill begins anew. Its listing waits for the tier, or passes over x.
        if OUT in outcomes:
            del self._jobs[job.node]
            return
        keys, job.keys = job.keys, []
        check = job.check
        same = list[Same]()
        unsettled = set(self.sender.unsettled()[0])
        for (key, slot), outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, Unknown):
                job.keys.append((key, slot))
            elif outcome is not None and check and check.has(slot, outcome.version):
                same.append((slot, outcome.version, outcome.expires))
                job.unpaid_s += work_of(len(outcome.value))
            elif outcome is not None and (job.node or outcome.tier_index == REMOTE):
                self._copy(job, key, slot, outcome, unsettled, now)
        if check:
            self.checks.vouch(check, same)
        self._pay(job, now)
        self.tiering.make_room(now)
        if keys and len(job.keys) == len(keys):
            job.due = now + PAUSE_S
            return
        self._note_progress(job)
        if not job.keys:
            self._end_page(job)

    def _note_progress(self, job: _BackfillJob) -> None:
        """Report the progress within each slot, because finishing a slot may take minutes."""
        for slot in job.page:
            unlisted = max(((slot + 1) << KEY_HASH_BITS) - job.position, 0)
            self.background.progress.advance(("slot", job.node, slot), unlisted, len(job.keys))

    def _copy(
        self,
        job: _BackfillJob,
        key: bytes,
        slot: int,
        found: Found,
        unsettled: set[bytes],
        now: float,
    ) -> None:
        """Send one entry to the job's replica, or store the entry here if its node is _SELF."""
        self.entries += 1
        self.bytes += len(found.value)
        self.background.copied.add(len(key) + len(found.value), now)
        job.unpaid_s += work_of(len(found.value), entries=1)
        if job.node:
            # The replica knows the worth of a row, but not that of an entry in its log.
            is_popular = found.tier_index == HOT and self.store.directory.was_read(key, slot)
            is_optional = bool(found.flags & PERSISTENT) or not is_popular
            # A write that another holder or a ledger may lack must enter the uncommitted suffix.
            is_optional &= key not in unsettled and key not in self.store.ledger_index.dirty
            self.sender.send_backfill(job.node, slot, key, *found[:4], is_optional)
        else:
            self.intake.take(found.record(key), slot, found.expires, now)

    def _end_page(self, job: _BackfillJob) -> None:
        """Finish a page of keys: tell the receiver which slots are now completely copied."""
        done = tuple(slot for slot in job.page if (slot + 1) << KEY_HASH_BITS <= job.position)
        job.page = job.page[len(done) :]
        if job.check and job.position >= job.check.end:
            job.check = None
        job.position %= END
        loss_number = min(map(job.loss_numbers.pop, done), default=0)
        if job.node:
            self.sender.backfilled(job.node, done, loss_number)
        else:
            self._completeness.complete(done, loss_number)

    def counters(self) -> Counters:
        return (
            ("backfilled_entries", self.entries),
            ("backfilled_bytes", self.bytes),
            ("slots_being_backfilled", sum(len(job.loss_numbers) for job in self._jobs.values())),
        )
