"""The recovery table: the strategy for each failure, and when an attempt counts as done."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiercluster.node.common.failures import COUNTED_KINDS, FailureKind
from tiercluster.node.failover.recovery_table import (
    RECOVERY,
    SHRINK_LIMIT,
    FailoverAttempt,
    RecoveryContext,
    Strategy,
    check_failover,
    decide,
    opens_breaker,
    shrunk_capacity,
)
from tiercluster.tiermap import Health, Member, OutcomeCode, Tier, TierMap, TierRecord, TierRef

K, S = FailureKind, Strategy
CALM = RecoveryContext()
TRIPPED = RecoveryContext(is_tripped=True)


@pytest.mark.parametrize(
    ("kind", "context", "strategy"),
    [
        (K.TIMEOUT, CALM, S.TIER_FAILOVER),
        (K.IO_ERROR, CALM, S.TIER_FAILOVER),
        (K.GONE, CALM, S.TIER_FAILOVER),
        (K.CORRUPT, CALM, S.TIER_FAILOVER),
        (K.DEAD, CALM, S.TIER_FAILOVER),
        (K.NO_SPACE, CALM, S.REALLOCATE),
        (K.NO_SPACE, RecoveryContext(shrinks=SHRINK_LIMIT), S.TIER_FAILOVER),
        (K.NO_SPACE, TRIPPED, S.TIER_FAILOVER),
        (K.READ_ONLY, CALM, S.DEGRADE),
        (K.READ_ONLY, RecoveryContext(reads_work=False), S.TIER_FAILOVER),
        (K.READ_ONLY, RecoveryContext(is_read_only=True), S.TIER_FAILOVER),
        (K.SHED, CALM, S.TIER_FAILOVER),
        (K.TOO_LARGE, CALM, S.TIER_FAILOVER),
        (K.IO_ERROR, RecoveryContext(has_other_tier=False), S.EMERGENCY),
        (K.TIMEOUT, RecoveryContext(is_tripped=True, has_other_tier=False), S.EMERGENCY),
    ],
)
def test_each_kind_of_failure_gets_the_strategy_of_the_table(
    kind: FailureKind, context: RecoveryContext, strategy: Strategy
) -> None:
    assert decide(kind, context) is strategy


def test_the_table_covers_every_kind_of_failure() -> None:
    assert set(RECOVERY) == set(FailureKind)
    assert all(RECOVERY.values())


@given(st.sampled_from(list(FailureKind)), st.integers(0, 5), st.booleans())
def test_no_tier_shrinks_without_end(kind: FailureKind, shrinks: int, has_other: bool) -> None:
    late = RecoveryContext(
        shrinks=SHRINK_LIMIT + shrinks, is_read_only=True, has_other_tier=has_other
    )
    assert decide(kind, late) is (S.TIER_FAILOVER if has_other else S.EMERGENCY)


@pytest.mark.parametrize("kind", sorted(set(FailureKind) - COUNTED_KINDS))
def test_overload_moves_the_operation_but_never_fails_the_tier_over(kind: FailureKind) -> None:
    worn_out = RecoveryContext(is_tripped=True, shrinks=9)
    assert decide(kind, worn_out) is S.TIER_FAILOVER
    assert not opens_breaker(S.TIER_FAILOVER, kind, worn_out)


@pytest.mark.parametrize(
    ("kind", "context", "strategy", "opens"),
    [
        (K.NO_SPACE, CALM, S.REALLOCATE, False),
        (K.NO_SPACE, RecoveryContext(shrinks=SHRINK_LIMIT), S.TIER_FAILOVER, True),
        (K.READ_ONLY, CALM, S.DEGRADE, False),
        (K.IO_ERROR, CALM, S.TIER_FAILOVER, False),
        (K.IO_ERROR, TRIPPED, S.TIER_FAILOVER, True),
        (K.GONE, CALM, S.TIER_FAILOVER, True),
        (K.DEAD, CALM, S.TIER_FAILOVER, True),
        (K.DEAD, RecoveryContext(has_other_tier=False), S.EMERGENCY, True),
        (
            K.NO_SPACE,
            RecoveryContext(shrinks=SHRINK_LIMIT, has_other_tier=False),
            S.EMERGENCY,
            False,
        ),
    ],
)
def test_only_proof_opens_the_breaker_at_once(
    kind: FailureKind, context: RecoveryContext, strategy: Strategy, opens: bool
) -> None:
    assert decide(kind, context) is strategy
    assert opens_breaker(strategy, kind, context) is opens


def test_a_tier_shrinks_below_what_it_holds() -> None:
    assert shrunk_capacity(1000) == 900


REF = TierRef("n1", Tier.COLD)
ATTEMPT = FailoverAttempt(REF, generation=1, started=10.0, deadline=12.0)


def a_map(**changes: object) -> TierMap:
    record = replace(TierRecord(Tier.COLD), **changes)  # type: ignore[arg-type]
    tiers = (TierRecord(Tier.HOT), TierRecord(Tier.WARM), record)
    return TierMap(members=(Member("n1", "a:1", tiers=tiers), Member("n2", "b:1")))


def test_a_failover_is_done_only_when_its_down_is_applied() -> None:
    assert check_failover(ATTEMPT, a_map(), None, 11.0) is None
    assert check_failover(ATTEMPT, a_map(), OutcomeCode.STALE, 11.0) is None
    verdict = check_failover(ATTEMPT, a_map(health=Health.DOWN), OutcomeCode.DONE, 11.0)
    assert verdict is not None
    assert verdict.ok


@pytest.mark.parametrize(
    ("tier_map", "outcome", "now", "why"),
    [
        (a_map(suspect=True), OutcomeCode.REFUSED, 11.0, "safety check"),
        (a_map(), OutcomeCode.REFUSED, 11.0, "safety check"),
        (a_map(), None, 12.0, "not committed"),
        (a_map(generation=2), None, 11.0, "superseded"),
        (TierMap(), None, 11.0, "no other tier"),
    ],
)
def test_a_failover_that_does_not_complete_is_reported_as_failed(
    tier_map: TierMap, outcome: OutcomeCode | None, now: float, why: str
) -> None:
    verdict = check_failover(ATTEMPT, tier_map, outcome, now)
    assert verdict is not None
    assert not verdict.ok
    assert why in verdict.reason


def test_the_last_tier_of_a_cluster_has_no_failover_target() -> None:
    down = tuple(TierRecord(t, Health.DOWN) for t in (Tier.HOT, Tier.WARM))
    alone = TierMap(members=(Member("n1", "a:1", tiers=(*down, TierRecord(Tier.COLD))),))
    verdict = check_failover(ATTEMPT, alone, None, 10.0)
    assert verdict is not None
    assert not verdict.ok
    with_n2 = replace(alone, members=(*alone.members, Member("n2", "b:1")))
    assert check_failover(ATTEMPT, with_n2, None, 10.0) is None
