"""Chooses the strategy for each kind of tier failure, and checks whether a failover has worked.

A failover marks a tier as DOWN in the tier map. An attempt succeeds only when its effect is seen.

    PENDING --done, and seen to be done--> DONE (True)
    PENDING --refused, out of time, nowhere to go--> GIVEN_UP (False)

- REALLOCATE shrinks the tier's capacity below what it holds, so that it evicts, and the operation
  is tried again. It is done when that operation succeeds.
- DEGRADE has the tier serve what it holds, and take nothing new. It is done when a read succeeds.
- TIER_FAILOVER passes the tier's work to the next one. It is done when DOWN is committed and
  applied.
- EMERGENCY means that no tier is left: reads miss, and writes are shed. It is done at once.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import assert_never

from tiercluster.node.common.failures import COUNTED_KINDS, FailureKind
from tiercluster.tiermap import Health, Member, NodeState, OutcomeCode, Tier, TierMap, TierRef

SHRINK_TO = 0.9  # of the bytes that the tier holds
SHRINK_LIMIT = 3  # per breaker window; after that, something else fills the disk, or it is faulty


class Strategy(StrEnum):
    """A way to respond to a tier's failure.

    REALLOCATE lowers the tier's size limit and evicts. DEGRADE makes the tier read-only.
    TIER_FAILOVER passes its work to the next tier. EMERGENCY means that no tier is left, so reads
    miss and writes are refused.
    """

    REALLOCATE = "reallocate"
    DEGRADE = "degrade"
    TIER_FAILOVER = "tier_failover"
    EMERGENCY = "emergency"


@dataclass(frozen=True, slots=True)
class RecoveryContext:
    """The facts that decide whether a failing tier is shrunk, made read-only or taken out of use.

    Attributes:
        is_tripped: Whether its breaker is open.
        shrinks: How often it has shrunk within the breaker's window.
        can_shrink: Whether the operation was a write, and there is something to evict.
        is_read_only: Whether it has been made read-only already.
        reads_work: Whether its last read succeeded.
        has_other_tier: Whether another tier, here or on another node, can take over.
    """

    is_tripped: bool = False
    shrinks: int = 0
    can_shrink: bool = True
    is_read_only: bool = False
    reads_work: bool = True
    has_other_tier: bool = True


_OTHER_TIER = (Strategy.TIER_FAILOVER,)

# The first possible strategy is used, or EMERGENCY if there is none.
RECOVERY: dict[FailureKind, tuple[Strategy, ...]] = {
    FailureKind.TIMEOUT: _OTHER_TIER,
    FailureKind.IO_ERROR: _OTHER_TIER,
    FailureKind.GONE: _OTHER_TIER,
    FailureKind.CORRUPT: _OTHER_TIER,
    FailureKind.DEAD: _OTHER_TIER,
    FailureKind.NO_SPACE: (Strategy.REALLOCATE, Strategy.TIER_FAILOVER),
    FailureKind.READ_ONLY: (Strategy.DEGRADE, Strategy.TIER_FAILOVER),
    # Overload is no evidence against the tier. Only this value needs another tier.
    FailureKind.SHED: _OTHER_TIER,
    FailureKind.TOO_LARGE: _OTHER_TIER,
}
# One such failure opens the breaker: no further operation could succeed.
TRIPS_AT_ONCE: frozenset[FailureKind] = frozenset({FailureKind.GONE, FailureKind.DEAD})


def decide(kind: FailureKind, context: RecoveryContext) -> Strategy:
    """Return the first strategy for this kind of failure that the tier's state allows."""
    for strategy in RECOVERY[kind]:
        if _is_possible(strategy, context):
            return strategy
    return Strategy.EMERGENCY


def _is_possible(strategy: Strategy, context: RecoveryContext) -> bool:
    """Return whether the state of a failing tier allows this recovery strategy."""
    match strategy:
        case Strategy.REALLOCATE:  # lower the tier's size limit
            may_shrink_again = context.can_shrink and context.shrinks < SHRINK_LIMIT
            return may_shrink_again and not context.is_tripped
        case Strategy.DEGRADE:  # make the tier read-only
            return context.reads_work and not context.is_read_only
        case Strategy.TIER_FAILOVER:  # use another tier instead
            return context.has_other_tier
        case Strategy.EMERGENCY:  # go on without any tier
            return True
        case _:
            assert_never(strategy)


def opens_breaker(strategy: Strategy, kind: FailureKind, context: RecoveryContext) -> bool:
    """Return whether this failure takes the tier out of service at once, without further ones."""
    is_fatal = kind in TRIPS_AT_ONCE
    if strategy is not Strategy.TIER_FAILOVER:
        return is_fatal

    if kind not in COUNTED_KINDS:  # Overload is no evidence against the tier.
        return False
    return is_fatal or context.is_tripped or _is_hopeless(kind, context)


def shrunk_capacity(used_bytes: int) -> int:
    """Return the reduced size limit, in bytes, for a tier that has run out of space."""
    return int(used_bytes * SHRINK_TO)


def _is_hopeless(kind: FailureKind, context: RecoveryContext) -> bool:
    """Whether the tier has shrunk so often without success that shrinking again will not help."""
    return kind is FailureKind.NO_SPACE and context.shrinks >= SHRINK_LIMIT


# --- whether a failover has succeeded -----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """Whether an attempt to fail a tier over has succeeded, and the reason in words."""

    ok: bool
    reason: str


@dataclass(frozen=True, slots=True)
class FailoverAttempt:
    """A failover of the tier ``ref`` that is in progress. Times are monotonic seconds."""

    ref: TierRef
    generation: int
    started: float
    deadline: float


def check_failover(
    attempt: FailoverAttempt, tier_map: TierMap, outcome: OutcomeCode | None, now: float
) -> AttemptResult | None:
    """Check whether a failover has succeeded or failed.

    Args:
        attempt: The failover.
        tier_map: The last map that this node has applied.
        outcome: The outcome of the failover's `TierFailed` command; None if not known yet.
        now: Monotonic seconds.

    Returns:
        The verdict, or None while the failover is in progress.
    """
    if not has_target(tier_map, attempt.ref):
        return AttemptResult(ok=False, reason="no other tier is left to take over")

    record = tier_map.record(attempt.ref)
    if record is not None and record.health is not Health.UP:
        return AttemptResult(ok=True, reason="DOWN is committed and applied")
    if record is not None and record.generation != attempt.generation:
        reason = f"superseded by a newer change: the tier is at generation {record.generation}"
        return AttemptResult(ok=False, reason=reason)

    # The map refuses to take out too many tiers, and marks such a tier as suspect instead.
    is_suspect = record is not None and record.suspect
    if outcome is OutcomeCode.REFUSED or is_suspect:
        reason = (
            "a safety check refused to mark the tier DOWN; it is suspect, and this node does not "
            "use it"
        )
        return AttemptResult(ok=False, reason=reason)

    if now >= attempt.deadline:
        timeout_s = attempt.deadline - attempt.started
        return AttemptResult(ok=False, reason=f"not committed within {timeout_s:.1f} s")
    return None


def has_target(tier_map: TierMap, ref: TierRef) -> bool:
    """Return whether another tier of its node, or another node's disk, can replace ``ref``."""
    member = tier_map.member(ref.node)
    if member is None:
        return False
    if any(record.is_usable for record in member.tiers if record.tier is not ref.tier):
        return True
    return has_cold_elsewhere(tier_map, ref.node)


def has_cold_elsewhere(tier_map: TierMap, node: str) -> bool:
    """Whether any other node that is UP has a usable cold tier."""
    return any(_has_usable_disk(member) for member in tier_map.members if member.id != node)


def _has_usable_disk(member: Member) -> bool:
    return member.state is NodeState.UP and member.tier(Tier.COLD).is_usable
