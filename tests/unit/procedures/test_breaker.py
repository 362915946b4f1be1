"""The breaker of cached functions: when it opens, and when the next probe is due."""

from __future__ import annotations

from tiercluster.procedures.breaker_state import (
    COOLDOWN_S,
    MAX_COOLDOWN_S,
    MAX_RELAPSE_COOLDOWN_S,
    RELAPSE_S,
    BreakerState,
    Phase,
)

OPEN = BreakerState().call_failed(99.0, 100.0)


def test_only_a_probe_closes_it() -> None:
    assert (OPEN.phase, OPEN.probe_at) == (Phase.OPEN, 100.0 + COOLDOWN_S)
    assert OPEN.call_failed(100.0, 101.0) == OPEN.probe_passed(101.0) == OPEN
    assert OPEN.probe_began().phase is Phase.HALF_OPEN
    assert OPEN.probe_began().probe_failed(101.0).phase is Phase.OPEN
    assert OPEN.probe_began().probe_passed(101.0).phase is Phase.CLOSED


def test_probes_get_rarer_as_the_outage_lasts() -> None:
    cooldowns = [OPEN.probe_began().probe_failed(at).probe_at - at for at in (101.0, 150.0, 9e3)]
    assert cooldowns == [COOLDOWN_S, 5.0, MAX_COOLDOWN_S]


def test_a_request_from_before_the_return_does_not_open_it_again() -> None:
    closed = OPEN.probe_began().probe_passed(105.0)
    assert closed.call_failed(104.0, 106.0) == closed


def test_the_cooldown_doubles_while_probes_pass_and_calls_fail() -> None:
    breaker = OPEN
    cooldowns = []
    for _ in range(10):
        now = breaker.probe_at
        breaker = breaker.probe_began().probe_passed(now).call_failed(now, now + 30.0)
        cooldowns.append(breaker.probe_at - breaker.opened_at)
    assert cooldowns[:3] == [2.0, 4.0, 8.0]
    assert cooldowns[-1] == MAX_RELAPSE_COOLDOWN_S
    later = breaker.probe_at + RELAPSE_S
    breaker = breaker.probe_began().probe_passed(breaker.probe_at).call_failed(later, later)
    assert breaker.probe_at == later + COOLDOWN_S
