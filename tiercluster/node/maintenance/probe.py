"""Probes: write, read back, verify and delete an entry through a tier's own path.

asked --its breaker is closed--> under way --> Probed
      --half-open, none is under way--> under way, counted by the breaker --> Probed
      --half-open, one is under way--> the result of that one is the answer
      --open, or a drain is closing the tier--> ProbeDenied: not now

A cold tier that is out and finds its disk full keeps its blocks for GIVE_BACK_AFTER_S: they may be
the only copies, and the space may come back. Then each probe that fails costs it a tenth of them.
"""

from __future__ import annotations

from tiercluster.node.cold_messages import ColdDone, ColdProbe, ColdTrim, ColdWritten
from tiercluster.node.effects import Effects
from tiercluster.node.entries.cold_queue import Answered, ColdQueue
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.failover.recovery import Recovery
from tiercluster.node.failover.recovery_table import shrunk_capacity
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.messages import Probed, ProbeDenied
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.blocks import Packer, Record, record_at
from tiercluster.node.tiers.entry import COLD, HOT, NEVER, Entry
from tiercluster.node.tiers.hot import HotTier
from tiercluster.node.tiers.warm import WarmTier
from tiercluster.tiermap import TIERS, Tier

PROBE_KEY = b"\xfeprobe"  # no wire key begins like this
PROBE_VALUE = bytes(range(256)) * 4
SYNC_S = 2.0  # for a probe to open the store and to sync, on top of the deadline of an operation
CLOSING_S = 1.0  # until a probe is tried again, of a tier that a drain is closing
GIVE_BACK_AFTER_S = 30.0  # as long as a refill waits for a tier that is out

_LATE = Failure(FailureKind.TIMEOUT, "the probe missed the deadline of an operation")
_BUSY = Failure(FailureKind.SHED, "the cold worker's inbox was full")
_WRONG = Failure(FailureKind.CORRUPT, "the probe read back something else")


class Probes:
    def __init__(
        self,
        store: EntryStore,
        queue: ColdQueue,
        recovery: Recovery,
        settings: NodeSettings,
        effects: Effects,
    ) -> None:
        self._queue = queue
        self._full_since: float | None = None  # of the probes in a row that found no space
        self._recovery = recovery
        self._store = store
        self._deadline_s = settings.cold.deadline_s
        self._effects = effects

    def probe(self, tier: Tier, now: float) -> None:
        place = TIERS.index(tier)
        tier_health = self._store.tier_health.tiers[place]
        breaker = tier_health.breaker
        if tier_health.is_closing:  # a probe would open its files again, and might hang there
            self._effects.control(ProbeDenied(tier, CLOSING_S))
            return
        if breaker.is_probing(now):
            return
        token = breaker.try_probe(now)
        if token is not None or breaker.allows(now):
            self._begin(place, token, now)
        else:
            self._effects.control(ProbeDenied(tier, breaker.probe_wait_s(now)))

    def _begin(self, place: int, token: int | None, now: float) -> None:
        """``token`` is that of the breaker, None if it is closed."""
        if place == COLD:
            self._queue.serve(
                ColdProbe, lambda outcome, at: self._cold_probed(token, outcome, at), now,
                self._deadline_s + SYNC_S,
            )  # fmt: skip
        else:
            self._end(place, token, probe_memory(self._store, place), 0.0, now)

    def _cold_probed(self, token: int | None, outcome: Answered, now: float) -> None:
        self._give_back(isinstance(outcome, Failure) and outcome.kind is FailureKind.NO_SPACE, now)
        match outcome:
            case ColdDone(_, took_s, is_empty):
                is_emptied = is_empty and self._store.packed.disk.size_bytes > 0
                if is_emptied:  # another disk, or another process: the slots need a refill
                    self._store.abandon(COLD)
                failure = _LATE if took_s > self._deadline_s else None
                if failure is None:
                    self._recovery.write_succeeded(COLD)
                self._end(COLD, token, failure, took_s, now, is_emptied)
            case Failure():
                self._end(COLD, token, outcome, self._deadline_s, now)
            case _:
                self._end(COLD, token, _BUSY, 0.0, now)

    def _give_back(self, is_full: bool, now: float) -> None:
        size_bytes = self._store.packed.disk.size_bytes
        if not is_full or self._store.tier_health.tiers[COLD].is_readable:
            self._full_since = None
        elif self._full_since is None:
            self._full_since = now
        elif now >= self._full_since + GIVE_BACK_AFTER_S:
            # Also at a size of 0: blocks that were given up stay on disk until the next write.
            trim(self._store, self._queue, shrunk_capacity(size_bytes), now)

    def _end(
        self,
        place: int,
        token: int | None,
        failure: Failure | None,
        took_s: float,
        now: float,
        is_emptied: bool = False,
    ) -> None:
        tier_health = self._store.tier_health.tiers[place]
        tier_health.is_doubted |= failure is not None and failure.counts
        if token is not None:
            tier_health.breaker.probe_result(token, failure is None, now)
        if place == COLD and tier_health.closed_generation is not None:
            # The probe has opened the store of a drained tier, whose disk may be removed.
            self._queue.close_store(now)
        self._effects.control(Probed(TIERS[place], failure, took_s, is_emptied))


def trim(store: EntryStore, queue: ColdQueue, capacity_bytes: int, now: float) -> None:
    """Have the cold store evict down to this size, in service or not. No write has asked for the
    room, and it may take far more than a write would, so what goes is lost and refilled."""
    disk, end = store.packed.disk, store.packed.disk.end

    def trimmed(answer: Answered, now: float) -> None:
        if not isinstance(answer, ColdWritten) or end <= disk.oldest:
            return
        gone, disk.size_bytes = disk.evict(answer.oldest or end), answer.size_bytes
        store.lose(None, "tier_lost", gone)

    queue.serve(lambda token: ColdTrim(token, capacity_bytes), trimmed, now)


def probe_memory(store: EntryStore, place: int) -> Failure | None:
    """Probe hot or warm, which answer at once."""
    if place == HOT:
        return _probe_hot(store.hot)
    return _probe_warm(store.packed.warm, store.packed.packer)


def _probe_hot(tier: HotTier) -> Failure | None:
    row = tier.store(Entry(PROBE_KEY, 1, 0, NEVER, PROBE_VALUE, born=0, generation=0))
    if isinstance(row, Failure):
        return row
    found = tier.read(tier.entry(row))
    tier.drop(row)
    if isinstance(found, Failure):
        return found
    return None if found == PROBE_VALUE else _WRONG


def _probe_warm(tier: WarmTier, packer: Packer) -> Failure | None:
    record = Record(PROBE_KEY, 1, 0, PROBE_VALUE)
    failure = tier.faults.on_write()
    block = packer.pack([record])
    plain = failure or tier.faults.on_read() or packer.unpack(block)
    if isinstance(plain, Failure):
        return plain
    return None if record_at(plain, 0) == record else _WRONG
