"""Gives the disk space of deleted entries back to the file system now, and tells when it is done.

Unasked, a node does that slowly, or only when it needs the room. One *round* does all of it:

    prefix deletes are purged --> dead large values are unlinked --> the log is compacted
                                                                 --> the ledger shrinks

A client polls until a round that began after its first request has ended. All clients share the
rounds, and a round is given up once nobody asks: it may be waiting for a disk that is out.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from tiercluster.cluster.protocol.messages import Count
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.tasks import Steps, Task

from .entries.block_writer import BlockWriter
from .entries.entry_store import EntryStore
from .entries.tiering import SecondChance
from .ledger.writer import LedgerWriter
from .parts.service import PartService

ABANDONED_S = 10.0  # without a request
DEAD_SHARE = 4  # the log is rewritten only if at least 1 / DEAD_SHARE of it is dead


@dataclass(kw_only=True, eq=False, repr=False)
class Reclaimer(Job):
    """Frees the disk space of a shard's deleted entries on request, in numbered rounds."""

    store: EntryStore
    parts: PartService
    block_writer: BlockWriter
    second_chance: SecondChance
    ledger_writer: LedgerWriter

    def __post_init__(self) -> None:
        self._task = Task()
        self._wanted = self._begun = self._ended = 0  # the numbers of rounds
        self._asked_at = -inf

    @property
    def is_busy(self) -> bool:
        return not self._task.is_idle or self._wanted > self._begun

    def poll(self, cursor: int, now: float) -> Count:
        """Answer a client that asks to free disk space, or polls whether that has finished.

        Cursor 0 requests a new round of cleanup. The answer has the cursor with which to poll
        again, or 0 once the round is done.
        """
        number = cursor if 0 < cursor <= self._begun else self._begun + 1
        self._asked_at = now
        if number <= self._ended:
            return Count(0, 0)
        if self._task.is_idle or number > self._begun:
            self._wanted = self._begun + 1
        return Count(0, number)

    def tick(self, now: float) -> None:
        if not self.is_busy:
            return
        if now > self._asked_at + ABANDONED_S or self.store.is_sealed:
            self._give_up()
        elif self._task.is_idle:
            self._begun += 1
            self._task.start(self._round(self._begun), now)
        else:
            self._task.tick(now)

    def _give_up(self) -> None:
        self._task.cancel()
        self._wanted = 0
        self.second_chance.compact(0)

    def _round(self, number: int) -> Steps[None]:
        store = self.store
        tombstones = set(store.clears)
        yield from self._task.until(
            lambda: not store.is_loading and tombstones.isdisjoint(store.clears)
        )
        yield from self.parts.collector.check_all()
        ended = set(store.parts.ended)
        yield from self._task.until(lambda: self.parts.are_removed(ended))
        yield from self._task.until(lambda: not store.packed.unreleased)
        yield from self._compact_log()
        self.ledger_writer.shrink()
        yield from self._task.until(lambda: not self.ledger_writer.is_shrinking)
        self._ended = number

    def _compact_log(self) -> Steps[None]:
        log = self.store.log
        budget = self.store.budget
        if DEAD_SHARE * (budget.log_bytes - budget.live_log_bytes) <= budget.log_bytes:
            return
        yield from self._drop_dead_files()  # so the entries that are moved begin a new file
        self.second_chance.compact(log.end)
        yield from self._task.until(lambda: not self.second_chance.is_compacting)
        yield from self._drop_dead_files()

    def _drop_dead_files(self) -> Steps[None]:
        yield from self._task.until(lambda: self.store.is_disk_writable)
        yield [self.block_writer.drop_dead_files]
