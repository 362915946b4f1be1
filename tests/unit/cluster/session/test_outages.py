"""Which nodes are known to be unreachable, and which call may check again."""

from __future__ import annotations

from tiercluster.cluster.session.outages import (
    ANYBODY,
    NODE_TIMEOUT_S,
    PROBE_EVERY_S,
    PROBE_S,
    Outages,
)

T = 100.0


def test_calls_fail_at_once_after_one_has_waited_in_vain() -> None:
    outages = Outages()
    assert not outages.current
    assert not outages.should_fail_fast(ANYBODY, 1, T, T)
    outages.note(ANYBODY, T)
    assert all(outages.should_fail_fast(ANYBODY, call, T, T) for call in range(1, 20))
    assert not outages.should_fail_fast(ANYBODY, 1, T - 0.1, T), "it has begun before, and waits on"
    outages.end(ANYBODY)
    assert not outages.should_fail_fast(ANYBODY, 1, T, T)


def test_one_call_at_a_time_probes_the_member() -> None:
    outages = Outages()
    outages.note(ANYBODY, T)
    now = T + PROBE_EVERY_S
    assert [outages.should_fail_fast(ANYBODY, call, now, now) for call in (7, 8, 9)] == [
        False,
        True,
        True,
    ]
    assert not outages.should_fail_fast(ANYBODY, 7, now, now + PROBE_S / 2)
    assert outages.should_fail_fast(ANYBODY, 7, now, now + PROBE_S), "it has waited long enough"
    later = now + PROBE_S + PROBE_EVERY_S
    assert not outages.should_fail_fast(ANYBODY, 8, later, later), (
        "the other may have been interrupted"
    )


def test_one_node_is_waited_for_while_others_may_take_over_its_keys() -> None:
    outages = Outages()
    for second in range(int(NODE_TIMEOUT_S)):
        outages.note("n2", T + second)
        assert not outages.should_fail_fast("n2", 1, T + second, T + second)
    now = T + NODE_TIMEOUT_S
    outages.note("n2", now)
    assert outages.should_fail_fast("n2", 1, now, now)
    assert not outages.should_fail_fast("n1", 1, now, now)
