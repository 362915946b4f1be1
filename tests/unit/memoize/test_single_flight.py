"""`get_or_set`: one loader, and no caller waits forever or in a queue."""

from __future__ import annotations

from asyncio import CancelledError
from contextvars import copy_context
from typing import Any

import pytest

from tests.harness.memory_node import Memory, Outcome, Takes, calls
from tiercluster.errors import DeadlineExceeded
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.memoize.calls.single_flight import (
    MAX_RETRY_PERIOD_S,
    SINGLE_FLIGHT_LOCK_S,
)
from tiercluster.operations.operations import DeleteOp, FillOp, GetOp, OnceStoreOp
from tiercluster.operations.steps import Compute, Pause, Procedure
from tiercluster.procedures import locks
from tiercluster.procedures.api import Api
from tiercluster.procedures.locks import MAX_HOLD_S, MAX_SLACK_S, RENEW_S


def test_nothing_is_computed_under_a_lock_that_expired_before_its_grant_came(
    memory: Memory,
) -> None:
    """Another caller may hold it now, and two would make the value."""
    first, second = (get_or_set(calls(), "k", lambda: "made", None, 0.5) for _ in range(2))
    memory.carry_out(next(first))  # a miss
    add = first.send(None)
    memory.carry_out(add)
    assert add.versions == [held.version for held in memory.locks.values()]
    memory.now += 0.55
    making = steps_until(Compute, memory, second)
    held = memory.locks
    step = first.send(None)  # the answer to the ADD of the first comes only now
    while not isinstance(step, Pause):
        assert not isinstance(step, Compute), "two loaders at once"
        memory.carry_out(step)
        step = first.send(None)
    assert memory.locks == held != {}, "what the other holds is not touched"
    memory.carry_out(making)
    assert memory.run(second, memory.made[-1]) == "made"
    assert memory.made == ["made"]


def steps_until(kind: type, memory: Memory, procedure: Any) -> Any:
    context = copy_context()  # that of another thread
    step = context.run(next, procedure)
    while not isinstance(step, kind):
        memory.carry_out(step)
        step = context.run(next, procedure)
    return step


def test_a_value_is_computed_once_if_answers_come_in_time(memory: Memory) -> None:
    memory.late_s = 0.1
    assert memory.run(get_or_set(calls(), "k", lambda: "a", None, 0.5)) == "a"
    assert memory.made == ["a"]
    assert not memory.locks, "its lock is given back"


def callers(
    count: int, takes: Takes, api: Api | None = None, lock: bool | float = True
) -> list[Procedure[Any]]:
    return [get_or_set(api or calls(), "k", lambda: takes, None, lock) for _ in range(count)]


def longest(memory: Memory, outcomes: list[Outcome], began: float) -> float:
    return max(outcome.at for outcome in outcomes) - began


def test_only_one_caller_computes_a_value_that_takes_longer_than_the_timeout(
    memory: Memory,
) -> None:
    outcomes = memory.run_all(callers(10, Takes(5.0, "made")))
    assert {outcome.result for outcome in outcomes} == {"made"}
    assert len(memory.made) == 1


@pytest.mark.slow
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
    procedures = callers(1, Takes(1.0, KeyboardInterrupt())) + callers(9, Takes(1.0, "made"))
    outcomes = memory.run_all(procedures)
    assert isinstance(outcomes[0].result, KeyboardInterrupt)
    assert {outcome.result for outcome in outcomes[1:]} == {"made"}
    assert len(memory.made) == 2


def test_with_on_error_miss_nobody_waits_longer_than_a_fixed_lock_and_the_timeout(
    memory: Memory,
) -> None:
    """Otherwise callers would queue behind a function that hangs."""
    began = memory.now
    outcomes = memory.run_all(callers(8, Takes(30.0, "made"), calls("miss", 0.5), lock=2.0))
    assert {outcome.result for outcome in outcomes} == {"made"}
    assert longest(memory, outcomes, began) == pytest.approx(2.0 + 0.5 + 30.0, abs=0.05)


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_one_caller_takes_over_from_a_dead_holder(memory: Memory, on_error: str) -> None:
    steps_until(Compute, memory, get_or_set(calls(), "k", lambda: "never", None, True))
    began = memory.now
    outcomes = memory.run_all(callers(4, Takes(0.2, "made"), calls(on_error)))
    assert len(memory.made) == 1
    assert longest(memory, outcomes, began) == pytest.approx(SINGLE_FLIGHT_LOCK_S + 0.2, abs=0.5)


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
    procedure = get_or_set(calls(), "k", lambda: "never", None, True)
    steps_until(Compute, memory, procedure)
    procedure.close()
    assert memory.locks, "its lock ends by itself"


# --- functions that run for long ------------------------------------------------------------------


def keeper(api: Api, seconds: float) -> Procedure[None]:
    """What the client's thread does."""
    for _ in range(int(seconds / RENEW_S)):
        yield Pause(RENEW_S)
        yield from api.locks.maintain()


def outage(memory: Memory, begins_s: float, lasts_s: float) -> Procedure[None]:
    yield Pause(begins_s)
    memory.is_silent = True
    yield Pause(lasts_s)
    memory.is_silent = False


def holding(memory: Memory, lock: bool | float = True) -> Procedure[Any]:
    """A call of the memory's client whose function has begun."""
    procedure = get_or_set(memory.api, "k", lambda: "never", None, lock)
    steps_until(Compute, memory, procedure)
    return procedure


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_a_function_that_outlasts_its_lock_many_times_runs_once(
    memory: Memory, on_error: str
) -> None:
    api = calls(on_error)
    *outcomes, _ = memory.run_all([*callers(2, Takes(35.0, "made"), api), keeper(api, 35.0)])
    assert [outcome.result for outcome in outcomes] == ["made"] * 2
    assert len(memory.made) == 1
    assert not memory.locks
    assert not api.swallowed.counts()


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_waiting_callers_sit_out_a_failover(memory: Memory, on_error: str) -> None:
    api = calls(on_error)
    others = [keeper(api, 12.0), outage(memory, 1.0, 5.0)]
    outcomes = memory.run_all([*callers(3, Takes(12.0, "made"), api), *others])
    assert [outcome.result for outcome in outcomes[:3]] == ["made"] * 3
    assert len(memory.made) == 1


@pytest.mark.slow_after_first
@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_a_function_that_ends_during_a_failover_runs_once(memory: Memory, on_error: str) -> None:
    def failover() -> Procedure[None]:
        """Of the value's owner: that of the lock answers."""
        yield Pause(11.0)
        memory.silent_kinds = (GetOp, FillOp)
        yield Pause(4.0)
        memory.silent_kinds = ()

    api = calls(on_error)
    outcomes = memory.run_all([*callers(5, Takes(12.0, "made"), api), keeper(api, 16), failover()])
    assert [outcome.result for outcome in outcomes[:5]] == ["made"] * 5
    assert len(memory.made) == 1


@pytest.mark.parametrize(
    ("takes_s", "tries_s"), [(0.1, 0.0), (4.0, 4.0), (60.0, MAX_RETRY_PERIOD_S)]
)
def test_a_holder_does_not_try_for_ever_to_store_its_value(
    memory: Memory, takes_s: float, tries_s: float
) -> None:
    memory.silent_kinds, began = (FillOp,), memory.now
    [outcome] = memory.run_all(callers(1, Takes(takes_s, "made")), timeout=0.1)
    assert outcome.result == "made"
    assert outcome.at - began == pytest.approx(takes_s + tries_s, abs=1.0)


def test_a_holder_that_stores_again_does_not_undo_a_newer_write(memory: Memory) -> None:
    def writer() -> Procedure[None]:
        yield Pause(5.5)
        memory.silent_kinds = ()
        yield from memory.api.set("k", "newer", None)

    memory.silent_kinds = (FillOp,)
    memory.run_all([*callers(1, Takes(5.0, "made")), writer()])
    assert memory.run(memory.api.get("k", None)) == "newer"


@pytest.mark.parametrize(("on_error", "result"), [("raise", DeadlineExceeded), ("miss", str)])
def test_nobody_waits_for_a_cluster_that_is_gone(
    memory: Memory, on_error: str, result: type
) -> None:
    _holder, began = holding(memory), memory.now
    procedures = [*callers(1, Takes(0.0, "made"), calls(on_error)), outage(memory, 1.0, 60.0)]
    outcome, _ = memory.run_all(procedures)
    assert isinstance(outcome.result, result)
    assert MAX_RETRY_PERIOD_S < outcome.at - began < MAX_RETRY_PERIOD_S + 8.0


def test_a_holder_that_could_not_begin_does_not_tell_all_others_to(memory: Memory) -> None:
    procedure = get_or_set(calls(), "k", lambda: "never", None, True)
    memory.carry_out(steps_until(OnceStoreOp, memory, procedure))
    memory.fails[GetOp] = DeadlineExceeded("silent")
    with pytest.raises(DeadlineExceeded):
        memory.run(procedure)
    assert not memory.locks


def test_a_closed_client_waits_no_longer(memory: Memory) -> None:
    _holder, began, api = holding(memory), memory.now, calls()
    api.unconfirmed.is_closed = True
    outcome, _ = memory.run_all([*callers(1, Takes(0.0, "made"), api), outage(memory, 1.0, 60.0)])
    assert outcome.at - began < 3.0


def test_a_fixed_lock_is_not_prolonged(memory: Memory) -> None:
    _holder = holding(memory, 15.0)
    memory.run(keeper(memory.api, 16.0))
    assert not memory.locks


def test_a_function_that_hangs_loses_its_lock_after_a_day(memory: Memory) -> None:
    _holder = holding(memory)
    memory.now += MAX_HOLD_S - 2 * SINGLE_FLIGHT_LOCK_S
    memory.run(keeper(memory.api, 1.5 * SINGLE_FLIGHT_LOCK_S))
    assert memory.locks
    memory.run(keeper(memory.api, 2 * SINGLE_FLIGHT_LOCK_S))
    assert not memory.locks
    assert not memory.api.locks


def test_the_lock_of_an_abandoned_call_is_not_renewed(memory: Memory) -> None:
    holding(memory).close()
    memory.run(keeper(memory.api, RENEW_S))
    assert not memory.locks


def test_a_lock_that_has_lapsed_is_taken_again_and_reported(memory: Memory) -> None:
    holder = holding(memory)
    memory.now += SINGLE_FLIGHT_LOCK_S + 1.0  # the function keeps the thread from running
    assert not memory.locks
    memory.run(keeper(memory.api, 2 * SINGLE_FLIGHT_LOCK_S))
    assert memory.locks
    assert memory.run(holder, "made") == "made"
    assert not memory.locks
    assert memory.api.swallowed.counts() == {"TierclusterError": 1}


def test_a_lapsed_holder_does_not_release_the_lock_of_its_successor(memory: Memory) -> None:
    first = holding(memory)
    memory.now += SINGLE_FLIGHT_LOCK_S + 1.0
    steps_until(Compute, memory, _second := get_or_set(calls(), "k", lambda: "never", None, True))
    [(name, held)] = memory.locks.items()
    memory.run(keeper(memory.api, 3 * RENEW_S))
    memory.run(first, object())  # it cannot be cached, but the successor's value may be
    assert memory.locks[name].version == held.version
    ends = memory.locks[name].ends
    [waiter] = memory.run_all(callers(1, Takes(0.0, "made")))
    assert waiter.at >= ends


@pytest.mark.parametrize(("stall_s", "slack_s"), [(0.0, 0.0), (1.0, 10.0), (1e4, MAX_SLACK_S)])
def test_a_thread_that_seldom_runs_asks_for_a_longer_lock(
    memory: Memory, stall_s: float, slack_s: float
) -> None:
    _holder = holding(memory)
    memory.now += RENEW_S
    memory.run(memory.api.locks.maintain(stall_s))
    assert [lock.ends for lock in memory.locks.values()] == [
        memory.now + SINGLE_FLIGHT_LOCK_S + slack_s
    ]


def test_the_lock_is_taken_again_after_the_crash_of_the_only_node(memory: Memory) -> None:
    holder = holding(memory)
    memory.cluster.restart("n1")
    memory.cluster.turn()
    memory.run(keeper(memory.api, 2 * SINGLE_FLIGHT_LOCK_S))
    assert memory.locks
    assert memory.run(holder, "made") == "made"
    assert not memory.locks


def test_the_child_of_a_fork_does_not_renew_the_lock_of_its_parent(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    _holder = holding(memory)
    held = memory.locks
    monkeypatch.setattr(locks, "process", lambda: (0, 0))
    memory.run(keeper(memory.api, RENEW_S))
    assert memory.locks == held
    assert not memory.api.locks


# --- lost answers ---------------------------------------------------------------------------------


@pytest.mark.parametrize("is_free", [True, False])
@pytest.mark.parametrize("error", [CancelledError, DeadlineExceeded])
def test_a_lock_whose_grant_was_not_seen_is_released_if_it_is_ours(
    memory: Memory, error: type[BaseException], is_free: bool
) -> None:
    _holder = None if is_free else holding(memory, 600.0)
    held = memory.locks
    procedure = get_or_set(api := calls(), "k", lambda: "never", None, 600.0)
    memory.carry_out(steps_until(OnceStoreOp, memory, procedure))
    with pytest.raises(error):
        procedure.throw(error())
    memory.run(keeper(api, RENEW_S))
    assert memory.locks == held
    assert not api.locks


def test_a_failed_release_is_retried(memory: Memory) -> None:
    memory.fails[DeleteOp] = DeadlineExceeded("silent")
    assert memory.run(holding(memory, 600.0), "made") == "made"
    memory.run(keeper(memory.api, RENEW_S))
    assert memory.locks
    memory.fails.clear()
    memory.run(keeper(memory.api, RENEW_S))
    assert not memory.locks


def test_a_lock_that_is_regained_after_its_release_is_released_again(memory: Memory) -> None:
    holder = holding(memory)
    memory.evict(*memory.locks)
    add = steps_until(OnceStoreOp, memory, renewal := memory.api.locks.maintain())
    memory.run(holder, "made")
    memory.carry_out(add)
    memory.run(renewal)
    assert not memory.locks


def test_a_wait_is_explained_once_and_only_if_the_holder_is_dead(
    memory: Memory, caplog: pytest.LogCaptureFixture
) -> None:
    api = calls()
    alive = [get_or_set(api, "alive", lambda: Takes(5.0, 1), None, True) for _ in range(2)]
    memory.run_all([*alive, keeper(api, 5.0)])
    assert not caplog.messages
    steps_until(Compute, memory, get_or_set(calls(), "k", lambda: "never", None, True))
    memory.run_all(callers(1, Takes(0.2, "made")))
    (message,) = caplog.messages
    assert "may have been killed. The lock expires in 7 s" in message
