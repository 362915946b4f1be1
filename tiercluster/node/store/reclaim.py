"""Gives the disk space of deleted entries back to the file system, when a client asks for that.

The work is done in numbered *rounds*, which all clients share.

Normally a node frees space slowly, or only when it needs the room. A round does all of it at
once:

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
from .entries.second_chance import SecondChance
from .ledger.writer import LedgerWriter
from .parts.service import PartService

ABANDONED_S = 10.0  # without a request
MIN_DEAD_DIVISOR = 4  # the log is rewritten only if at least 1 / MIN_DEAD_DIVISOR of it is dead

_DONE = 0  # the cursor that tells a client to stop polling


def _answer_with_cursor(cursor: int) -> Count:
    """Build the answer to a poll. It has only a cursor, and its count is always 0."""
    return Count(0, cursor)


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
        # Rounds are numbered from 1.
        self._last_requested_round = 0
        self._last_begun_round = 0
        self._last_ended_round = 0
        self._asked_at = -inf

    @property
    def is_busy(self) -> bool:
        return not self._task.is_idle or self._last_requested_round > self._last_begun_round

    def poll(self, cursor: int, now: float) -> Count:
        """Answer a client that asks to free disk space, or polls whether that has finished.

        Space is freed in numbered rounds. A client first sends the cursor 0, and gets the number of
        the round to wait for. It polls with that number as its cursor, until the answer has 0.
        """
        self._asked_at = now

        # A new client waits for the next round, since the running one may miss its deletes.
        next_round = self._last_begun_round + 1
        has_round_begun = 0 < cursor <= self._last_begun_round
        awaited_round = cursor if has_round_begun else next_round
        if awaited_round <= self._last_ended_round:
            return _answer_with_cursor(_DONE)

        # A round is given up if nobody polls for a while. The next one then takes its place.
        if not has_round_begun or self._task.is_idle:
            self._last_requested_round = next_round
        return _answer_with_cursor(awaited_round)

    def tick(self, now: float) -> None:
        """Start or continue a round of cleanup, or give it up if no client is asking any more."""
        if not self.is_busy:
            return
        if now > self._asked_at + ABANDONED_S or self.store.is_frozen_for_shutdown:
            self._give_up()
        elif self._task.is_idle:
            self._last_begun_round += 1
            self._task.start(self._run_round(self._last_begun_round), now)
        else:
            self._task.tick(now)

    def _give_up(self) -> None:
        self._task.cancel()
        self._last_requested_round = 0
        self.second_chance.compact(0)

    def _run_round(self, number: int) -> Steps[None]:
        """Free the disk space of everything that has been deleted so far."""
        store = self.store
        wait_until = self._task.until

        # Wait until the current prefix deletes (tombstones) have been carried out.
        tombstones = set(store.tombstones)
        yield from wait_until(
            lambda: not store.is_loading and tombstones.isdisjoint(store.tombstones)
        )

        # Delete the files of dead large values.
        yield from self.parts.collector.check_all()
        dead_values = set(store.parts.dead_values)
        yield from wait_until(lambda: self.parts.are_removed(dead_values))

        # Shrink the log of ordinary entries, once those of deleted namespaces are marked as dead.
        yield from wait_until(lambda: not store.packed.leaves_to_release)
        log = store.log
        budget = store.budget
        dead_bytes = budget.log_bytes - budget.live_log_bytes
        if MIN_DEAD_DIVISOR * dead_bytes > budget.log_bytes:  # enough of it is dead
            yield from self._drop_dead_files()  # so that the moved entries begin a new file
            self.second_chance.compact(log.end)
            yield from wait_until(lambda: not self.second_chance.is_compacting)
            yield from self._drop_dead_files()

        # Shrink the ledger, the database of persistent entries.
        self.ledger_writer.shrink()
        yield from wait_until(lambda: not self.ledger_writer.is_shrinking)
        self._last_ended_round = number

    def _drop_dead_files(self) -> Steps[None]:
        yield from self._task.until(lambda: self.store.is_disk_writable)
        yield [self.block_writer.drop_dead_files]
