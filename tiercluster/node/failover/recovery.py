"""Carries out the strategies of the recovery table for this node's tiers.

    an operation failed --it began in another breaker epoch, or its tier is already out--> nothing
                        --a recovery since it began covers it--> nothing more
                        --decide--> REALLOCATE     the limit drops, the excess is evicted
                                    DEGRADE        no new placement; `ReadOnlyProber` watches it
                                    TIER_FAILOVER  counted, or the breaker opens at once
                                    EMERGENCY      counted, or the breaker opens at once

    shrunk, read-only --UP in a newer version of the map, or healthy again--> normal

A recovery is done only once it is seen to have worked; success and failure are reported.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol, assert_never

from tiercluster.cluster.protocol.node_status import TierNote
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.messages import RecoveryAttempted
from tiercluster.node.common.tier_index import TIER_INDEXES, TierIndex
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TIERS, Tier, TierRecord, evidence

from .recovery_table import (
    SHRINK_LIMIT,
    RecoveryContext,
    Strategy,
    decide,
    opens_breaker,
    shrunk_capacity,
)
from .tier_health import TierHealth

SHRINK_QUIET_S = 30.0  # the full limit returns after this long without NO_SPACE, if writes work


class Sized(Protocol):
    """A tier's size and its limit, which may be lowered."""

    capacity: int

    @property
    def size_bytes(self) -> int: ...


@dataclass(frozen=True, slots=True)
class FailedOperation:
    """The circumstances of a failed operation on a tier.

    Attributes:
        is_write: Whether it was a write.
        breaker_epoch: The epoch of the tier's breaker when it began; None if it was synchronous.
        shrinks: How often the tier had shrunk when it began; None if it was synchronous.
        had_room: Whether all its space was reserved within the tier's limit. One shrink is then
            enough, unless another program takes whatever is freed.
    """

    is_write: bool
    breaker_epoch: int | None = None
    shrinks: int | None = None
    had_room: bool = False


MEMORY_WRITE = FailedOperation(is_write=True)  # a synchronous write to hot or warm: never waits


@dataclass(slots=True)
class _Remedies:
    """The record of what was done about one tier's failures, such as lowering its size limit.

    ``since`` is the `since_version` that the tier had in the map when it was last shrunk or made
    read-only.
    """

    shrunk_at: deque[float] = field(default_factory=deque)  # times within the breaker's window
    shrinks: int = 0  # in total
    last_shrink: float = 0.0
    is_shrunk: bool = False
    unproven: bool = False  # shrunk, and no write has succeeded since
    reads_work: bool = True
    since: int = 0


class Recovery(Job):
    """Responds to a tier's failures by shrinking it, making it read-only, or failing over."""

    def __init__(self, settings: NodeSettings, tier_health: TierHealth, outbox: Outbox) -> None:
        limits = (settings.hot, settings.warm, settings.cold)
        self._full = tuple(limit.capacity_bytes for limit in limits)
        self._windows_s = tuple(limit.window_s for limit in limits)
        self._tier_health = tier_health
        self._outbox = outbox
        self._remedies = tuple(_Remedies() for _ in TIERS)
        self._sized: tuple[Sized, ...] = ()
        self._evict: Callable[[TierIndex, float], None] = lambda tier_index, now: None
        self._last: tuple[Tier, str] = (Tier.COLD, "map")  # the last failure, as evidence
        self._is_emergency = False
        self.shrinks = self.degradations = self.emergencies = 0

    def watch(self, sized: tuple[Sized, ...], evict: Callable[[TierIndex, float], None]) -> None:
        """Connect the tiers that may have to be shrunk.

        Args:
            sized: The tiers, in the order of TIERS.
            evict: Given a tier's index and the time, evicts until the tier is below its limit.
        """
        self._sized = sized
        self._evict = evict

    # --- results of operations ------------------------------------------------------------------

    def begun(self, tier_index: TierIndex) -> int:
        """Return how often the tier's size limit has been lowered, for an operation to note.

        If the operation later fails for lack of space, the count shows whether the tier has been
        shrunk since it began (`FailedOperation.shrinks`).
        """
        return self._remedies[tier_index].shrinks

    def operation(
        self, tier_index: TierIndex, *, is_write: bool, had_room: bool = False
    ) -> FailedOperation:
        """Describe an operation that begins now, for `failed`."""
        epoch = self._tier_health.tiers[tier_index].breaker.epoch
        return FailedOperation(is_write, epoch, self.begun(tier_index), had_room)

    def succeeded(self, tier_index: TierIndex, is_write: bool, now: float) -> None:
        """Record a successful operation, which may prove that shrinking the tier has helped.

        The breaker is told separately, through `TierHealth.succeeded`.
        """
        remedies = self._remedies[tier_index]
        if not is_write:
            remedies.reads_work = True
        elif remedies.unproven:
            remedies.unproven = False
            self._report(
                tier_index,
                Strategy.REALLOCATE,
                FailureKind.NO_SPACE,
                ok=True,
                note="a write succeeded",
            )

    def failed(
        self, tier_index: TierIndex, failure: Failure, now: float, operation: FailedOperation
    ) -> Strategy:
        """Handle a failed operation, if need be by shrinking, write-protecting or failing a tier.

        Args:
            tier_index: The tier's index in TIERS.
            failure: What went wrong.
            now: Monotonic seconds.
            operation: The circumstances of the operation.

        Returns:
            The chosen strategy. After REALLOCATE there may be room to retry a write.
        """
        local = self._tier_health.tiers[tier_index]
        tier = TIERS[tier_index]
        is_current = (
            operation.breaker_epoch is None or operation.breaker_epoch == local.breaker.epoch
        )
        if not is_current or not local.is_readable:
            return Strategy.TIER_FAILOVER
        if failure.counts:
            self._last = tier, str(failure.kind)
            self._remedies[tier_index].reads_work &= operation.is_write
        covered = self._covered(tier_index, failure.kind, operation)
        if covered is not None:
            return covered
        return self._recover(tier_index, failure, operation, now)

    def _covered(
        self, tier_index: TierIndex, kind: FailureKind, operation: FailedOperation
    ) -> Strategy | None:
        """Return the recovery strategy if this failure has been dealt with already, else None.

        That is so if the tier is already read-only, or was shrunk after the operation began.
        """
        if kind is FailureKind.READ_ONLY and operation.is_write:
            is_known = self._tier_health.tiers[tier_index].is_read_only
            return Strategy.TIER_FAILOVER if is_known else None
        if kind is FailureKind.NO_SPACE and operation.shrinks is not None:
            is_known = operation.shrinks < self._remedies[tier_index].shrinks
            return Strategy.REALLOCATE if is_known else None
        return None

    def _context(
        self, tier_index: TierIndex, operation: FailedOperation, now: float
    ) -> RecoveryContext:
        local = self._tier_health.tiers[tier_index]
        remedies = self._remedies[tier_index]
        used = self._sized[tier_index].size_bytes
        while remedies.shrunk_at and remedies.shrunk_at[0] <= now - self._windows_s[tier_index]:
            remedies.shrunk_at.popleft()
        was_in_vain = operation.had_room and remedies.unproven
        return RecoveryContext(
            is_tripped=not local.breaker.allows(now),
            shrinks=SHRINK_LIMIT if was_in_vain else len(remedies.shrunk_at),
            can_shrink=used > 0 and operation.is_write,
            is_read_only=local.is_read_only,
            reads_work=remedies.reads_work,
            has_other_tier=self._tier_health.has_other(tier_index),
        )

    def _recover(
        self, tier_index: TierIndex, failure: Failure, operation: FailedOperation, now: float
    ) -> Strategy:
        context = self._context(tier_index, operation, now)
        strategy = decide(failure.kind, context)
        match strategy:
            case Strategy.REALLOCATE:
                self._shrink(tier_index, now)
            case Strategy.DEGRADE:
                self.degradations += 1
                self._remember(tier_index)
                self._tier_health.make_read_only(tier_index, is_read_only=True)
            case Strategy.TIER_FAILOVER | Strategy.EMERGENCY:
                if opens_breaker(strategy, failure.kind, context):
                    self._fail_over(tier_index, failure, now)
                else:
                    self._tier_health.failed(tier_index, failure, now, is_write=operation.is_write)
            case _:
                assert_never(strategy)
        return strategy

    def _fail_over(self, tier_index: TierIndex, failure: Failure, now: float) -> None:
        if self._remedies[tier_index].unproven:
            self._remedies[tier_index].unproven = False
            self._report(
                tier_index,
                Strategy.REALLOCATE,
                failure.kind,
                ok=False,
                note="there is still no space",
            )
        self._tier_health.trip(tier_index, failure, now)

    # --- REALLOCATE -----------------------------------------------------------------------------

    def _shrink(self, tier_index: TierIndex, now: float) -> None:
        remedies = self._remedies[tier_index]
        sized = self._sized[tier_index]
        remedies.shrunk_at.append(now)
        remedies.shrinks += 1
        remedies.is_shrunk = True
        remedies.last_shrink = now
        remedies.unproven = True
        self.shrinks += 1
        self._remember(tier_index)
        sized.capacity = min(sized.capacity, shrunk_capacity(sized.size_bytes))
        self._evict(tier_index, now)

    def _remember(self, tier_index: TierIndex) -> None:
        record = self._tier_health.tiers[tier_index].record
        self._remedies[tier_index].since = record.since_version if record is not None else 0

    # --- DEGRADE --------------------------------------------------------------------------------

    def reads_are_proven(self, tier_index: TierIndex, failure: Failure | None, now: float) -> None:
        """Handle the result of a test read on a tier that has just been made read-only.

        If the read has failed too, take the tier out of service.
        """
        if failure is None:
            self._report(
                tier_index,
                Strategy.DEGRADE,
                FailureKind.READ_ONLY,
                ok=True,
                note="a read succeeded",
            )
            return
        self._report(tier_index, Strategy.DEGRADE, failure.kind, ok=False, note="reads fail, too")
        self._tier_health.trip(tier_index, failure, now)

    def write_succeeded(self, tier_index: TierIndex) -> None:
        """End read-only mode: a probe could write to the tier."""
        if self._tier_health.tiers[tier_index].is_read_only:
            self._tier_health.make_read_only(tier_index, is_read_only=False)
            self._report(
                tier_index,
                Strategy.DEGRADE,
                FailureKind.READ_ONLY,
                ok=True,
                note="writes work again",
            )

    # --- back to normal, and EMERGENCY ----------------------------------------------------------

    def restore_recovered(self) -> None:
        """Undo the shrinking and read-only mode of tiers that the map has put back in service."""
        for tier_index, local in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            if _is_back(local.record, self._remedies[tier_index].since):
                self._restore(tier_index)
                if local.is_read_only:
                    self._tier_health.make_read_only(tier_index, is_read_only=False)

    def tick(self, now: float) -> None:
        for tier_index, remedies in zip(TIER_INDEXES, self._remedies, strict=True):
            is_quiet = now >= remedies.last_shrink + SHRINK_QUIET_S and not remedies.unproven
            is_in_use = self._tier_health.tiers[tier_index].is_readable
            if is_quiet and is_in_use and remedies.is_shrunk:
                self._restore(tier_index)
        self._watch_emergency()

    def _restore(self, tier_index: TierIndex) -> None:
        if self._remedies[tier_index].is_shrunk:
            sized = self._sized[tier_index]
            sized.capacity = max(
                sized.capacity, self._full[tier_index]
            )  # it may have been lent more
        self._remedies[tier_index].is_shrunk = False
        self._remedies[tier_index].shrunk_at.clear()
        self._remedies[tier_index].unproven = False
        self._remedies[tier_index].reads_work = True

    def _watch_emergency(self) -> None:
        """Tell the control worker when this node loses its last readable tier, or regains one."""
        if self._tier_health.is_emergency is self._is_emergency:
            return
        self._is_emergency = self._tier_health.is_emergency
        if self._is_emergency:
            self.emergencies += 1
        note = "reads miss, writes are not stored" if self._is_emergency else "it is over"
        tier, kind = self._last
        self._outbox.control(
            RecoveryAttempted(
                tier, str(Strategy.EMERGENCY), kind, ok=True, evidence=evidence(note=note)
            )
        )

    # --- status ---------------------------------------------------------------------------------

    def note(self, tier_index: TierIndex) -> TierNote:
        """Return the tier's limitation, if any, for `status`."""
        if self._tier_health.tiers[tier_index].is_read_only:
            return TierNote.READ_ONLY
        is_shrunk = self._sized[tier_index].capacity < self._full[tier_index]
        return TierNote.SHRUNK if is_shrunk else TierNote.NONE

    def counters(self) -> Counters:
        return (
            ("reallocations", self.shrinks),
            ("degradations", self.degradations),
            ("emergencies", self.emergencies),
        )

    def _report(
        self, tier_index: TierIndex, strategy: Strategy, kind: FailureKind, ok: bool, note: str
    ) -> None:
        sized = self._sized[tier_index]
        facts = evidence(note=note, capacity_bytes=sized.capacity, holds_bytes=sized.size_bytes)
        self._outbox.control(
            RecoveryAttempted(TIERS[tier_index], str(strategy), str(kind), ok, facts)
        )


def _is_back(record: TierRecord | None, since: int) -> bool:
    return (
        record is not None
        and since < record.since_version
        and record.is_usable
        and not record.suspect
    )
