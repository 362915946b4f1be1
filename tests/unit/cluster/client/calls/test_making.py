"""`get_or_set`: one maker, and no caller waits forever or in a queue."""

from __future__ import annotations

from typing import Any

import pytest

from tiercluster.cluster.client.calls.api import Api
from tiercluster.cluster.client.calls.making import MAKER_LOCK_S, get_or_set
from tiercluster.cluster.client.calls.steps import Make, Pause, Script

from .memory import Memory, Outcome, Takes, calls


def test_nothing_is_computed_under_a_lock_that_expired_before_its_grant_came(
    memory: Memory,
) -> None:
    """Another caller may hold it now, and two would make the value."""
    first, second = (get_or_set(calls(), "k", lambda: "made", None, 0.5) for _ in range(2))
    memory.carry_out(next(first))  # a miss
    add = first.send(None)
    memory.carry_out(add)
    assert add.answers == [held.version for held in memory.locks.values()]
    memory.now += 0.55
    making = steps_until(Make, memory, second)
    held = memory.locks
    step = first.send(None)  # the answer to the ADD of the first comes only now
    while not isinstance(step, Pause):
        assert not isinstance(step, Make), "two makers at once"
        memory.carry_out(step)
        step = first.send(None)
    assert memory.locks == held != {}, "what the other holds is not touched"
    memory.carry_out(making)
    assert memory.run(second, memory.made[-1]) == "made"
    assert memory.made == ["made"]


def steps_until(kind: type, memory: Memory, script: Any) -> Any:
    step = next(script)
    while not isinstance(step, kind):
        memory.carry_out(step)
        step = script.send(None)
    return step


def test_a_value_is_computed_once_if_answers_come_in_time(memory: Memory) -> None:
    memory.late_s = 0.1
    assert memory.run(get_or_set(calls(), "k", lambda: "a", None, 0.5)) == "a"
    assert memory.made == ["a"]
    assert not memory.locks, "its lock is given back"


def callers(count: int, takes: Takes, api: Api | None = None) -> list[Script[Any]]:
    return [get_or_set(api or calls(), "k", lambda: takes, None, True) for _ in range(count)]


def longest(memory: Memory, outcomes: list[Outcome], began: float) -> float:
    return max(outcome.at for outcome in outcomes) - began


def test_only_one_caller_computes_a_value_that_takes_longer_than_the_timeout(
    memory: Memory,
) -> None:
    outcomes = memory.run_all(callers(10, Takes(5.0, "made")))
    assert {outcome.result for outcome in outcomes} == {"made"}
    assert len(memory.made) == 1


@pytest.mark.parametrize("result", [RuntimeError("the database is away"), object()], ids=type)
def test_waiting_callers_do_not_queue_behind_a_holder_that_left_no_value(
    memory: Memory, result: Any
) -> None:
    began = memory.now
    outcomes = memory.run_all(callers(50, Takes(5.0, result)))
    assert [outcome.result for outcome in outcomes] == [result] * 50
    assert longest(memory, outcomes, began) < 2 * 5.0 + 1.0
    assert len(memory.made) == 50


def test_one_caller_takes_over_from_an_interrupted_holder(memory: Memory) -> None:
    scripts = callers(1, Takes(1.0, KeyboardInterrupt())) + callers(9, Takes(1.0, "made"))
    outcomes = memory.run_all(scripts)
    assert isinstance(outcomes[0].result, KeyboardInterrupt)
    assert {outcome.result for outcome in outcomes[1:]} == {"made"}
    assert len(memory.made) == 2


def test_with_on_error_miss_nobody_waits_longer_than_the_timeout(memory: Memory) -> None:
    """The holder died, or the owner of the lock did and the next one cannot know."""
    script = get_or_set(calls(), "k", lambda: "never", None, True)
    steps_until(Make, memory, script)
    began = memory.now
    outcomes = memory.run_all(callers(4, Takes(0.2, "made"), calls("miss", 0.5)))
    assert {outcome.result for outcome in outcomes} == {"made"}
    assert longest(memory, outcomes, began) == pytest.approx(0.7, abs=0.05)


def test_with_on_error_raise_the_lock_of_a_dead_holder_is_waited_for(memory: Memory) -> None:
    steps_until(Make, memory, get_or_set(calls(), "k", lambda: "never", None, True))
    began = memory.now
    outcomes = memory.run_all(callers(4, Takes(0.2, "made")))
    assert len(memory.made) == 1
    assert longest(memory, outcomes, began) == pytest.approx(MAKER_LOCK_S + 0.2, abs=0.5)


@pytest.mark.parametrize("lock", [None, True])
def test_a_cluster_that_is_silent_costs_one_call_before_and_one_after(
    memory: Memory, lock: Any
) -> None:
    memory.is_silent, began = True, memory.now
    api = calls("miss", 0.5)
    [outcome] = memory.run_all([get_or_set(api, "k", lambda: Takes(0.2, "made"), None, lock)], 0.5)
    assert outcome.result == "made"
    assert outcome.at - began == pytest.approx(0.5 + 0.2 + 0.5)


def test_an_abandoned_script_closes_without_an_error(memory: Memory) -> None:
    script = get_or_set(calls(), "k", lambda: "never", None, True)
    steps_until(Make, memory, script)
    script.close()
    assert memory.locks, "its lock ends by itself"
