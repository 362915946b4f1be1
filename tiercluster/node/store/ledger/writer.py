"""Commits changes of persistent entries to disk, and delays the answers that depend on them.

One command is under way at a time, so the changes that come meanwhile share the next fsync. A
commit begins at once if an answer waits for it, and otherwise after at most BATCH_S.

Each commit has a *header* with the map under which the ledger is complete. The next process trusts
the ledger unless its own map *voids* that header (`TierMap.releases_ledger`). That is how a sick
disk is left behind:

    VALID <--the disk fails, or works again--> FAILING
      ^                                           | an answer waits, so VoidLedger is applied
      | a commit with a new header is sent        v
    CAUGHT_UP <--a commit succeeds-- BEHIND <--the disk works again-- VOID

A map may also void the header of a disk that works, and a new ledger has none: both are CAUGHT_UP.
`RULES` says what each `LedgerState` allows. See docs/design/persistence.md#the-ledger.

A ledger with last copies stays FAILING for as long as the map shows its disk in service. Answers
that depend on it wait or fail meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice
from math import inf
from typing import NamedTuple

import cbor2
from xxhash import xxh32_intdigest

from tiercluster.cluster.protocol.messages import Kind, Refusal, Status
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import TIMEOUT_S, ColdCommit, ColdLedgerDone, ColdLoad
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import COLD, GONE, HOT
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.store.background import MIN_SHARE, BackgroundBudget, step_of, work_of
from tiercluster.node.store.entries.block_reads import PORTION
from tiercluster.node.store.entries.cold_queue import SYNC_S, ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import GRACE_S, EntryStore, Found, Keys, Unknown
from tiercluster.node.store.entries.lookup import Lookup, Outcome, Query
from tiercluster.operations.ranking import LAST, Rank, kept_tokens
from tiercluster.tiermap import TierMap
from tiercluster.values.serialization import PERSISTENT

from .batches import MANIFEST_BIT, ROW_BITS, ROW_MASK, Commit, Committed, FoundLedger, SlotRows
from .ledger_table import MAX_LAG_BYTES, MAX_PENDING_BYTES

BATCH_S = 0.2  # between two commits for which nobody waits
MAX_RESTING_BYTES = 2**16  # with more changes pending, a commit may soon be due for their size
MAX_LAG_S = 0.6  # writers of new keys wait while a commit has been under way for longer
ROW_S = 0.0005  # added to a commit's deadline for each row
PAUSE_S = 0.1  # after a failure
TRIP_FAILURES = 3  # in a row; reads and probes may succeed on a disk whose syncs do not
SWEEP_S = 5.0  # expired rows wait this long, so that they are removed in batches
SWEPT_BYTES = 2**18  # of given-up rows in one commit, while clients wait
ROOMY_SHARE = 0.85  # of its room; a larger ledger sweeps at full speed
COMMIT_SHARE = 32  # a commit adds 1 / COMMIT_SHARE of a disk that is short of space
MAX_COMMIT_SHARE = 10  # and this share of any other
CLOCK_STEP_S = 0.5  # of the wall clock; a larger one is recorded at once
MAX_HELD = 2**14  # answers that wait for a commit
MAX_HELD_BYTES = 64 * 2**20  # of their bodies
HELD_S = 30.0  # for a request without a deadline
LAST_ROW = ROW_MASK - 2**32  # 68 billion writes; then the ledger is replaced by a new one

_ABOUT_ALL_KEYS = Kind.SCAN, Kind.DELETE_PREFIX
_HAVE_REMEDY = FailureKind.NO_SPACE, FailureKind.READ_ONLY
_LATE = Refusal("the disk has not recorded a change of a persistent key in time")
_NO_COMMIT = Committed((), (), (), earliest=inf, size_bytes=0, lowest=LAST, clock=0.0)


class LedgerState(Enum):
    """The health of the ledger.

    The state says whether a restarted node would trust the ledger's content, and whether the disk
    currently accepts commits.
    """

    VALID = auto()  # trusted, and the disk works
    FAILING = auto()  # still trusted, but the disk takes no commits, or the rows were given up
    VOID = auto()  # not trusted, and the disk takes no commits
    BEHIND = auto()  # not trusted; the disk seems to work again, but has not shown it by a commit
    CAUGHT_UP = auto()  # not trusted, only because it has no header under the present map


class WriterRules(NamedTuple):
    """How the writer of persistent entries behaves in one `LedgerState`.

    Attributes:
        is_trusted: A restart would trust the ledger, so an answer that reveals a change must wait
            until the change is committed (invariant I8).
        takes_rows: New persistent entries are written to the ledger, and their clients may be
            slowed down for that.
        writes_header: Each commit includes a header, which declares the ledger up to date. Answers
            must wait from the moment that a header may be on the disk. If each attempt on a faulty
            disk had one, they would wait for each to fail, and for the cluster to invalidate it
            again.
    """

    is_trusted: bool
    takes_rows: bool
    writes_header: bool


RULES: Mapping[LedgerState, WriterRules] = {
    LedgerState.VALID: WriterRules(is_trusted=True, takes_rows=True, writes_header=True),
    LedgerState.FAILING: WriterRules(is_trusted=True, takes_rows=False, writes_header=True),
    LedgerState.VOID: WriterRules(is_trusted=False, takes_rows=False, writes_header=False),
    LedgerState.BEHIND: WriterRules(is_trusted=False, takes_rows=True, writes_header=False),
    LedgerState.CAUGHT_UP: WriterRules(is_trusted=False, takes_rows=True, writes_header=True),
}


class NewHeader(NamedTuple):
    """The metadata saved with a commit, from which a restart decides which entries to trust.

    Attributes:
        map: The tier map under which the ledger is up to date.
        is_provisional: The header excludes some keys whose changes are not settled, so another
            commit should follow soon.
    """

    encoded: bytes
    map: TierMap
    is_provisional: bool


@dataclass(slots=True)
class _Held:
    """An answer that waits for a commit.

    Attributes:
        is_needed: The wait is for correctness (invariant I8). Otherwise it only slows a writer.
    """

    origin: Origin
    answer: Answer
    commit: int
    is_needed: bool
    until: float


@dataclass(kw_only=True, eq=False, repr=False)
class LedgerWriter(Job):
    """Commits changes to the ledger in batches.

    It sends each commit to the disk process, and delays the answers that depend on it.

    Args:
        header: Makes a commit's header, given the time; None if this node has held no slots yet.
        is_starting: Tells whether the node has yet to decide between keeping and wiping its disk.
        on_evicted: Called with the keys of the live entries that a commit has evicted.
        on_settled: Called when changes are committed, or need not be as the ledger is void.
        before_commit: Called before each commit. It may free room, so that none has to be evicted.

    Attributes:
        commits: Counts the successful commits.
    """

    view: MapView
    store: EntryStore
    cold_queue: ColdQueue
    recovery: Recovery
    lookup: Lookup
    wall: WallClock
    outbox: Outbox
    background: BackgroundBudget
    header: Callable[[float], NewHeader | None]
    is_starting: Callable[[], bool]
    on_evicted: Callable[[Keys], None]
    on_settled: Callable[[], None]
    before_commit: Callable[[], None]

    def __post_init__(self) -> None:
        self._table = self.store.ledger_index
        self._budget = self.store.budget
        self._homing = self.background.throttle()
        self._sweeping = self.background.throttle()
        # Persistent entries have piled up in other tiers during an outage of the disk.
        self._has_backlog = False
        # A new ledger numbers its commits unlike any other, so that the number identifies it.
        self._table.number_commits_from(xxh32_intdigest(self.view.process_id.encode()) << 30 | 1)
        self._shrinks_in = 0  # the first commit that has to shrink the files
        self._found_commits = 0, 0
        self._lifetime = -1  # the table's ``lifetime`` at the last successful commit
        self._claim: TierMap | None = None  # the map in the newest header that the disk may have
        self._result = _NO_COMMIT
        self._held: list[_Held] = []
        self._held_bytes = 0
        self.commits = 0
        self._failures = 0  # the commands that have failed since the last successful commit
        self._behind_after = -1  # the value of ``commits`` when the disk last took no rows
        self._map_version = 0  # under which the last header was made
        self._is_provisional = False  # as in that header
        self._offset_s = 0.0  # of the wall clock, at the last commit
        self._is_sending = False  # a commit or a load is under way
        self._is_fetching = False  # displaced entries are being read
        self._is_stopped = False
        self._sent_at = -inf
        self._pause_until = -inf
        self._overdue_at = inf  # of the command that is under way
        self._is_bypassed = False  # see `_should_bypass`
        self._fetch_at = -inf

    def note_found(self, found: FoundLedger) -> None:
        """Remember the last commit of the ledger that was found on the disk at startup.

        If the disk process restarts before `adopt` is called, it then keeps that ledger.
        """
        self._found_commits = found.commit, found.commit + 1

    def adopt(self, found: FoundLedger, claim: TierMap | None, count: int, shift_s: float) -> None:
        """Take over the ledger that an earlier process has left.

        Args:
            found: What the cold store has found on the disk.
            claim: The map in the ledger's header.
            count: The approximate number of rows.
            shift_s: Added to the ledger's times, it gives this process's monotonic times.
        """
        self._table.adopt(found, count, shift_s)
        self._found_commits = 0, 0
        self._claim = claim
        self._lifetime = self._table.lifetime
        self.store.parts.resume_records()

    def stop(self) -> None:
        """Send no further command, because the store is being closed."""
        self._is_stopped = True

    def counters(self) -> Counters:
        table = self._table
        return (
            ("persistent_entries", table.row_count),
            ("persistent_entries_waiting", len(table.pending) + len(table.displaced)),
            ("not_persisted", table.counts["not_persisted"]),
            ("ledger_bytes", self._budget.ledger_bytes),
            ("ledger_commits", self.commits),
            ("ledger_void", int(table.is_used and not self._rules.is_trusted)),
        )

    # --- states -----------------------------------------------------------------------------------

    @property
    def commits_on_disk(self) -> tuple[int, int]:
        """The range of numbers that the disk's last commit may have; empty without a ledger."""
        return (self._table.durable, self._table.commit) if self._exists else self._found_commits

    @property
    def _exists(self) -> bool:
        return self._lifetime == self._table.lifetime

    @property
    def state(self) -> LedgerState:
        """The ledger's health, derived on each call from the tier map and the disk's state."""
        if not self._is_void:
            return LedgerState.FAILING if self._is_failing else LedgerState.VALID
        if self._is_failing:
            return LedgerState.VOID
        is_behind = self.commits == self._behind_after
        return LedgerState.BEHIND if is_behind else LedgerState.CAUGHT_UP

    @property
    def _rules(self) -> WriterRules:
        return RULES[self.state]

    @property
    def _is_void(self) -> bool:
        return self._claim is None or self.view.map.releases_ledger(self.view.node, self._claim)

    @property
    def _is_failing(self) -> bool:
        is_out = not self.store.is_disk_writable
        return is_out or self._is_bypassed or self._failures > 0 or self._table.former is not None

    def _should_bypass(self, now: float) -> bool:
        """Return whether to treat the ledger as failing, although its disk has not failed.

        New persistent entries then stay in memory, where a crash would lose them. So if no other
        disk would have them, an overdue commit is awaited while the disk is busy.
        """
        disk = self.cold_queue.disk
        is_overdue = now >= self._overdue_at and (disk.is_idle(now) or not disk.has_last_copies)
        return is_overdue or self.cold_queue.is_silent(now)

    @property
    def version_to_void(self) -> int:
        """The map version with which to propose `VoidLedger`, or 0 if there is no need.

        That command tells the cluster not to trust this node's persistent entries after a restart.
        It is needed when answers are waiting for a failing disk, or the entries were discarded.
        """
        if self._claim is None or self.state is not LedgerState.FAILING:
            return 0
        if self._table.former is not None:
            return self._claim.version
        if self._has_last_copies_in_service:
            return 0
        is_awaited = self._is_awaited_elsewhere or any(held.is_needed for held in self._held)
        return self._claim.version if is_awaited else 0

    @property
    def _has_last_copies_in_service(self) -> bool:
        """Whether the disk may have last copies, and the map knows of no failure of it.

        Voiding its ledger would risk all of those values to let one change through.
        """
        # It is not enough that this node has taken the disk out, as Raft's log may be on it too:
        # 1. The disk hangs, and the node proposes TierFailed and VoidLedger. Neither is committed.
        # 2. The change times out, and the operator kills the node.
        # 3. The disk returns, and both commands take effect. All its values are lost for nothing.
        record = self.store.tier_health.tiers[COLD].record
        if record is None or not self.cold_queue.disk.has_last_copies:
            return False
        return record.is_readable and not (record.suspect or record.is_read_only)

    @property
    def is_urgent(self) -> bool:
        """Whether `tick` must run in each turn: something waits, or the state may be changing."""
        table = self._table
        is_awaited = self._held or table.unloaded or table.displaced or self._is_awaited_elsewhere
        return bool(is_awaited) or self._is_failing or not table.is_open

    @property
    def _is_awaited_elsewhere(self) -> bool:
        """Whether the answers of a key's owner are waiting for a commit of this replica."""
        return self._table.awaited > self._table.durable

    def declines_fill(self, key: bytes, slot: int) -> bool:
        """Return whether caching a recomputed value could cost last copies on a failing disk.

        It would void a valid ledger. In a void one, it would trade the row for a copy in memory.
        The reader of a file misses before any commit has failed.
        """
        is_failing = self._is_failing or self.store.parts.is_unreadable(key)
        if not (is_failing and self._table.may_have(key, slot)):
            return False
        return self.view.map.relies_on_disk(self.view.node)

    @property
    def has_stale_rows(self) -> bool:
        """Whether the disk may still have entries that were changed or discarded in memory."""
        table = self._table
        return self._exists and bool(table.expiries or table.gaps or table.deferred)

    @property
    def is_flushed(self) -> bool:
        """Whether the disk has all changes, and no command is under way."""
        table = self._table
        is_due = table.pending or table.displaced or table.cleared or self.store.parts.unrecorded
        return not (is_due or self._is_sending or self.has_stale_rows)

    @property
    def is_busy(self) -> bool:
        if not self._table.is_used:
            return False
        is_out = not self.store.is_disk_writable
        return bool(self._held) or not (is_out or self.is_flushed)

    @property
    def rests_until(self) -> float:
        """The time until which the writer only collects small changes for its next commit."""
        is_needed = self.is_urgent or self.store.is_sealed or self._budget.wanted_bytes
        if is_needed or self._table.pending_bytes > MAX_RESTING_BYTES:
            return -inf
        return self._sent_at + BATCH_S

    # --- answers ----------------------------------------------------------------------------------

    def holds(self, origin: Origin, answer: Answer, now: float) -> bool:
        """Delay the answer to a request, if it must wait until changes are committed to disk.

        Returns:
            Whether the answer was taken over. If so, it comes back as a `LateAnswer`.
        """
        if origin.has_awaited_ledger:
            return False
        commit = self._needed_commit(origin)
        is_needed = commit > 0 and self._rules.is_trusted
        if not (is_needed or (origin.client and self._must_slow_down(origin, now))):
            return False
        until = origin.deadline or now + HELD_S
        if not is_needed:
            commit = self._table.commit
            until = (now + until) / 2
        held = _Held(origin, answer, commit, is_needed, until)
        origin.has_awaited_ledger = True
        if len(self._held) < MAX_HELD and self._held_bytes < MAX_HELD_BYTES:
            self._held.append(held)
            self._held_bytes += len(answer[2])
        else:
            self._give_up(held)
        return True

    def _needed_commit(self, origin: Origin) -> int:
        """Return the commit that makes the changes of the request's keys durable; 0 if they are."""
        # Reads wait, too:
        # 1. Client A deletes x. The commit is under way, and A's answer is held.
        # 2. Client B reads x, and misses at once.
        # 3. The power fails. After the start B reads the value that it has seen gone.
        table = self._table
        if origin.kind not in _ABOUT_ALL_KEYS:
            return table.due_for(origin.keys)
        # These answers also show the absence of rows that were discarded without their keys.
        return table.last_due

    def _must_slow_down(self, origin: Origin, now: float) -> bool:
        """Return whether to delay a persistent write's answer, because disk commits are lagging."""
        table = self._table
        is_slow = self._is_sending and now > self._sent_at + MAX_LAG_S
        if not (is_slow or table.pending_bytes > MAX_LAG_BYTES) or not self._rules.takes_rows:
            return False
        return any(key in table.displaced or table.find(key, slot_of(key)) for key in origin.keys)

    def shrink(self) -> None:
        """Have the next commit give the room of all deleted rows back to the file system."""
        self._shrinks_in = self._table.commit

    @property
    def is_shrinking(self) -> bool:
        return self._exists and self._shrinks_in > self._table.durable

    def _release(self, now: float) -> None:
        rules = self._rules
        waiting, self._held = self._held, []
        # The commits of a disk that is short of space are small, so one does not end the lag.
        is_lagging = self._budget.is_short and self._table.pending_bytes > MAX_LAG_BYTES
        for held in waiting:
            may_wait = rules.is_trusted if held.is_needed else rules.takes_rows
            is_due = held.commit <= self._table.durable and (held.is_needed or not is_lagging)
            if is_due or not may_wait:
                self.outbox.answer(held.origin, held.answer)
            elif now > held.until and not (held.is_needed and now <= held.origin.waits_until):
                self._give_up(held)
            else:
                self._held.append(held)
        self._held_bytes = sum([len(held.answer[2]) for held in self._held])

    def _give_up(self, held: _Held) -> None:
        held.origin.withheld = held.answer[1] if held.is_needed else None
        status = Status.UNKNOWN_OUTCOME if held.origin.client else Status.RETRY
        self.outbox.answer(held.origin, (status, _LATE, b"") if held.is_needed else held.answer)

    # --- commands ---------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Release the answers that need not wait any longer, and send the next command."""
        table = self._table
        health = self.store.tier_health
        self._is_bypassed = self._should_bypass(now)
        if self.view.map.has_ledgers:
            table.begin_use()
        if table.is_used:
            self._enforce_limits()
        is_ours = not (self.is_starting() or self._is_stopped)
        table.set_open(is_open=is_ours and self._rules.takes_rows)
        if self.commits and not table.is_open:
            self._behind_after = self.commits
        if not table.is_used:
            return
        if table.displaced and table.is_open and not self._is_fetching and now >= self._fetch_at:
            self._fetch_displaced(now)
        elif table.displaced and not self._is_fetching and now >= self._fetch_at:
            self._prune_displaced(now)
        if self._held:
            self._release(now)
        if self._is_sending or now < self._pause_until or not is_ours or table.former:
            return
        # No commit leaves while a change is deferred, as its header would vouch for the old row.
        # A disk that is out because it is full must evict in order to return.
        must_evict = self._budget.excess_bytes > 0 and self._is_too_large(now)
        may_commit = (COLD in health.writable or must_evict) and not table.deferred
        may_load = bool(table.unloaded) and health.tiers[COLD].is_readable
        if may_commit and not (may_load and self._loads_first) and self._is_commit_due(now):
            self._commit(now)
        elif may_load and (table.deferred or table.wanted or not self.store.is_sealed):
            self._load(now)

    @property
    def _loads_first(self) -> bool:
        """Whether reading the index back goes before the next commit.

        Any key of an unloaded slot may have a row. So if a returning replica made its ledger valid
        at once, all writes of its owners would wait for the index.
        """
        is_needed = self._rules.is_trusted or self._held or self.store.is_sealed
        return bool(self._table.wanted) or not is_needed

    def _enforce_limits(self) -> None:
        table = self._table
        if table.defers_too_many:
            self.store.give_up_unloaded(list(table.deferred))
        if table.last_row > LAST_ROW:
            self.store.lose(None, "tier_lost", table.count)
            self.store.abandon_ledger()
            table.renumber_rows()
        is_behind = table.former or table.dirty or table.cleared or table.awaited > table.durable
        if is_behind and not self._rules.is_trusted:
            table.note_void()
            self.on_settled()

    def _is_commit_due(self, now: float) -> bool:
        table = self._table
        result = self._result
        most_bytes = min(MAX_LAG_BYTES, self._max_put_bytes)
        has_many = len(table.pending) > table.max_rows or len(table.expiries) > PORTION
        is_behind = has_many or table.pending_bytes > most_bytes
        is_new_map = self._map_version != self.view.version and self.store.holds_slots
        if self._held or is_behind or is_new_map or self._failures or self._is_too_large(now):
            return True
        if self.is_shrinking or self._is_awaited_elsewhere or table.yielding:
            return True
        if now < self._sent_at + BATCH_S and not self.store.is_sealed:
            return False
        if table.read and self.store.is_sealed:  # a process that only reads has no other commit
            return True
        if table.resumed_in > table.durable:  # or a crash would hide the restored rows again
            return True
        # A key is dirty without any row if it changed before its slot was read back.
        has_changes = table.pending or table.cleared or table.dirty
        if (
            has_changes
            or self._is_provisional
            or self.store.parts.unrecorded
            or self.has_stale_rows
        ):
            return True
        return (
            self._exists
            and not self.store.is_sealed
            and (
                result.earliest + table.index.shift_s < now - GRACE_S - SWEEP_S
                or (self._has_rows_to_sweep and self._sweeping.allows(now))
                or abs(self.wall.offset_s - self._offset_s) > CLOCK_STEP_S
            )
        )

    def _max_bytes(self, is_growing: bool) -> int:
        """Return the size limit of the ledger, given the space for large values and the log.

        ``is_growing`` says that entries are being added. Then, or while a large value waits for
        space, the limit for new writes applies instead of the limit for keeping existing data.
        """
        budget = self._budget
        if is_growing or budget.wanted_bytes:
            room_bytes = budget.ranked_room() - budget.wanted_bytes
        else:
            room_bytes = budget.kept_room()
        return max(room_bytes - budget.file_bytes, budget.least_bytes)

    def _is_too_large(self, now: float) -> bool:
        """Return whether the ledger must evict entries to get within its size limit.

        It need not while a large value ranks below all its entries, as that value is evicted first.
        """
        lowest = self._budget.ranking.lowest_row
        if (
            not self._exists
            or lowest == LAST
            or self._budget.ledger_bytes <= self._max_bytes(is_growing=False)
        ):
            return False
        return lowest <= self.store.parts.lowest(now)

    @property
    def _max_put_bytes(self) -> int:
        """The most bytes of new rows in one commit.

        A commit evicts only older rows. So its own must be few, or they would displace rows of any
        worth. On a disk that is short of space, SQLite's write-ahead log also needs room for the
        whole commit, beside the database.
        """
        share = COMMIT_SHARE if self._budget.is_short else MAX_COMMIT_SHARE
        return min(self._budget.limit // share + 1, 2 * MAX_PENDING_BYTES)

    def _commit(self, now: float) -> None:
        table = self._table
        parts = self.store.parts
        if not self._exists:
            parts.begin_records()
        ranking = self._budget.ranking
        self.before_commit()
        puts = table.next_puts(self._max_put_bytes, table.max_rows)
        commit = Commit(
            number=table.commit,
            is_new=not self._exists,
            header=self._next_header(now),
            process=self.view.process_id,
            gaps=[*table.gaps],
            puts=puts,
            expiries={id: expires for id, (_, expires) in table.expiries.items()},
            parts=parts.records(table.commit),
            read=dict(islice(table.read.items(), table.max_rows)),
            spared=[*self.store.unchecked],
            expired_before=now - GRACE_S - table.index.shift_s,
            max_bytes=self._max_bytes(is_growing=bool(puts)),
            evicts_below=parts.lowest(now),
            oldest_newcomer=ranking.oldest_newcomer(self._budget.limit, self._budget.wanted_bytes),
            ranking=(ranking.clock, ranking.written, ranking.newest),
            kept_tokens=kept_tokens(self._budget.limit),
            max_rows=table.max_rows,
            is_retry=table.commit > self._table.durable + 1,
            shrinks=self.is_shrinking,
            max_swept_bytes=self._allot_sweep(now),
            yielding=[*table.yielding],
        )
        is_too_large = self._budget.ledger_bytes + table.pending_bytes > commit.max_bytes
        table.sent(len(commit.read), may_evict=is_too_large or bool(commit.yielding))
        self._sent_at = now
        self._offset_s = self.wall.offset_s
        rows = len(puts) + len(commit.expiries) + len(commit.read)
        data, values = commit.encode()
        more_s = rows * ROW_S + sum(map(len, (data, *values))) / SLOWEST_BYTES_PER_S
        self._send(partial(ColdCommit, data=data, values=values), commit.number, now, more_s)

    def _allot_sweep(self, now: float) -> int | None:
        """Return how many bytes of discarded entries the next commit may delete; None for any.

        Deleting entries costs as much as storing them did, so it is throttled while clients are
        active. It is not throttled if the space is needed, since live values would be evicted
        instead.
        """
        size_bytes = self._budget.ledger_bytes + self._table.pending_bytes
        is_roomy = size_bytes < ROOMY_SHARE * self._max_bytes(is_growing=True)
        if self.is_shrinking or not (is_roomy and self.background.has_clients(now)):
            return None
        if not self._sweeping.allows(now):
            return 0
        swept_bytes = round(SWEPT_BYTES * self.background.share(now) / MIN_SHARE)
        if self._has_rows_to_sweep:
            self._sweeping.spend(work_of(swept_bytes), now)
        return swept_bytes

    @property
    def _has_rows_to_sweep(self) -> bool:
        return not self.store.unchecked.issuperset(self._result.gaps)

    def _next_header(self, now: float) -> bytes:
        if not self._rules.writes_header:
            self._map_version = 0
            return b""
        self._map_version = self.view.version
        header = self.header(now)
        if header is None:
            return b""
        self._claim = header.map
        self._is_provisional = header.is_provisional
        return header.encoded

    def _load(self, now: float) -> None:
        table = self._table
        slots = dict.fromkeys((*table.wanted, *table.deferred, *sorted(table.unloaded)))
        self._send(partial(ColdLoad, slots=cbor2.dumps([*slots])), 0, now, 0.0)

    def _send(
        self,
        command: Callable[[int], ColdCommit | ColdLoad],
        commit: int,
        now: float,
        more_s: float,
    ) -> None:
        """Send a commit or a load to the cold process, and handle its outcome.

        The number ``commit`` is 0 for a load. It is overdue ``more_s`` later than usual.
        """
        table = self._table
        operation = self.recovery.operation(COLD, is_write=commit > 0, had_room=True)
        lifetime = table.lifetime
        self._is_sending = True
        self._overdue_at = now + (self.cold_queue.deadline_s + SYNC_S) + more_s

        def finish(outcome: ColdResult, now: float) -> None:
            self._is_sending = False
            table.answered()
            self._overdue_at = inf
            if lifetime == table.lifetime and isinstance(outcome, Failure):
                self._failed(outcome, operation, now)
            elif lifetime == table.lifetime and isinstance(outcome, ColdLedgerDone):
                result = cbor2.loads(outcome.data)
                if commit:
                    self._committed(commit, Committed(*result), now)
                else:
                    for rows in result:
                        table.loaded(SlotRows(*rows))
            self.tick(now)

        self.cold_queue.submit(command, finish, now, inf)

    def _failed(self, failure: Failure, operation: FailedOperation, now: float) -> None:
        self._failures += 1
        self._pause_until = now + PAUSE_S
        is_hopeless = self._failures >= TRIP_FAILURES or failure.kind is FailureKind.CORRUPT
        is_in_use = self.store.is_disk_readable
        if is_hopeless and is_in_use and failure.counts and failure.kind not in _HAVE_REMEDY:
            self.store.tier_health.trip(COLD, failure, now)
        else:
            self.recovery.failed(COLD, failure, now, operation)

    def _committed(self, number: int, result: Committed, now: float) -> None:
        store = self.store
        table = self._table
        self._lifetime = table.lifetime
        self.commits += 1
        self._failures = 0
        self._result = result._replace(evicted=(), swept=())
        self._budget.note_ledger(result.size_bytes)
        self.recovery.succeeded(COLD, is_write=True, now=now)
        yielded = table.yielding
        table.committed(number)
        self.on_settled()
        store.parts.recorded(number)
        self._budget.ranking.age(result.clock)
        self._budget.ranking.note_lowest_row(Rank(*result.lowest))
        self.on_evicted(
            [key for row in result.evicted for key in self._evicted(*row, yielded, now)]
        )
        for id, key_hash, _ in result.swept:
            if table.removed(id, key_hash)[0] > now:  # a check has confirmed it meanwhile
                store.completeness.lose((id >> ROW_BITS,))

    def _evicted(
        self, id: int, key_hash: int, key: bytes, yielded: Container[int], now: float
    ) -> Keys:
        """Handle a persistent entry that the ledger has evicted.

        A copy in the hot tier is evicted too, unless the disk is short of space, or the copy has
        been read lately; in the latter case it is written to the ledger again.

        Args:
            id: The entry's row id.
            key_hash: The hash of its key.
            key: Its key as read from the disk, which may be damaged.
            yielded: The ids of the entries held only for absent nodes, whose eviction is no loss.
            now: The monotonic time.

        Returns:
            A list with the key and its slot if a live entry is gone, or else an empty list.
        """
        store = self.store
        policy = self.store.hot.policy
        slot = id >> ROW_BITS
        worth = self._table.worths.get(id)
        expires, copied = self._table.removed(id, key_hash)
        position = store.directory.positions[slot].get(copied, 0)
        if position and self._budget.is_short:
            self._table.counts["not_persisted"] += 1
        elif position and policy.freq[position] and id not in yielded:
            policy.freq[position] = 0
            self._table.displace(copied)
        elif expires > now or position:
            store.directory.remove(copied, slot)
            store.note_evicted(1, now, (slot,))
            is_intact = bool(key) and store.hashes.hash_of(key) == key_hash and slot_of(key) == slot
            if is_intact and expires > now:
                if not (id & MANIFEST_BIT or id in yielded):  # manifests: parts are tracked
                    store.missing.note_evicted(key, worth, expires, now)
                return [(key, slot)]
        return []

    # --- displaced entries ------------------------------------------------------------------------

    def _fetch_displaced(self, now: float) -> None:
        """Read a batch of persistent entries that the ledger still lacks, so as to add them."""
        table = self._table
        # Entries that a burst of writes has displaced are the clients' own work.
        is_paced = self._has_backlog and not self.store.is_sealed
        if table.pending_bytes > MAX_LAG_BYTES or (is_paced and not self._homing.allows(now)):
            return
        step = self._homing.step(now) if is_paced else step_of(is_small=False)
        keys = [(key, slot_of(key)) for key in islice(table.displaced, step.entries)]
        act = partial(self._bring_home, keys)
        self._is_fetching = True
        self.lookup.run(Query(keys, act, None, now + TIMEOUT_S, max_bytes=step.size_bytes), now)

    def _prune_displaced(self, now: float) -> None:
        """Drop some keys from the queue of entries to persist, if their entries no longer exist.

        During a long outage of the disk, the queue would otherwise take memory from the hot tier.
        """
        displaced = self._table.displaced
        self._has_backlog = True
        self._fetch_at = now + PAUSE_S
        for key in [*islice(displaced, PORTION)]:
            hits = displaced.pop(key)
            if self.store.tier_of(key, slot_of(key), now) != GONE:
                displaced[key] = hits

    def _bring_home(self, keys: Keys, outcomes: list[Outcome], now: float) -> None:
        """Queue the persistent entries read by `_fetch_displaced` for the next disk commit."""
        store = self.store
        table = self._table
        self._is_fetching = False
        for (key, slot), outcome in zip(keys, outcomes, strict=True):
            hits = table.displaced.pop(key)
            if isinstance(outcome, Unknown):
                table.displaced[key] = hits
            if not (isinstance(outcome, Found) and outcome.flags & PERSISTENT):
                continue
            if self._has_backlog:
                self._homing.spend(work_of(len(outcome.value), entries=1), now)
            if table.keep(outcome.record(key), slot, outcome.expires, outcome.tier_index == HOT):
                store.packed.forget(key, slot)
            table.note_hits(key, slot, hits)
        if not table.displaced:
            self._has_backlog = False
        if all(key in table.displaced for key, _ in keys):
            self._fetch_at = now + PAUSE_S
