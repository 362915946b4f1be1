"""Commits persistent entries to the ledger (a database) in batches, and delays answers until then.

An answer that reveals a change is held back until that change is committed. One command is under
way at a time, so the changes that arrive meanwhile share the next fsync. A commit begins at once if
an answer waits for it, and otherwise after at most COMMIT_INTERVAL_S.

Each commit's header has the map under which the ledger is complete. The next process trusts the
ledger unless its own map *invalidates* that header (`TierMap.distrusts_ledger`). That is how a node
carries on without a failing disk: no restart will trust its ledger, so answers need not wait for
it.

    VALID <--the disk fails, or works again--> FAILING
      ^                                           | an answer waits, so the map invalidates it
      | a commit with a new header is sent        v
    CAUGHT_UP <--a commit succeeds-- BEHIND <--the disk works again-- INVALID

A map may also invalidate the header of a disk that works, and a new ledger has no header. Both are
CAUGHT_UP. `RULES_BY_STATE` says what each `LedgerState` allows. See
docs/design/persistence.md#the-ledger.

A ledger with last copies stays FAILING for as long as the map shows its disk in service. Answers
that depend on it wait or fail meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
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
from tiercluster.node.common.cold_messages import (
    DEFAULT_READ_TIMEOUT_S,
    ColdCommit,
    ColdLedgerDone,
    ColdLoad,
)
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import COLD, GONE, HOT
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.store.background import (
    MIN_SHARE,
    BackgroundBudget,
    batch_limits_of,
    estimate_work_s,
)
from tiercluster.node.store.entries.block_reads import ENTRIES_PER_TURN
from tiercluster.node.store.entries.cold_queue import SYNC_ALLOWANCE_S, ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import (
    REPLICA_EXPIRY_GRACE_S,
    EntryStore,
    Keys,
    Unknown,
)
from tiercluster.node.store.entries.lookup import Lookup, Outcome, Query
from tiercluster.operations.ranking import LAST, Rank, kept_tokens
from tiercluster.tiermap import TierMap
from tiercluster.values.encodings import PERSISTENT

from .batches import (
    MANIFEST_BIT,
    ROW_BITS,
    ROW_MASK,
    Commit,
    Committed,
    FoundLedger,
    SlotRows,
)
from .ledger_table import MAX_LAG_BYTES, MAX_PENDING_BYTES

COMMIT_INTERVAL_S = 0.2  # between two commits for which nobody waits
MAX_RESTING_BYTES = 2**16  # with more changes pending, a commit may soon be due for their size
MAX_LAG_S = 0.6  # writers of new keys wait while a commit has been under way for longer
EXTRA_TIME_PER_ROW_S = 0.0005  # added to a commit's deadline for each row
PAUSE_S = 0.1  # after a failure
MAX_COMMIT_FAILURES = 3  # in a row; reads and probes may succeed on a disk whose syncs do not
SWEEP_DELAY_S = 5.0  # expired rows wait this long, so that they are removed in batches
SWEPT_BYTES = 2**18  # of given-up rows in one commit, while clients wait
NEARLY_FULL_SHARE = 0.85  # of its room; a larger ledger sweeps at full speed
# A commit adds 1 / SHORT_DISK_COMMIT_DIVISOR of a disk that is short of space.
SHORT_DISK_COMMIT_DIVISOR = 32
COMMIT_DIVISOR = 10  # and this share of any other
CLOCK_STEP_S = 0.5  # of the wall clock; a larger one is recorded at once
MAX_HELD = 2**14  # answers that wait for a commit
MAX_HELD_BYTES = 64 * 2**20  # of their bodies
DEFAULT_HOLD_S = 30.0  # for a request without a deadline
MAX_ROW_NUMBER = ROW_MASK - 2**32  # 68 billion writes; then the ledger is replaced by a new one

_COMMIT_COUNTER_BITS = 30  # of a commit's number, below the hash of the process's id
_REQUESTS_ABOUT_ALL_KEYS = Kind.SCAN, Kind.DELETE_PREFIX
_FAILURES_WITH_REMEDY = FailureKind.NO_SPACE, FailureKind.READ_ONLY
_NOT_COMMITTED_IN_TIME = Refusal("the disk has not recorded a change of a persistent key in time")
_NO_COMMIT = Committed((), (), (), earliest=inf, size_bytes=0, lowest=LAST, clock=0.0)


class LedgerState(Enum):
    """The health of the ledger.

    The state says whether a restarted node would trust the ledger's content, and whether the disk
    currently accepts commits.
    """

    VALID = auto()  # trusted, and the disk works
    FAILING = auto()  # still trusted, but the disk takes no commits, or the rows were given up
    INVALID = auto()  # not trusted, and the disk takes no commits
    BEHIND = auto()  # not trusted; the disk seems to work again, but has not shown it by a commit
    CAUGHT_UP = auto()  # not trusted, only because it has no header under the present map


class WriterRules(NamedTuple):
    """How the writer behaves in one `LedgerState`.

    Attributes:
        is_trusted: A restart would trust the ledger, so an answer that reveals a change must wait
            until the change is committed (invariant I8).
        takes_rows: New persistent entries are written to the ledger, and their clients may be
            slowed down for that.
        writes_header: Each commit includes a header, which declares the ledger up to date. Answers
            must wait from the moment that a header may be on the disk. So attempts on a faulty disk
            have none. Otherwise answers would wait for each attempt to fail, and for the map to
            invalidate the ledger again.
    """

    is_trusted: bool
    takes_rows: bool
    writes_header: bool


RULES_BY_STATE: Mapping[LedgerState, WriterRules] = {
    LedgerState.VALID: WriterRules(is_trusted=True, takes_rows=True, writes_header=True),
    LedgerState.FAILING: WriterRules(is_trusted=True, takes_rows=False, writes_header=True),
    LedgerState.INVALID: WriterRules(is_trusted=False, takes_rows=False, writes_header=False),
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
class _HeldAnswer:
    """An answer that waits for a commit.

    Attributes:
        is_for_safety: The wait is for correctness (invariant I8), not only to slow a writer.
        until: When to stop waiting.
        size_bytes: The size of the answer's body.
    """

    origin: Origin
    answer: Answer
    commit: int
    is_for_safety: bool
    until: float
    size_bytes: int


@dataclass(kw_only=True, eq=False, repr=False)
class LedgerWriter(Job):
    """Commits changes to the ledger in batches.

    It sends each commit to the cold process, and delays the answers that depend on it.

    Args:
        header: Makes a commit's header, given the time; None if this node has held no slots yet.
        is_starting: Tells whether the node has yet to decide between keeping and wiping its disk.
        on_evicted: Called with the keys of the live entries that a commit has evicted.
        on_settled: Called when changes are committed, or need not be as the ledger is invalid.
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
        self._unpersisted_throttle = self.background.throttle()
        self._sweep_throttle = self.background.throttle()
        self._is_stopped = False

        # The high bits of a commit number are a hash of the process that has created the ledger.
        # So a commit number also tells which ledger it belongs to.
        process_hash = xxh32_intdigest(self.view.process_id.encode())
        first_commit = (process_hash << _COMMIT_COUNTER_BITS) | 1
        self._table.number_commits_from(first_commit)

        # What is on the disk.
        self.commits = 0  # the number of successful commits
        self._found_commits = 0, 0  # bounds on the last commit of the ledger found at startup
        self._discard_count_at_commit: int | None = None  # shows a discard since the last commit
        self._last_result = _NO_COMMIT
        self._shrink_commit = 0  # the commit that is to give unused space back to the file system

        # The last header sent. A header says under which tier map the rows were up to date.
        self._header_map: TierMap | None = None
        self._map_version = 0  # 0 if the last commit had no header
        self._is_header_provisional = False  # if so, another header must follow soon
        self._wall_offset_s = 0.0  # the wall clock's offset at the last commit

        # The commit or load that is under way.
        self._is_command_running = False
        self._sent_at = -inf
        self._overdue_at = inf

        # Failures of the disk.
        self._failure_count = 0  # since the last successful commit
        self._pause_until = -inf
        self._is_disk_too_late = False  # if so, the ledger is treated as failing
        self._commits_at_last_outage: int | None = None

        # Answers that wait for a commit.
        self._held_answers: list[_HeldAnswer] = []
        self._held_bytes = 0

        # Persistent entries that are in other tiers, and still need a row.
        self._has_backlog = False  # they have piled up during an outage of the disk
        self._is_fetching = False
        self._fetch_at = -inf

    def note_found(self, found: FoundLedger) -> None:
        """Remember the last commit of the ledger that was found on the disk at startup.

        If the cold process restarts before `adopt` is called, it then keeps that ledger.
        """
        self._found_commits = found.commit, found.commit + 1

    def adopt(
        self, found_ledger: FoundLedger, header_map: TierMap | None, row_count: int, shift_s: float
    ) -> None:
        """Take over the ledger that an earlier process has left.

        Args:
            found_ledger: What the cold process has found on the disk.
            header_map: The map in the ledger's header.
            row_count: The approximate number of rows.
            shift_s: Added to the ledger's times, it gives this process's monotonic times.
        """
        self._table.adopt(found_ledger, row_count, shift_s)
        self._found_commits = 0, 0
        self._header_map = header_map
        self._discard_count_at_commit = self._table.discard_count
        self.store.parts.resume_records()

    def stop(self) -> None:
        """Send no further command, because the store is being closed."""
        self._is_stopped = True

    def counters(self) -> Counters:
        table = self._table
        return (
            ("persistent_entries", table.row_count),
            ("persistent_entries_waiting", len(table.pending_rows) + len(table.unpersisted_keys)),
            ("not_persisted", table.counts["not_persisted"]),
            ("persistent_database_bytes", self._budget.ledger_bytes),
            ("persistent_database_commits", self.commits),
            ("persistence_at_risk", int(table.is_used and not self._rules.is_trusted)),
        )

    # --- states -----------------------------------------------------------------------------------

    @property
    def commits_on_disk(self) -> tuple[int, int]:
        """The range of numbers that the disk's last commit may have; empty without a ledger."""
        if self._exists_on_disk:
            return self._table.durable_commit, self._table.next_commit
        return self._found_commits

    @property
    def _exists_on_disk(self) -> bool:
        """Whether the current ledger was adopted from the disk, or has had a successful commit."""
        return self._discard_count_at_commit == self._table.discard_count

    @property
    def state(self) -> LedgerState:
        """The ledger's health, derived on each call from the tier map and the disk's state."""
        if not self._is_invalid:
            return LedgerState.FAILING if self._is_failing else LedgerState.VALID
        if self._is_failing:
            return LedgerState.INVALID

        has_committed_since_outage = self.commits != self._commits_at_last_outage
        return LedgerState.CAUGHT_UP if has_committed_since_outage else LedgerState.BEHIND

    @property
    def _rules(self) -> WriterRules:
        return RULES_BY_STATE[self.state]

    @property
    def _is_invalid(self) -> bool:
        """Whether a restart would distrust the ledger, because it has no valid header."""
        if self._header_map is None:
            return True
        return self.view.map.distrusts_ledger(self.view.node, self._header_map)

    @property
    def _is_failing(self) -> bool:
        """Whether the disk takes no commits at present, or still has rows that were discarded."""
        return (
            not self.store.is_disk_writable
            or self._is_disk_too_late
            or self._failure_count > 0
            or self._table.discarded_rows is not None
        )

    @property
    def version_to_invalidate(self) -> int:
        """The version under which to ask the cluster to invalidate this node's ledger; 0 for none.

        Answers wait for the ledger's commits, because a restart would otherwise bring old values
        back. If the disk is failing, they could wait forever. The cluster can then mark the ledger
        as invalid, so that no restart uses it and the answers can be sent.
        """
        if self._header_map is None or self.state is not LedgerState.FAILING:
            return 0

        # If this node has discarded the rows in memory, a restart must not find them either.
        were_rows_discarded = self._table.discarded_rows is not None
        if were_rows_discarded:
            return self._header_map.version
        if self._has_last_copies_in_service:  # invalidating it could lose the only copies of values
            return 0

        are_own_answers_waiting = any(
            held_answer.is_for_safety for held_answer in self._held_answers
        )
        are_answers_waiting = are_own_answers_waiting or self._is_peer_awaiting_commit
        return self._header_map.version if are_answers_waiting else 0

    @property
    def _has_last_copies_in_service(self) -> bool:
        """Whether the disk may have last copies, and the map knows of no failure of it.

        Invalidating its ledger would risk all of those values to let one change through.
        """
        # Go by the tier map's record of the disk, not by this node's own view. Otherwise:
        # 1. The disk hangs, and so does Raft's log, which is on the same disk.
        # 2. This node proposes to invalidate the ledger, but the proposal cannot be committed.
        # 3. The disk recovers. Now the proposal takes effect, and all values are lost for nothing.
        record = self.store.tier_health.tiers[COLD].record
        if record is None or not self.cold_queue.disk.has_last_copies:
            return False
        return record.is_readable and not (record.suspect or record.is_read_only)

    @property
    def is_urgent(self) -> bool:
        """Whether `tick` must run in each turn: something waits, or the state may be changing."""
        table = self._table
        is_awaited = (
            self._held_answers
            or table.unloaded_slots
            or table.unpersisted_keys
            or self._is_peer_awaiting_commit
        )
        return bool(is_awaited) or self._is_failing or not table.is_open

    @property
    def _is_peer_awaiting_commit(self) -> bool:
        """Whether the answers of a key's owner are waiting for a commit of this replica."""
        return self._table.awaited_commit > self._table.durable_commit

    def may_decline_recomputed_values(self) -> bool:
        """Return False if `declines_recomputed_value` is false for every key."""
        return self._is_failing or self.store.parts.are_reads_failing

    def declines_recomputed_value(self, key: bytes, slot: int) -> bool:
        """Return whether to refuse a recomputed value, to protect last copies on a failing disk.

        If the ledger is still trusted, replacing one row would force the cluster to distrust all of
        them. If it is not, the write would trade a row on disk for a copy that is only in memory.

        An unreadable file counts as a failure too, because its reader gets a miss, and recomputes
        the value, before any commit has failed.
        """
        is_failing = self._is_failing or self.store.parts.is_unreadable(key)
        if not (is_failing and self._table.may_have(key, slot)):
            return False
        return self.view.map.relies_on_disk(self.view.node)

    @property
    def has_stale_rows(self) -> bool:
        """Whether the disk may still have entries that were changed or discarded in memory."""
        table = self._table
        return self._exists_on_disk and bool(
            table.pending_expiries or table.slots_to_hide or table.deferred_changes
        )

    @property
    def is_flushed(self) -> bool:
        """Whether the disk has all changes, and no command is under way."""
        table = self._table
        has_changes = (
            table.pending_rows
            or table.unpersisted_keys
            or table.cleared_selectors
            or self.store.parts.uncommitted_parts
        )
        return not (has_changes or self._is_command_running or self.has_stale_rows)

    @property
    def is_busy(self) -> bool:
        if not self._table.is_used:
            return False
        is_out = not self.store.is_disk_writable
        return bool(self._held_answers) or not (is_out or self.is_flushed)

    @property
    def collects_until(self) -> float:
        """The time until which the writer only collects small changes for its next commit."""
        is_needed = (
            self.is_urgent or self.store.is_frozen_for_shutdown or self._budget.requested_bytes
        )
        if is_needed or self._table.pending_bytes > MAX_RESTING_BYTES:
            return -inf
        return self._sent_at + COMMIT_INTERVAL_S

    # --- answers ----------------------------------------------------------------------------------

    def delay_until_committed(self, origin: Origin, answer: Answer, now: float) -> bool:
        """Hold back the answer to a request, if it must wait for a commit.

        There are two reasons to wait:

        - Safety: the answer reveals a change that a crash could still undo.
        - Backpressure: commits are lagging, so the client should write more slowly.

        Returns:
            True if the caller must not send the answer, because this object will.
        """
        if origin.has_awaited_ledger:  # an answer waits only once
            return False

        needed_commit = self._needed_commit(origin)  # 0 if the keys' changes are all durable
        # A crash cannot bring old values back from a ledger that no restart would trust.
        is_for_safety = needed_commit > 0 and self._rules.is_trusted
        is_write = origin.client  # only writes record their client
        deadline = origin.deadline or now + DEFAULT_HOLD_S

        if is_for_safety:
            commit = needed_commit
            wait_until = deadline
        elif is_write and self._must_slow_down(origin, now):
            commit = self._table.next_commit
            wait_until = (now + deadline) / 2  # use at most half of the writer's remaining time
        else:
            return False

        # Queue the answer until that commit, unless too many answers are waiting already.
        _, _, body = answer
        held_answer = _HeldAnswer(origin, answer, commit, is_for_safety, wait_until, len(body))
        origin.has_awaited_ledger = True
        if len(self._held_answers) < MAX_HELD and self._held_bytes < MAX_HELD_BYTES:
            self._held_answers.append(held_answer)
            self._held_bytes += held_answer.size_bytes
        else:
            self._stop_holding(held_answer)
        return True

    def _needed_commit(self, origin: Origin) -> int:
        """Return the commit that makes the changes of the request's keys durable; 0 if they are."""
        # Reads must wait too. Otherwise:
        # 1. A client reads a key, and sees that it was deleted.
        # 2. The power fails before the delete is durable.
        # 3. The client reads the old value again.
        table = self._table
        if origin.kind not in _REQUESTS_ABOUT_ALL_KEYS:
            return table.commit_needed_for(origin.keys)
        # A scan or a prefix delete may reveal any change, so it waits for all of them.
        return table.last_needed_commit

    def _must_slow_down(self, origin: Origin, now: float) -> bool:
        """Return whether to delay a persistent write's answer, because disk commits are lagging."""
        table = self._table
        is_commit_slow = self._is_command_running and now > self._sent_at + MAX_LAG_S
        is_lagging = is_commit_slow or table.pending_bytes > MAX_LAG_BYTES
        if not is_lagging or not self._rules.takes_rows:
            return False

        # Only requests about persistent keys are delayed.
        return any(
            key in table.unpersisted_keys or table.find(key, slot_of(key)) for key in origin.keys
        )

    def shrink(self) -> None:
        """Have the next commit give the room of all deleted rows back to the file system."""
        self._shrink_commit = self._table.next_commit

    @property
    def is_shrinking(self) -> bool:
        return self._exists_on_disk and self._shrink_commit > self._table.durable_commit

    def _release_answers(self, now: float) -> None:
        """Send the held answers that need not wait any longer, or whose time has run out."""
        rules = self._rules
        held_answers, self._held_answers = self._held_answers, []

        # A disk that is short of space commits only a little at a time. To slow its writers down,
        # hold their answers until the backlog of rows is small, and not just for one commit.
        is_lagging = self._budget.is_short_of_space and self._table.pending_bytes > MAX_LAG_BYTES

        for held_answer in held_answers:
            is_committed = held_answer.commit <= self._table.durable_commit
            if held_answer.is_for_safety:
                # Until the commit, a crash could undo the change that this answer reveals. That is
                # no risk if a restart would not trust the ledger anyway.
                may_send = is_committed or not rules.is_trusted
                # A client that was told to keep waiting has extended its deadline to `waits_until`.
                is_out_of_time = now > held_answer.until and now > held_answer.origin.waits_until
            else:
                # The answer only slows its writer down, which is useless if the ledger is closed.
                may_send = (is_committed and not is_lagging) or not rules.takes_rows
                is_out_of_time = now > held_answer.until

            if may_send:
                self.outbox.answer(held_answer.origin, held_answer.answer)
            elif is_out_of_time:
                self._stop_holding(held_answer)
            else:
                self._held_answers.append(held_answer)

        self._held_bytes = sum([held_answer.size_bytes for held_answer in self._held_answers])

    def _stop_holding(self, held_answer: _HeldAnswer) -> None:
        """Answer a request without waiting any longer for its commit.

        If the answer would reveal a change that a crash could still undo, send an error instead.
        """
        origin = held_answer.origin
        if not held_answer.is_for_safety:
            origin.withheld_result = None
            self.outbox.answer(origin, held_answer.answer)
            return

        # Keep the real result, which a retry of the request may still get.
        _, fields, _ = held_answer.answer
        origin.withheld_result = fields
        is_write = bool(origin.client)  # only writes record their client
        status = Status.UNKNOWN_OUTCOME if is_write else Status.RETRY
        self.outbox.answer(origin, (status, _NOT_COMMITTED_IN_TIME, b""))

    # --- commands ---------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Release the answers that need not wait any longer, and give the disk its next command."""
        table = self._table

        # A late disk makes the ledger count as failing. New persistent entries then stay in memory,
        # where a crash would lose them. So if no other disk would have them, an overdue commit is
        # awaited while the disk is busy.
        disk = self.cold_queue.disk
        is_overdue = now >= self._overdue_at and (disk.is_idle(now) or not disk.has_last_copies)
        self._is_disk_too_late = is_overdue or self.cold_queue.is_silent(now)

        # The ledger is used once any node of the cluster has persistent entries.
        if self.view.map.has_ledgers:
            table.begin_use()

        # Keep the ledger's in-memory bookkeeping within bounds.
        if table.is_used:
            # After a restart, changes to a slot are buffered until its index is loaded from the
            # disk. If the buffer overflows, give up the rows of those slots.
            if table.has_too_many_deferred_changes:
                self.store.discard_unloaded_slots(list(table.deferred_changes))

            are_row_numbers_used_up = table.last_row > MAX_ROW_NUMBER
            if are_row_numbers_used_up:  # start a new ledger
                self.store.record_loss(None, "tier_lost", table.count)
                self.store.abandon_ledger()
                table.renumber_rows()

            # Forget the changes that wait for a commit, if no restart would trust the ledger.
            is_waiting_for_commit = (
                table.discarded_rows
                or table.dirty_keys
                or table.cleared_selectors
                or table.awaited_commit > table.durable_commit
            )
            if is_waiting_for_commit and not self._rules.is_trusted:
                table.note_invalidated()
                self.on_settled()

        may_use_disk = not (self.is_starting() or self._is_stopped)
        table.set_open(is_open=may_use_disk and self._rules.takes_rows)
        if self.commits > 0 and not table.is_open:
            self._commits_at_last_outage = self.commits
        if not table.is_used:
            return

        # Go on with the persistent entries that the ledger could not take at first.
        if table.unpersisted_keys and not self._is_fetching and now >= self._fetch_at:
            if table.is_open:
                self._fetch_unpersisted(now)
            else:
                self._prune_unpersisted(now)

        if self._held_answers:
            self._release_answers(now)

        # After discarding a ledger, wait until the cluster has recorded that it is invalid.
        is_waiting = self._is_command_running or now < self._pause_until
        if may_use_disk and not is_waiting and table.discarded_rows is None:
            self._send_next_command(now)

    def _send_next_command(self, now: float) -> None:
        """Give the disk its next command, if one is due: a commit, or a load of the index.

        After a restart, the ledger's index is loaded from the disk a few slots at a time. Changes
        to the other slots are deferred until their index has been loaded.
        """
        table = self._table
        is_disk_readable = self.store.tier_health.tiers[COLD].is_readable
        may_load = bool(table.unloaded_slots) and is_disk_readable

        # A disk that takes no writes because it is full still needs a commit, in order to evict.
        must_evict = self._budget.excess_bytes > 0 and self._is_too_large(now)
        can_disk_commit = COLD in self.store.tier_health.writable or must_evict

        # A commit without the deferred changes would declare outdated rows to be current.
        if can_disk_commit and not table.deferred_changes:
            must_load_first = may_load and self._should_load_first
            if not must_load_first and self._is_commit_due(now):
                self._commit(now)
                return

        # A node that is stopping loads only the slots for which a change or a request is waiting.
        is_stopping = self.store.is_frozen_for_shutdown
        is_load_awaited = table.deferred_changes or table.wanted_slots
        if may_load and (is_load_awaited or not is_stopping):
            self._load(now)

    @property
    def _should_load_first(self) -> bool:
        """Whether loading the index goes before the next commit.

        Any key of an unloaded slot may have a row. So if a returning replica made its ledger valid
        at once, all writes of its owners would wait for the index.
        """
        is_commit_needed = (
            self._rules.is_trusted or self._held_answers or self.store.is_frozen_for_shutdown
        )
        return bool(self._table.wanted_slots) or not is_commit_needed

    def _is_commit_due(self, now: float) -> bool:
        """Return whether to send a commit now, or to go on collecting changes."""
        if self._is_commit_urgent(now):
            return True

        # The node is stopping, and takes no more changes.
        is_closing = self.store.is_frozen_for_shutdown
        if now < self._sent_at + COMMIT_INTERVAL_S and not is_closing:
            return False
        if self._has_changes_to_commit():
            return True
        return self._exists_on_disk and not is_closing and self._is_maintenance_due(now)

    def _is_commit_urgent(self, now: float) -> bool:
        """Return whether a commit is needed at once, without the usual wait for more changes."""
        if self._held_answers or self._is_batch_full:
            return True
        if self._failure_count > 0:  # the last commit must be retried
            return True

        # The ledger's header records the tier map under which its rows are up to date.
        has_map_changed = self._map_version != self.view.version
        if has_map_changed and self.store.holds_slots:
            return True

        must_free_space = (
            self._is_too_large(now) or self.is_shrinking or bool(self._table.rows_to_evict_first)
        )
        return must_free_space or self._is_peer_awaiting_commit

    @property
    def _is_batch_full(self) -> bool:
        """Whether so many changes are queued that the next commit should not wait for more."""
        table = self._table
        return (
            len(table.pending_rows) > table.max_rows
            or len(table.pending_expiries) > ENTRIES_PER_TURN
            or table.has_max_queued_deletes
            # Begin before writers have to wait, so that they can go on during the commit.
            or table.pending_bytes > min(MAX_LAG_BYTES // 2, self._max_put_bytes)
        )

    def _has_changes_to_commit(self) -> bool:
        """Return whether anything has changed in memory that the ledger should record."""
        table = self._table

        # New hit counts alone justify a commit only if the node is about to stop.
        if table.pending_hit_counts and self.store.is_frozen_for_shutdown:
            return True
        # Rows that were hidden as possibly outdated have been found to be current. Until that is
        # committed, a crash would hide them again.
        if table.last_unsuspend_commit > table.durable_commit:
            return True
        # There are new rows, prefix deletes, or keys whose old values are still on the disk.
        if table.pending_rows or table.cleared_selectors or table.dirty_keys:
            return True

        # The ledger also lists the files of large values.
        if self.store.parts.uncommitted_parts:
            return True
        # A provisional header says that some keys are uncertain, so it must be replaced soon.
        return self._is_header_provisional or self.has_stale_rows

    def _is_maintenance_due(self, now: float) -> bool:
        """Return whether to commit only to remove dead rows, or to record a jump of the clock."""
        first_expiry = self._last_result.earliest + self._table.index.shift_s
        if first_expiry < now - REPLICA_EXPIRY_GRACE_S - SWEEP_DELAY_S:
            return True
        if self._has_rows_to_sweep and self._sweep_throttle.allows(now):
            return True

        clock_jump_s = abs(self.wall.offset_s - self._wall_offset_s)
        return clock_jump_s > CLOCK_STEP_S

    def _size_limit(self, is_growing: bool) -> int:
        """Return the size limit of the ledger, given the space for the parts and the log.

        ``is_growing`` says that rows are being added. Then, or while a part waits for space, the
        limit for new writes applies instead of the limit for keeping existing data.
        """
        budget = self._budget
        if is_growing or budget.requested_bytes:
            room_bytes = budget.max_ranked_bytes() - budget.requested_bytes
        else:
            room_bytes = budget.max_kept_bytes()
        return max(room_bytes - budget.part_bytes, budget.min_reserve_bytes)

    def _is_too_large(self, now: float) -> bool:
        """Return whether the ledger must evict entries to get within its size limit.

        It need not while a large value ranks below all its entries, as that value is evicted first.
        """
        lowest_row_rank = self._budget.ranking.lowest_row
        has_evictable_rows = self._exists_on_disk and lowest_row_rank != LAST
        if not has_evictable_rows:
            return False
        if self._budget.ledger_bytes <= self._size_limit(is_growing=False):
            return False
        return lowest_row_rank <= self.store.parts.lowest_rank(now)

    @property
    def _max_put_bytes(self) -> int:
        """The most bytes of new rows in one commit.

        A commit evicts only rows of earlier commits. It must therefore be small, or its new rows
        would push out older ones however valuable those are. On a disk that is short of space,
        SQLite's write-ahead log also needs room for the whole commit, beside the database.
        """
        share = SHORT_DISK_COMMIT_DIVISOR if self._budget.is_short_of_space else COMMIT_DIVISOR
        return min(self._budget.limit // share + 1, 2 * MAX_PENDING_BYTES)

    def _commit(self, now: float) -> None:
        """Send the queued changes to the disk process, as one transaction.

        The same transaction removes expired rows, and evicts rows if the ledger is too large.
        """
        table = self._table
        if not self._exists_on_disk:
            self.store.parts.begin_records()  # a new ledger must list all files of large values
        self.before_commit()

        parts = self.store.parts
        ranking = self._budget.ranking
        puts = table.next_puts(self._max_put_bytes, table.max_rows)
        commit = Commit(
            number=table.next_commit,
            is_new=not self._exists_on_disk,
            is_retry=table.next_commit > table.durable_commit + 1,  # the last one was not confirmed
            header=self._next_header(now),
            process=self.view.process_id,
            # The changes: new rows, new expiries and deletes, files of large values, hit counts.
            puts=puts,
            expiries={row_id: expires for row_id, (_, expires) in table.pending_expiries.items()},
            parts=parts.records_for_commit(table.next_commit),
            read=dict(islice(table.pending_hit_counts.items(), table.max_rows)),
            # Rows that may be outdated: hide them, but keep those that may yet prove current.
            gaps=list(table.slots_to_hide),
            protected_slots=list(self.store.unchecked),
            # Which other rows the disk removes, and in which order it evicts.
            expired_before=now - REPLICA_EXPIRY_GRACE_S - table.index.shift_s,
            max_bytes=self._size_limit(is_growing=bool(puts)),
            rows_to_evict_first=list(table.rows_to_evict_first),
            evicts_below=parts.lowest_rank(now),
            oldest_newcomer=ranking.oldest_newcomer(
                self._budget.limit, self._budget.requested_bytes
            ),
            ranking=(ranking.clock, ranking.written, ranking.newest),
            kept_tokens=kept_tokens(self._budget.limit),
            shrinks=self.is_shrinking,
            # Limits on the work of this one transaction.
            max_rows=table.max_rows,
            max_swept_bytes=self._allot_sweep_bytes(now),
            removals=(table.removal_pace.rows, table.removal_pace.size_bytes),
        )

        is_too_large = self._budget.ledger_bytes + table.pending_bytes > commit.max_bytes
        may_evict = is_too_large or bool(commit.rows_to_evict_first)
        table.note_commit_sent(read_count=len(commit.read), may_evict=may_evict)
        self._sent_at = now
        self._wall_offset_s = self.wall.offset_s

        # A large commit gets more time before it counts as overdue.
        data, values = commit.encode()
        row_count = len(commit.puts) + len(commit.expiries) + len(commit.read)
        size_bytes = len(data) + sum(len(value) for value in values)
        extra_time_s = row_count * EXTRA_TIME_PER_ROW_S + size_bytes / SLOWEST_BYTES_PER_S

        command = partial(ColdCommit, data=data, values=values)
        self._send(command, now, commit_number=commit.number, extra_time_s=extra_time_s)

    def _allot_sweep_bytes(self, now: float) -> int | None:
        """Return how many bytes of outdated rows the next commit may delete; None for no limit.

        Deleting rows costs as much as storing them did, so it is throttled while clients are
        active. It is not throttled if the space is needed, since live values would be evicted
        instead.
        """
        size_bytes = self._budget.ledger_bytes + self._table.pending_bytes
        has_spare_room = size_bytes < NEARLY_FULL_SHARE * self._size_limit(is_growing=True)
        needs_space = self.is_shrinking or not has_spare_room
        if needs_space or not self.background.has_clients(now):
            return None
        if not self._sweep_throttle.allows(now):
            return 0

        # The allowance is SWEPT_BYTES under the heaviest load, and more under a lighter one.
        allowed_bytes = round(SWEPT_BYTES * self.background.share(now) / MIN_SHARE)
        if self._has_rows_to_sweep:
            self._sweep_throttle.spend(estimate_work_s(allowed_bytes), now)
        return allowed_bytes

    @property
    def _has_rows_to_sweep(self) -> bool:
        """Whether the disk has hidden rows that no longer wait for a version check."""
        return not self.store.unchecked.issuperset(self._last_result.gaps)

    def _next_header(self, now: float) -> bytes:
        """Return the header for the next commit, or empty bytes to leave the old one in place.

        A header tells the next process under which tier map the rows were up to date. That map is
        also remembered here, so that a later change of the map leads to a new header.
        """
        if not self._rules.writes_header:
            # The ledger is not up to date, so it gets no header that says it is. Forget the version
            # of the last header. The map then counts as changed, which makes a new header due as
            # soon as one is allowed again.
            self._map_version = 0
            return b""

        self._map_version = self.view.version
        header = self.header(now)
        if header is None:
            return b""

        self._header_map = header.map
        self._is_header_provisional = header.is_provisional
        return header.encoded

    def _load(self, now: float) -> None:
        """Ask the cold process for the index of the unloaded slots, the most urgent ones first."""
        table = self._table
        slots = list(
            dict.fromkeys(
                (*table.wanted_slots, *table.deferred_changes, *sorted(table.unloaded_slots))
            )
        )
        self._send(partial(ColdLoad, slots=cbor2.dumps(slots)), now)

    def _send(
        self,
        command: Callable[[int], ColdCommit | ColdLoad],
        now: float,
        *,
        commit_number: int | None = None,
        extra_time_s: float = 0.0,
    ) -> None:
        """Send a commit or a load to the cold process, and handle its outcome.

        Args:
            command: Builds the message, given its request id.
            now: The monotonic time.
            commit_number: None for a load.
            extra_time_s: How much longer than usual the command may take before it is overdue.
        """
        table = self._table
        operation = self.recovery.operation(COLD, is_write=commit_number is not None, had_room=True)
        discard_count_when_sent = table.discard_count
        self._is_command_running = True
        self._overdue_at = now + (self.cold_queue.deadline_s + SYNC_ALLOWANCE_S) + extra_time_s

        def finish(outcome: ColdResult, now: float) -> None:
            """Handle the disk's answer to the command, and then send the next one if it is due."""
            self._is_command_running = False
            table.note_commit_answered()
            self._overdue_at = inf

            # Ignore the outcome if the ledger was discarded while the command was running.
            is_same_ledger = table.discard_count == discard_count_when_sent
            if is_same_ledger and isinstance(outcome, Failure):
                self._handle_failure(outcome, operation, now)
            elif is_same_ledger and isinstance(outcome, ColdLedgerDone):
                result = cbor2.loads(outcome.data)
                if commit_number is not None:
                    self._handle_committed(commit_number, Committed(*result), now)
                else:
                    for slot_rows in result:
                        table.add_loaded_slot(SlotRows(*slot_rows))
            self.tick(now)

        self.cold_queue.submit(command, finish, now, inf)

    def _handle_failure(self, failure: Failure, operation: FailedOperation, now: float) -> None:
        """Pause after a failed commit or load, and take the disk out of service if it is broken."""
        self._failure_count += 1
        self._pause_until = now + PAUSE_S

        if self._is_disk_broken(failure):
            self.store.tier_health.trip(COLD, failure, now)
        else:
            self.recovery.failed(COLD, failure, now, operation)

    def _is_disk_broken(self, failure: Failure) -> bool:
        """Return whether this failure of a commit or load must take the disk out of service."""
        if not self.store.is_disk_readable:
            return False  # it is out of service already
        if not failure.counts:
            return False  # the disk is not at fault: a queue was overloaded, for example
        if failure.kind in _FAILURES_WITH_REMEDY:
            return False  # the disk is only full or read-only
        return failure.kind is FailureKind.CORRUPT or self._failure_count >= MAX_COMMIT_FAILURES

    def _handle_committed(self, commit_number: int, result: Committed, now: float) -> None:
        """Record a successful commit, and remove from the index the rows that it has deleted.

        The disk has *evicted* rows to stay within its size, and *swept* expired or outdated ones.
        """
        table = self._table
        self._discard_count_at_commit = table.discard_count
        self.commits += 1
        self._failure_count = 0
        table.removal_pace.note_committed(
            removed_rows=len(result.evicted) + len(result.swept),
            freed_bytes=self._last_result.size_bytes - result.size_bytes,
            took_s=now - self._sent_at,
        )
        self._last_result = result._replace(evicted=(), swept=())
        self._budget.note_ledger(result.size_bytes)
        self.recovery.succeeded(COLD, is_write=True, now=now)

        # Forget the changes that are durable now.
        extra_copy_ids = table.rows_to_evict_first  # rows stored only in place of an absent node
        table.note_committed(commit_number)
        self.on_settled()
        self.store.parts.note_records_committed(commit_number)

        # Rows and large values share one order of eviction, which must follow the disk's.
        self._budget.ranking.age(result.clock)
        self._budget.ranking.note_lowest_row(Rank(*result.lowest))

        evicted_keys: list[tuple[bytes, int]] = []  # each with its slot
        for row_id, key_hash, key in result.evicted:
            is_extra_copy = row_id in extra_copy_ids
            if self._handle_evicted_row(row_id, key_hash, key, now, is_extra_copy=is_extra_copy):
                evicted_keys.append((key, row_id >> ROW_BITS))
        self.on_evicted(evicted_keys)

        # The slot's owner may have confirmed a swept row while the commit was under way. A live
        # entry is then lost, and its slot must be copied again.
        for row_id, key_hash, _ in result.swept:
            expires, _ = table.note_removed_by_disk(row_id, key_hash)
            if expires > now:
                self.store.completeness.mark_incomplete((row_id >> ROW_BITS,))

    def _handle_evicted_row(
        self, row_id: int, key_hash: int, key: bytes, now: float, *, is_extra_copy: bool
    ) -> bool:
        """Forget a row that the disk has evicted. Return whether to report its key as evicted.

        ``is_extra_copy`` says that this node stored the row only in place of an absent node.
        """
        store = self.store
        slot = row_id >> ROW_BITS
        worth = self._table.worths.get(row_id)
        expires, key_in_hot = self._table.note_removed_by_disk(row_id, key_hash)
        is_live = expires > now

        # If the hot tier has a copy of the entry, evict that too, unless it is worth keeping.
        position_in_hot = store.hot_index.positions[slot].get(key_in_hot)
        if position_in_hot:
            if self._keep_hot_copy(key_in_hot, position_in_hot, is_extra_copy):
                return False
        elif not is_live:
            return False  # the row was already dead, so nothing is lost
        store.hot_index.remove(key_in_hot, slot)
        store.note_evicted(1, now, (slot,))

        if not is_live:
            return False

        # The key was read from the disk, so it may be damaged.
        is_key_intact = bool(key) and store.hashes.hash_of(key) == key_hash and slot_of(key) == slot
        if not is_key_intact:
            return False

        # Have the loss check find out later whether another node still has the entry. A manifest is
        # skipped, because the files of its large value are checked instead.
        is_manifest = row_id & MANIFEST_BIT
        if not is_manifest and not is_extra_copy:
            store.missing.note_evicted(key, worth, expires, now)
        return True

    def _keep_hot_copy(self, key: bytes, position: int, is_extra_copy: bool) -> bool:
        """Keep an entry in the hot tier although its row was evicted, if there is reason to.

        ``position`` is the entry's place in the hot tier. Return whether it is kept.
        """
        if self._budget.is_short_of_space:  # a disk of the configured size might have kept the row
            self._table.counts["not_persisted"] += 1
            return True

        # An entry that was read recently gets a second chance, and is written to the ledger again.
        read_counts = self.store.hot.policy.read_counts
        if read_counts[position] and not is_extra_copy:
            read_counts[position] = 0
            self._table.persist_later(key)
            return True
        return False

    # --- unpersisted entries ----------------------------------------------------------------------

    def _fetch_unpersisted(self, now: float) -> None:
        """Read a batch of persistent entries that have no row yet, to add them to the ledger.

        They went to other tiers because the ledger could not take them when they were written.
        """
        table = self._table
        if table.pending_bytes > MAX_LAG_BYTES:
            return

        # If the entries have piled up during an outage of the disk, catch up slowly, so that
        # clients come first. After a mere burst of writes, before a stop, or if the log is waiting
        # for these rows, go at full speed.
        is_urgent = self.store.is_frozen_for_shutdown or self.store.log_waits_for_ledger(now)
        is_throttled = self._has_backlog and not is_urgent
        if is_throttled and not self._unpersisted_throttle.allows(now):
            return
        if is_throttled:
            limits = self._unpersisted_throttle.batch_limits(now)
        else:
            limits = batch_limits_of(is_small=False)

        keys = [(key, slot_of(key)) for key in islice(table.unpersisted_keys, limits.entries)]
        on_read = partial(self._persist_fetched, keys)
        self._is_fetching = True
        query = Query(
            keys,
            on_outcomes=on_read,
            origin=None,
            until=now + DEFAULT_READ_TIMEOUT_S,
            max_bytes=limits.size_bytes,
        )
        self.lookup.run(query, now)

    def _prune_unpersisted(self, now: float) -> None:
        """Drop some keys from the queue of entries to persist, if their entries no longer exist.

        During a long outage of the disk, the queue would otherwise take memory from the hot tier.
        """
        unpersisted_keys = self._table.unpersisted_keys
        self._has_backlog = True
        self._fetch_at = now + PAUSE_S

        # Keys that still exist move to the end of the queue, so the next call checks others.
        for key in list(islice(unpersisted_keys, ENTRIES_PER_TURN)):
            hits = unpersisted_keys.pop(key)
            if self.store.tier_of(key, slot_of(key), now) != GONE:
                unpersisted_keys[key] = hits

    def _persist_fetched(self, keys: Keys, outcomes: list[Outcome], now: float) -> None:
        """Queue persistent entries that were waiting in other tiers for the next commit.

        The ledger could not take these entries when they were written. Now they have been read
        again, and ``outcomes`` has the result for each of the ``keys``.
        """
        waiting_keys = self._table.unpersisted_keys  # each with its hit count
        self._is_fetching = False

        for (key, slot), outcome in zip(keys, outcomes, strict=True):
            hits = waiting_keys.pop(key)
            if isinstance(outcome, Unknown):  # it could not be read, so it goes back into the queue
                waiting_keys[key] = hits
                continue
            if outcome is None or not outcome.flags & PERSISTENT:
                continue

            if self._has_backlog:  # catching up after an outage is throttled
                self._unpersisted_throttle.spend(
                    estimate_work_s(len(outcome.value), entries=1), now
                )

            is_in_hot = outcome.tier_index == HOT
            was_accepted = self._table.persist(
                outcome.record(key), slot, outcome.expires, is_in_hot
            )
            if was_accepted:
                self.store.packed.forget(key, slot)  # its compressed copy is no longer needed
            self._table.note_hits(key, slot, hits)

        if not waiting_keys:
            self._has_backlog = False

        are_all_still_waiting = all(key in waiting_keys for key, _ in keys)
        if are_all_still_waiting:  # pause before the next attempt
            self._fetch_at = now + PAUSE_S
