"""Scrubs the disk to find damaged parts (files of large values) and rows (persistent entries).

A part is a file of a large value, and the ledger has a row for each persistent entry. A *pass*
checks all of them once. After damage was found, the scrub *hurries*: it skips its usual pauses.

As in Ceph there are two kinds of scrub, and each goes over the whole disk in *passes*:

    light   is each part's file there, with its size?       a page every second
    deep    does each part and row match its checksums?     a pass in one to three days

Damage seldom comes alone, so after a scrub or a read has found any, the scrub *hurries*: it goes on
without its usual pauses. It discards a damaged copy as a read does, and the usual repair follows.
Unlike a read, it does not tell the circuit breaker, because a disk that is taken out for a few
corrupt rows would lose all its intact ones. See docs/design/failover.md#the-scrub.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import compress
from math import ceil, inf
from typing import NamedTuple

import cbor2

from tiercluster.cluster.large.placement import slot_of_part
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.cold_messages import (
    ColdBlocks,
    ColdCheckParts,
    ColdCommand,
    ColdMovePart,
    ColdPartDone,
    ColdRead,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tasks import Done, Steps, Task
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.store.background import Throttle, batch_limits_of, estimate_work_s
from tiercluster.node.store.entries.cold_queue import ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.parts.files import DIRECTORY_TIMEOUT_S, PartFiles
from tiercluster.node.store.parts.part_table import HeldPart
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.operations.parts import RELAYED_PIECES, bytes_of

PAGE_PARTS = 512  # that the shard handles in one turn
PAGE_PAUSE_S = 1.0  # between two pages of the light scrub, and after a command that has failed

DAY_S = 86_400.0
FIRST_PASS_S = 60.0  # after the start of the process
PASS_S = 3 * DAY_S  # for a large disk
MIN_BYTES_PER_S = 2**20  # a small disk is done sooner, and has one pass a day
# The period in which a new process's starting slot cycles through all slots; not whole days.
ROTATION_S = 6.5 * DAY_S
UNTHROTTLED_BYTES = 2**30  # are read without pauses after the last damage


class _Row(NamedTuple):
    """Where a row is in the ledger's index."""

    key_hash: int
    address: int


class _Scrub(Job):
    """The base class of the scrubs, which pause while the disk is unreadable.

    A scrub counts as busy only while it hurries.
    """

    def __init__(
        self, store: EntryStore, queue: ColdQueue, files: PartFiles, throttle: Throttle
    ) -> None:
        self._throttle = throttle
        self._store = store
        self._parts = store.parts
        self._queue = queue
        self._files = files
        self._task = Task()
        self._next_command_at = -inf  # of the next command, unless the scrub hurries

    @property
    def _may_read(self) -> bool:
        return self._files.is_readable and not self._files.is_starting()

    def _is_due(self) -> bool:
        """Return whether the next command may be sent to the disk now."""
        now = self._task.now
        return (
            (now >= self._next_command_at or self.is_busy)
            and self._may_read
            and self._throttle.allows(now)
        )

    def _run_command(self, command: Callable[[int], ColdCommand]) -> Steps[ColdResult]:
        """Send a command to the disk process, wait for it, and return its outcome.

        If it fails for any reason but corrupt data, pause before returning.
        """

        def submit(done: Done, now: float) -> bool:
            self._queue.submit(command, done, now, DIRECTORY_TIMEOUT_S)
            return True

        outcome: ColdResult
        (outcome,) = yield [submit]  # the task calls `submit`, and resumes here with the outcome

        if isinstance(outcome, Failure) and outcome.kind is not FailureKind.CORRUPT:
            resume_at = self._task.now + PAGE_PAUSE_S
            yield from self._task.until(lambda: self._task.now >= resume_at)
        return outcome


class LightScrub(_Scrub):
    """Finds the parts whose files were removed or truncated."""

    _is_pass_hurried = False

    @property
    def is_busy(self) -> bool:
        """Whether to check files without pauses, because some are suspected to be missing."""
        return (self._is_pass_hurried or self._files.needs_check) and self._may_read

    def tick(self, now: float) -> None:
        if not self._task.is_idle:
            self._task.tick(now)
        elif self._files.needs_check or (self._parts.held_parts and now >= self._next_command_at):
            self._task.start(self._run_pass(), now)

    def _run_pass(self) -> Steps[None]:
        """Check once that the file of every part exists, a page of parts at a time."""
        self._is_pass_hurried = self._files.take_needs_check()
        parts = list(self._parts.held_parts.values())
        page_count = ceil(len(parts) / PAGE_PARTS)

        for page_number in range(page_count):
            yield from self._task.until(self._is_due)
            # Each page has parts of all ages. So if another program deletes old files, the very
            # first page reveals that.
            page = parts[page_number::page_count]
            stored_parts = [held_part for held_part in page if held_part.is_stored]
            self._throttle.spend(estimate_work_s(checks=len(stored_parts)), self._task.now)

            encoded_parts = cbor2.dumps([held_part.part.pack() for held_part in stored_parts])
            outcome = yield from self._run_command(partial(ColdCheckParts, parts=encoded_parts))
            if isinstance(outcome, ColdPartDone) and self._may_read:
                # The answer has one byte for each part, which is nonzero if its file is damaged.
                self._files.discard_damaged(compress(stored_parts, outcome.data))

            self._next_command_at = self._task.now + PAGE_PAUSE_S

        self._is_pass_hurried = False


class DeepScrub(_Scrub):
    """Verifies the checksums of all parts and rows on this node's disk.

    Args:
        is_trusted: Whether the routine probes have no doubt about the disk. A bad cable makes
            every read look like damage, so the scrub lets them judge after each finding.
    """

    def __init__(
        self,
        store: EntryStore,
        queue: ColdQueue,
        files: PartFiles,
        throttle: Throttle,
        wall: WallClock,
        is_trusted: Callable[[], bool],
        now: float,
    ) -> None:
        super().__init__(store, queue, files, throttle)
        self._wall = wall
        self._is_trusted = is_trusted
        self._tier = store.tier_health.tiers[COLD]
        self._next_pass_at = now + FIRST_PASS_S
        self._first_slot: int | None = None
        self._damaged_count = 0  # the copies that were found damaged, as of the last tick
        self._hurry_until_read_bytes = 0
        self.read_bytes = 0

    def counters(self) -> Counters:
        return (("scrubbed_bytes", self.read_bytes),)

    @property
    def is_busy(self) -> bool:
        """Whether to read without pauses, because recent damage makes more damage likely."""
        return self.read_bytes < self._hurry_until_read_bytes and self._may_read

    def _is_due(self) -> bool:
        is_ready = self._is_trusted() and not (self._tier.needs_probe or self._store.is_loading)
        return is_ready and super()._is_due()

    def tick(self, now: float) -> None:
        """Continue or start a pass over the disk. After new damage, read on without pauses."""
        lost_parts = self._parts.counts["parts_lost"]
        damaged_rows = self._store.ledger_index.counts["rows_damaged"]
        if lost_parts + damaged_rows > self._damaged_count:
            self._damaged_count = lost_parts + damaged_rows
            self._hurry_until_read_bytes = self.read_bytes + UNTHROTTLED_BYTES
            self._next_pass_at = now

        if not self._task.is_idle:
            self._task.tick(now)
        elif now >= self._next_pass_at:
            self._next_pass_at = now + DAY_S
            self._task.start(self._run_pass(now), now)
        else:
            self._hurry_until_read_bytes = 0

    def _run_pass(self, now: float) -> Steps[None]:
        """Verify every part and every row on the disk once, slot by slot."""
        # A pass's position is not saved, so a node that restarts daily and always began at slot 0
        # would never reach the last slots. Instead, the first slot rotates with the wall clock,
        # once in ROTATION_S. That is slower than a pass advances, so no slot is skipped.
        if self._first_slot is None:
            wall_time = self._wall.stamp(now).wall
            rotations = wall_time / ROTATION_S
            self._first_slot = int(rotations * SLOTS) % SLOTS

        yield from self._task.until(self._is_due)
        parts_by_slot = yield from self._parts_by_slot()

        for offset in range(SLOTS):
            slot = (self._first_slot + offset) % SLOTS
            for held_part in parts_by_slot.pop(slot, ()):
                yield from self._verify_part(held_part)

            remaining_hashes = ALL_KEY_HASHES
            while remaining_hashes and slot in self._store.ledger_index.index.leaves:
                remaining_hashes = yield from self._verify_rows(slot, remaining_hashes)

    def _count_read(self, size_bytes: int, work_s: float) -> None:
        """Count a read, and schedule the next one so that a whole pass takes about PASS_S.

        ``work_s`` is the read's estimated cost, which counts against the node's background work.
        """
        ranking = self._store.budget.ranking
        total_bytes = ranking.rows.total + ranking.parts.total  # uncompressed, like `size_bytes`
        bytes_per_s = max(total_bytes / PASS_S, MIN_BYTES_PER_S)

        # Measure from when this read was due, so that a late start does not slow the pass down.
        # But make up for at most PAGE_PAUSE_S.
        now = self._task.now
        due_at = max(self._next_command_at, now - PAGE_PAUSE_S)
        self._next_command_at = min(due_at, now) + size_bytes / bytes_per_s

        self.read_bytes += size_bytes
        self._throttle.spend(work_s, now)

    # --- parts ------------------------------------------------------------------------------------

    def _parts_by_slot(self) -> Steps[dict[int, list[HeldPart]]]:
        """Group all parts by slot, letting other work run between pages."""
        parts = [*self._parts.held_parts.values()]
        by_slot = defaultdict[int, list[HeldPart]](list)
        for start in range(0, len(parts), PAGE_PARTS):
            if start > 0:
                yield [self._task.next_tick]
            for held_part in parts[start : start + PAGE_PARTS]:
                by_slot[slot_of_part(held_part.part)].append(held_part)
        return by_slot

    def _verify_part(self, held_part: HeldPart) -> Steps[None]:
        """Read a part's file to verify its checksums, and drop the part if it is corrupt."""
        part = held_part.part
        chunk_bytes = bytes_of(RELAYED_PIECES)
        for start in range(0, part.size_bytes, chunk_bytes):
            yield from self._task.until(self._is_due)
            if not (held_part.is_stored and held_part in self._parts):
                return

            end = min(start + chunk_bytes, part.size_bytes)
            command = partial(ColdMovePart, part=part.pack(), start=start, end=end, is_scrub=True)
            outcome = yield from self._run_command(command)
            self._count_read(end - start, estimate_work_s(entries=1, part_bytes=end - start))

            is_damaged = isinstance(outcome, Failure) and outcome.kind is FailureKind.CORRUPT
            if is_damaged and self._may_read:
                self._tier.request_probe()
                self._files.discard_damaged([held_part])

    # --- rows -------------------------------------------------------------------------------------

    def _verify_rows(self, slot: int, key_hashes: range) -> Steps[range]:
        """Read the next page of a slot's rows from the disk, and discard those that are damaged.

        The page begins at the start of the range ``key_hashes``. Return the rest of that range.
        """
        yield from self._task.until(self._is_due)
        ledger = self._store.ledger_index
        discard_count_at_start = ledger.discard_count
        page, remaining_hashes = self._choose_page(slot, key_hashes)

        # A `ColdRead` names a block and a position in it. Each row counts as a block of one entry.
        read = partial(ColdRead, numbers=tuple(page), ordinals=(0,) * len(page))

        # The ledger stores a row's key and version apart from its value, so read both.
        for only_metadata in (True, False):
            outcome = yield from self._run_command(partial(read, metadata_only=only_metadata))
            if not (isinstance(outcome, ColdBlocks) and self._may_read):
                break

            # Only the rows' values count as bytes verified.
            size_bytes = sum(len(content) for content in outcome.blocks if content)
            work_s = estimate_work_s(size_bytes, len(outcome.blocks))
            self._count_read(0 if only_metadata else size_bytes, work_s)

            if outcome.damaged:
                self._tier.request_probe()
            elif ledger.is_evicting:
                continue  # absent rows may just have been evicted, which the commit will report

            for row, content in zip(page.values(), outcome.blocks, strict=True):
                is_unreadable = content is None
                # If the whole ledger was discarded meanwhile, the row is gone already.
                is_same_ledger = ledger.discard_count == discard_count_at_start
                if is_unreadable and is_same_ledger:
                    only_this_hash = range(row.key_hash, row.key_hash + 1)
                    self._store.discard_damaged(slot, row.address, only_this_hash)
        return remaining_hashes

    def _choose_page(self, slot: int, key_hashes: range) -> tuple[dict[int, _Row], range]:
        """Choose the next unexpired rows to verify, from the start of the range ``key_hashes``.

        Returns:
            The rows, by the number under which the disk reads each; and the rest of the range.
        """
        ledger = self._store.ledger_index
        # Keep the page small, as the reads of clients queue behind it.
        limits = batch_limits_of(is_small=True)
        page: dict[int, _Row] = {}
        page_bytes = 0

        rows = ledger.rows(slot, key_hashes, include_hot_copies=True)
        for seen_count, (key_hash, address, expires) in enumerate(rows):
            is_page_full = seen_count >= limits.entries or page_bytes >= limits.size_bytes
            has_advanced = key_hash > key_hashes.start  # or the next page would be the same
            if is_page_full and has_advanced:
                return page, ALL_KEY_HASHES[key_hash:]

            _, block_number, size_bytes = ledger.locate(address)
            is_on_disk = block_number != 0
            if is_on_disk and expires > self._task.now:
                page[block_number] = _Row(key_hash, address)
                page_bytes += size_bytes
        return page, range(0)
