"""Background checks that find corrupt data on disk while other nodes still have intact copies.

As in Ceph there are two kinds, and each goes round the disk in *laps*:

    light   is each part's file there, with its size?       a page every second
    deep    does each part and row match its checksums?     a lap in one to three days

Damage seldom comes alone, so a scrub *hurries* after any was found, by itself or by a read. It
gives up a damaged copy as a read does, and the usual repair follows. Unlike a read it does not tell
the breaker: a disk that is taken out for a few rotted rows would lose all its intact ones.
See docs/design/failover.md#the-scrub.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import compress
from math import ceil, inf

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
from tiercluster.node.store.background import Throttle, step_of, work_of
from tiercluster.node.store.entries.cold_queue import ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.parts.files import DIRECTORY_S, PartFiles
from tiercluster.node.store.parts.part_table import HeldPart
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.operations.parts import RELAYED_PIECES, bytes_of

PAGE_PARTS = 512  # that the shard handles in one turn
PAGE_S = 1.0  # between two pages of the light scrub, and after a command that has failed

DAY_S = 86_400.0
FIRST_LAP_S = 60.0  # after the start of the process
LAP_S = 3 * DAY_S  # for a large disk
MIN_BYTES_PER_S = 2**20  # a small disk is done sooner, and has one lap a day
# The period in which a new process's starting slot cycles through all slots; not whole days.
ROTATION_S = 6.5 * DAY_S
HURRIED_BYTES = 2**30  # are read without pauses after the last damage


class _Scrub(Job):
    """The base class of the background disk checks, which pause while the disk is unreadable.

    A scrub counts as busy only while it hurries, that is, goes on without its usual pauses.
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
        self._due = -inf  # of the next command, unless the scrub hurries

    @property
    def _may_read(self) -> bool:
        return self._files.is_readable and not self._files.is_starting()

    def _is_due(self) -> bool:
        now = self._task.now
        return (now >= self._due or self.is_busy) and self._may_read and self._throttle.allows(now)

    def _ask(self, command: Callable[[int], ColdCommand]) -> Steps[ColdResult]:
        """Send a command to the cold process, and return its outcome."""

        def call(done: Done, now: float) -> bool:
            self._queue.submit(command, done, now, DIRECTORY_S)
            return True

        outcome: ColdResult
        (outcome,) = yield [call]
        if isinstance(outcome, Failure) and outcome.kind is not FailureKind.CORRUPT:
            again_at = self._task.now + PAGE_S
            yield from self._task.until(lambda: self._task.now >= again_at)
        return outcome


class LightScrub(_Scrub):
    """Finds the parts whose files were removed or truncated."""

    _is_lap_hurried = False

    @property
    def is_busy(self) -> bool:
        """Whether to check files without pauses, because some are suspected to be missing."""
        return (self._is_lap_hurried or self._files.needs_check) and self._may_read

    def tick(self, now: float) -> None:
        if not self._task.is_idle:
            self._task.tick(now)
        elif self._files.needs_check or (self._parts.held and now >= self._due):
            self._task.start(self._lap(), now)

    def _lap(self) -> Steps[None]:
        self._is_lap_hurried = self._files.take_needs_check()
        parts = [*self._parts.held.values()]
        pages = ceil(len(parts) / PAGE_PARTS)
        for first in range(pages):
            yield from self._task.until(self._is_due)
            # Each page has parts of all ages, so the first one meets a cleaner of old files.
            yield from self._check(parts[first::pages])
            self._due = self._task.now + PAGE_S
        self._is_lap_hurried = False

    def _check(self, page: list[HeldPart]) -> Steps[None]:
        stored = [held for held in page if held.is_stored]
        self._throttle.spend(work_of(checks=len(stored)), self._task.now)
        packed = cbor2.dumps([held.part.pack() for held in stored])
        outcome = yield from self._ask(partial(ColdCheckParts, parts=packed))
        if isinstance(outcome, ColdPartDone) and self._may_read:
            self._files.give_up(compress(stored, outcome.data))


class DeepScrub(_Scrub):
    """Verifies the checksums of all large values and persistent entries on this node's disk.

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
        self._lap_at = now + FIRST_LAP_S
        self._first_slot: int | None = None
        self._damaged = 0  # the copies that were found damaged, as of the last tick
        self._hurried_until = 0  # in terms of `read_bytes`
        self.read_bytes = 0

    def counters(self) -> Counters:
        return (("scrubbed_bytes", self.read_bytes),)

    @property
    def is_busy(self) -> bool:
        """Whether to read without pauses, because recent damage makes more damage likely."""
        return self.read_bytes < self._hurried_until and self._may_read

    def _is_due(self) -> bool:
        is_ready = self._is_trusted() and not (self._tier.is_doubted or self._store.is_loading)
        return is_ready and super()._is_due()

    def tick(self, now: float) -> None:
        damaged = self._parts.counts["parts_lost"] + self._store.ledger_index.counts["rows_damaged"]
        if damaged > self._damaged:
            self._damaged = damaged
            self._hurried_until = self.read_bytes + HURRIED_BYTES
            self._lap_at = now
        if not self._task.is_idle:
            self._task.tick(now)
        elif now >= self._lap_at:
            self._lap_at = now + DAY_S
            self._task.start(self._lap(now), now)
        else:
            self._hurried_until = 0

    def _lap(self, now: float) -> Steps[None]:
        # The wall clock takes the place of a saved position. It moves on more slowly than a lap, so
        # a node that restarts every day begins within what its last process has covered.
        if self._first_slot is None:
            self._first_slot = int(self._wall.stamp(now).wall / ROTATION_S * SLOTS) % SLOTS
        yield from self._task.until(self._is_due)
        by_slot = yield from self._parts_by_slot()
        for slot in *range(self._first_slot, SLOTS), *range(self._first_slot):
            for held in by_slot.pop(slot, ()):
                yield from self._read_part(held)
            key_hashes = ALL_KEY_HASHES
            while key_hashes and slot in self._store.ledger_index.index.leaves:
                key_hashes = yield from self._read_rows(slot, key_hashes)

    def _count(self, size_bytes: int, work_s: float) -> None:
        """Count a read, and delay the next to keep to the scrub's pace and the node's budget."""
        ranking = self._store.budget.ranking
        total_bytes = ranking.rows.total + ranking.parts.total  # before compression, as those read
        bytes_per_s = max(total_bytes / LAP_S, MIN_BYTES_PER_S)
        now = self._task.now
        # Ticks are coarse, so the scrub may catch up a little.
        since = min(max(self._due, now - PAGE_S), now)
        self._due = since + size_bytes / bytes_per_s
        self.read_bytes += size_bytes
        self._throttle.spend(work_s, now)

    # --- parts ------------------------------------------------------------------------------------

    def _parts_by_slot(self) -> Steps[dict[int, list[HeldPart]]]:
        parts = [*self._parts.held.values()]
        by_slot = defaultdict[int, list[HeldPart]](list)
        for first in range(0, len(parts), PAGE_PARTS):
            if first:
                yield [self._task.next_tick]
            for held in parts[first : first + PAGE_PARTS]:
                by_slot[slot_of_part(held.part)].append(held)
        return by_slot

    def _read_part(self, held: HeldPart) -> Steps[None]:
        part = held.part
        step = bytes_of(RELAYED_PIECES)
        for start in range(0, part.size_bytes, step):
            yield from self._task.until(self._is_due)
            if not (held.is_stored and held in self._parts):
                return
            end = min(start + step, part.size_bytes)
            order = partial(ColdMovePart, part=part.pack(), start=start, end=end, is_scrub=True)
            outcome = yield from self._ask(order)
            self._count(end - start, work_of(entries=1, part_bytes=end - start))
            is_damaged = isinstance(outcome, Failure) and outcome.kind is FailureKind.CORRUPT
            if is_damaged and self._may_read:
                self._tier.doubt()
                self._files.give_up([held])

    # --- rows -------------------------------------------------------------------------------------

    def _read_rows(self, slot: int, key_hashes: range) -> Steps[range]:
        """Verify the first page of rows in a range of key hashes. Return the rest of the range."""
        yield from self._task.until(self._is_due)
        ledger = self._store.ledger_index
        lifetime = ledger.lifetime
        page, rest = self._page(slot, key_hashes)
        read = partial(ColdRead, numbers=tuple(page), ordinals=(0,) * len(page))
        for heads in True, False:  # the ledger stores a row's head apart from its block
            outcome = yield from self._ask(partial(read, heads=heads))
            if not (isinstance(outcome, ColdBlocks) and self._may_read):
                break
            size_bytes = sum(map(len, filter(None, outcome.blocks)))
            self._count(0 if heads else size_bytes, work_of(size_bytes, len(page)))
            if outcome.damaged:
                self._tier.doubt()
            elif ledger.is_evicting:  # the commit's answer will name the rows that are absent
                continue
            for (key_hash, address), block in zip(page.values(), outcome.blocks, strict=True):
                if block is None and lifetime == ledger.lifetime:
                    self._store.discard_damaged(slot, address, range(key_hash, key_hash + 1))
        return rest

    def _page(self, slot: int, key_hashes: range) -> tuple[dict[int, tuple[int, int]], range]:
        """Choose the next live rows to verify.

        Returns:
            The key hash and address of each, by block number; and the range of hashes after them.
        """
        ledger = self._store.ledger_index
        page: dict[int, tuple[int, int]] = {}
        page_bytes = 0
        step = step_of(is_small=True)  # the reads of clients queue behind it
        rows = ledger.rows(slot, key_hashes, with_copied=True)
        for seen, (key_hash, address, expires) in enumerate(rows):
            if (
                seen >= step.entries or page_bytes >= step.size_bytes
            ) and key_hash > key_hashes.start:
                return page, ALL_KEY_HASHES[key_hash:]
            _, number, size_bytes = ledger.locate(address)
            if number and expires > self._task.now:
                page[number] = key_hash, address
                page_bytes += size_bytes
        return page, range(0)
