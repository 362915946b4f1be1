"""Responds to a failing storage tier by shrinking it, making it read-only, or taking it out of use.

These strategies are named REALLOCATE, DEGRADE and TIER_FAILOVER. EMERGENCY means that no other tier
is left.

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
    """The record of what was done about one tier's failures, such as lowering its size limit."""

    recent_shrink_times: deque[float] = field(default_factory=deque)  # within the breaker's window
    total_shrinks: int = 0
    last_shrunk_at: float = 0.0
    is_shrunk: bool = False
    is_shrink_unconfirmed: bool = False  # no write has succeeded since the last shrink
    reads_work: bool = True
    # The `since_version` of the tier's record when the tier was last shrunk or made read-only.
    record_version: int = 0


class Recovery(Job):
    """Responds to a tier's failures by shrinking it, making it read-only, or failing over."""

    def __init__(self, settings: NodeSettings, tier_health: TierHealth, outbox: Outbox) -> None:
        all_tier_settings = (settings.hot, settings.warm, settings.cold)
        self._configured_capacities = tuple(tier.capacity_bytes for tier in all_tier_settings)
        self._windows_s = tuple(tier.window_s for tier in all_tier_settings)
        self._tier_health = tier_health
        self._outbox = outbox

        # The tiers themselves, and a function that evicts from one. `watch` sets both.
        self._stores: tuple[Sized, ...] = ()
        self._evict: Callable[[TierIndex, float], None] = lambda tier_index, now: None

        self._remedies = tuple(_Remedies() for _ in TIERS)  # what has been done about each tier

        # In an emergency, no tier is usable. The last failure is reported as its cause.
        self._is_emergency = False
        self._last_failed_tier = Tier.COLD
        self._last_failure_kind = "map"

        # How often a tier was shrunk or made read-only, and how often none was usable.
        self.shrinks = 0
        self.degradations = 0
        self.emergencies = 0

    def watch(self, sized: tuple[Sized, ...], evict: Callable[[TierIndex, float], None]) -> None:
        """Connect the tiers that may have to be shrunk.

        Args:
            sized: The tiers, in the order of TIERS.
            evict: Given a tier's index and the time, evicts until the tier is below its limit.
        """
        self._stores = sized
        self._evict = evict

    # --- results of operations ------------------------------------------------------------------

    def begun(self, tier_index: TierIndex) -> int:
        """Return how often the tier's size limit has been lowered, for an operation to note.

        If the operation later fails for lack of space, the count shows whether the tier has been
        shrunk since it began (`FailedOperation.shrinks`).
        """
        return self._remedies[tier_index].total_shrinks

    def operation(
        self, tier_index: TierIndex, *, is_write: bool, had_room: bool = False
    ) -> FailedOperation:
        """Describe an operation that begins now, for `failed`."""
        epoch = self._tier_health.tiers[tier_index].breaker.epoch
        return FailedOperation(is_write, epoch, self.begun(tier_index), had_room)

    def succeeded(self, tier_index: TierIndex, is_write: bool, now: float) -> None:
        """Record a successful operation on a tier.

        If the tier was shrunk because it ran out of space, the first successful write shows that
        this has helped, which is then reported. The caller tells the circuit breaker separately.
        """
        remedies = self._remedies[tier_index]
        if not is_write:
            remedies.reads_work = True
        elif remedies.is_shrink_unconfirmed:
            remedies.is_shrink_unconfirmed = False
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
        tier = self._tier_health.tiers[tier_index]

        # Ignore the failure if the tier is already out of service, or if its circuit breaker has
        # opened or closed since the operation began. Each such change raises the breaker's epoch.
        began_in_epoch = operation.breaker_epoch
        is_outdated = began_in_epoch is not None and began_in_epoch != tier.breaker.epoch
        if is_outdated or not tier.is_readable:
            return Strategy.TIER_FAILOVER

        if failure.counts:  # Some failures, such as overload, say nothing about the tier's health.
            self._last_failed_tier = TIERS[tier_index]
            self._last_failure_kind = str(failure.kind)
            if not operation.is_write:
                self._remedies[tier_index].reads_work = False

        # Many operations may fail for the same reason. Only the first should shrink the tier, or
        # make it read-only.
        applied_strategy = self._find_applied_strategy(tier_index, failure.kind, operation)
        if applied_strategy is not None:
            return applied_strategy

        # A tier that runs out of space gets a lower size limit, but only a few times in a period.
        remedies = self._remedies[tier_index]
        window_start = now - self._windows_s[tier_index]
        while remedies.recent_shrink_times and remedies.recent_shrink_times[0] <= window_start:
            remedies.recent_shrink_times.popleft()

        # Suppose that no write has succeeded since the last shrink, and this write has failed even
        # though it was within the lower limit. Then another program is taking whatever space we
        # free. Report that the limit on shrinks is reached, so that another strategy is chosen.
        is_shrinking_useless = operation.had_room and remedies.is_shrink_unconfirmed
        shrink_count = SHRINK_LIMIT if is_shrinking_useless else len(remedies.recent_shrink_times)

        # Choose a strategy, and carry it out.
        has_entries_to_evict = self._stores[tier_index].size_bytes > 0
        context = RecoveryContext(
            is_tripped=not tier.breaker.allows(now),
            shrinks=shrink_count,
            can_shrink=has_entries_to_evict and operation.is_write,
            is_read_only=tier.is_read_only,
            reads_work=remedies.reads_work,
            has_other_tier=self._tier_health.has_other_tier(tier_index),
        )
        strategy = decide(failure.kind, context)
        match strategy:
            case Strategy.REALLOCATE:  # The tier is out of space.
                self._shrink(tier_index, now)
            case Strategy.DEGRADE:  # The tier refuses writes, but can still be read.
                self.degradations += 1
                self._remember_record_version(tier_index)
                self._tier_health.make_read_only(tier_index, is_read_only=True)
            case Strategy.TIER_FAILOVER | Strategy.EMERGENCY:
                if opens_breaker(strategy, failure.kind, context):
                    self._fail_over(tier_index, failure, now)  # Stop using the tier at once.
                else:
                    # Only count the failure. The circuit breaker opens after enough of them.
                    self._tier_health.failed(tier_index, failure, now, is_write=operation.is_write)
            case _:
                assert_never(strategy)
        return strategy

    def _find_applied_strategy(
        self, tier_index: TierIndex, kind: FailureKind, operation: FailedOperation
    ) -> Strategy | None:
        """Return the strategy that has already dealt with this failure; None if there is none.

        Many operations can be running when a tier fills up or refuses writes. The first failure
        leads to a remedy, which must not be repeated for the others.
        """
        # The tier has been made read-only, so the write has to go to another tier.
        is_denied_write = kind is FailureKind.READ_ONLY and operation.is_write
        if is_denied_write and self._tier_health.tiers[tier_index].is_read_only:
            return Strategy.TIER_FAILOVER

        # The tier has been shrunk since the operation began, so there may be space now.
        total_shrinks = self._remedies[tier_index].total_shrinks
        was_shrunk_meanwhile = operation.shrinks is not None and operation.shrinks < total_shrinks
        if kind is FailureKind.NO_SPACE and was_shrunk_meanwhile:
            return Strategy.REALLOCATE

        return None

    def _fail_over(self, tier_index: TierIndex, failure: Failure, now: float) -> None:
        """Take a tier out of service at once. If it was just shrunk, report that this failed."""
        remedies = self._remedies[tier_index]
        if remedies.is_shrink_unconfirmed:
            remedies.is_shrink_unconfirmed = False
            note = "there is still no space"
            self._report(tier_index, Strategy.REALLOCATE, failure.kind, ok=False, note=note)

        self._tier_health.trip(tier_index, failure, now)

    # --- REALLOCATE -----------------------------------------------------------------------------

    def _shrink(self, tier_index: TierIndex, now: float) -> None:
        """Lower the size limit of a tier that has run out of space, and evict the excess."""
        remedies = self._remedies[tier_index]
        remedies.recent_shrink_times.append(now)
        remedies.total_shrinks += 1
        remedies.last_shrunk_at = now
        remedies.is_shrunk = True
        remedies.is_shrink_unconfirmed = True
        self._remember_record_version(tier_index)
        self.shrinks += 1

        store = self._stores[tier_index]
        store.capacity = min(store.capacity, shrunk_capacity(store.size_bytes))
        self._evict(tier_index, now)

    def _remember_record_version(self, tier_index: TierIndex) -> None:
        """Note the version of the tier's record in the map, to recognize a later recovery."""
        record = self._tier_health.tiers[tier_index].record
        version = record.since_version if record is not None else 0
        self._remedies[tier_index].record_version = version

    # --- DEGRADE --------------------------------------------------------------------------------

    def handle_test_read(self, tier_index: TierIndex, failure: Failure | None, now: float) -> None:
        """Handle the result of a test read on a tier that has just been made read-only.

        If the read has failed too, take the tier out of service.
        """
        if failure is None:
            note = "a read succeeded"
            self._report(tier_index, Strategy.DEGRADE, FailureKind.READ_ONLY, ok=True, note=note)
        else:
            note = "reads fail, too"
            self._report(tier_index, Strategy.DEGRADE, failure.kind, ok=False, note=note)
            self._tier_health.trip(tier_index, failure, now)

    def write_succeeded(self, tier_index: TierIndex) -> None:
        """End a tier's read-only mode, because a test write has succeeded."""
        if not self._tier_health.tiers[tier_index].is_read_only:
            return

        self._tier_health.make_read_only(tier_index, is_read_only=False)
        note = "writes work again"
        self._report(tier_index, Strategy.DEGRADE, FailureKind.READ_ONLY, ok=True, note=note)

    # --- back to normal, and EMERGENCY ----------------------------------------------------------

    def restore_recovered(self) -> None:
        """Undo the shrinking and read-only mode of tiers that the map has put back in service."""
        for tier_index, tier in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            if _has_recovered_since(tier.record, self._remedies[tier_index].record_version):
                self._undo_shrinking(tier_index)
                if tier.is_read_only:
                    self._tier_health.make_read_only(tier_index, is_read_only=False)

    def tick(self, now: float) -> None:
        """Restore the size of shrunk tiers that have worked for a while, and report emergencies."""
        for tier_index, remedies in zip(TIER_INDEXES, self._remedies, strict=True):
            if not remedies.is_shrunk or remedies.is_shrink_unconfirmed:
                continue

            has_waited_enough = now >= remedies.last_shrunk_at + SHRINK_QUIET_S
            if has_waited_enough and self._tier_health.tiers[tier_index].is_readable:
                self._undo_shrinking(tier_index)

        # Tell the control worker when this node loses its last readable tier, or regains one.
        if self._tier_health.is_emergency == self._is_emergency:
            return
        self._is_emergency = self._tier_health.is_emergency

        if self._is_emergency:
            self.emergencies += 1
            note = "no tier is usable: reads miss, and writes are not stored"
        else:
            note = "a tier is usable again"

        report = RecoveryAttempted(
            self._last_failed_tier,
            str(Strategy.EMERGENCY),
            self._last_failure_kind,
            ok=True,
            evidence=evidence(note=note),
        )
        self._outbox.control(report)

    def _undo_shrinking(self, tier_index: TierIndex) -> None:
        """Give a tier its configured size limit back, and forget its earlier failures."""
        remedies = self._remedies[tier_index]
        if remedies.is_shrunk:
            # The limit may already be higher, if the tier has been lent extra space.
            store = self._stores[tier_index]
            store.capacity = max(store.capacity, self._configured_capacities[tier_index])

        remedies.is_shrunk = False
        remedies.is_shrink_unconfirmed = False
        remedies.recent_shrink_times.clear()
        remedies.reads_work = True

    # --- status ---------------------------------------------------------------------------------

    def note(self, tier_index: TierIndex) -> TierNote:
        """Return the tier's limitation, if any, for `status`."""
        if self._tier_health.tiers[tier_index].is_read_only:
            return TierNote.READ_ONLY
        is_shrunk = self._stores[tier_index].capacity < self._configured_capacities[tier_index]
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
        """Tell the control worker, which logs it, whether a recovery strategy has worked."""
        store = self._stores[tier_index]
        facts = evidence(note=note, capacity_bytes=store.capacity, holds_bytes=store.size_bytes)
        self._outbox.control(
            RecoveryAttempted(TIERS[tier_index], str(strategy), str(kind), ok, facts)
        )


def _has_recovered_since(record: TierRecord | None, version: int) -> bool:
    """Return whether the map has put a tier back into service after the given version."""
    if record is None:
        return False
    return record.since_version > version and record.is_usable and not record.suspect
