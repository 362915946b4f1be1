"""Rate limits: a sliding window, however often it is asked."""

from __future__ import annotations

import random

import pytest

from tests.harness.memory_node import Going, Memory
from tiercluster.calls.rate_limits import rate_limit
from tiercluster.calls.results import Allowance
from tiercluster.errors import Unavailable
from tiercluster.store.operations import IncrOp


def ask(memory: Memory, limit: int = 3, cost: int = 1) -> Allowance:
    answer = memory.run(rate_limit(memory.api, "ada", limit, 60, cost))
    assert isinstance(answer, Allowance)
    return answer


def allowed(memory: Memory, limit: int, seconds: int) -> list[int]:
    """The times at which a caller that asks once a second is admitted."""
    found = []
    for at in range(seconds):
        if ask(memory, limit):
            found.append(at)
        memory.now += 1.0
    return found


@pytest.mark.slow
def test_a_client_that_goes_on_asking_is_let_in_when_earlier_calls_are_old_enough(
    memory: Memory,
) -> None:
    assert allowed(memory, 1, 200) == [0, 60, 120, 180]
    memory.now += 120.0
    assert allowed(memory, 3, 120) == [0, 1, 2, 60, 80, 100]


def test_no_burst_is_let_in_where_one_window_follows_another(memory: Memory) -> None:
    """A fixed window would allow ten calls within a second here."""
    ask(memory, 5)
    memory.now += 59.5
    assert [bool(ask(memory, 5)) for _ in range(5)] == [True] * 4 + [False]
    memory.now += 0.5
    assert [bool(ask(memory, 5)) for _ in range(5)] == [True] + [False] * 4


@pytest.mark.slow
def test_a_call_is_allowed_after_retry_after_and_not_much_sooner(memory: Memory) -> None:
    rng = random.Random(7)
    refused = 0
    for _ in range(300):
        limit, cost = 6, rng.randint(1, 3)
        answer = ask(memory, limit, cost)
        if not answer:
            refused += 1
            memory.now += answer.retry_after - 0.5
            assert not ask(memory, limit, cost)
            memory.now += 0.5 + 1e-6
            assert ask(memory, limit, cost)
        memory.now += rng.choice((0.0, 1.0, 20.0))
    assert refused > 50


def test_the_result_says_how_many_calls_remain(memory: Memory) -> None:
    assert [ask(memory).remaining for _ in range(3)] == [2, 1, 0]
    memory.now += 45.0
    assert ask(memory) == Allowance(False, 0, 15.0)
    memory.now += 75.0
    assert ask(memory, cost=3) == Allowance(True, 0, 0.0)


def test_concurrent_calls_do_not_exceed_the_limit(memory: Memory) -> None:
    everybody = [Going(memory, rate_limit(memory.api, "ada", 3, 60, 1)) for _ in range(9)]
    for _ in range(3):
        for one in everybody:
            if not one.is_done:
                one.step()
    assert sum(bool(one.result) for one in everybody) == 3


def test_a_call_that_loses_a_race_does_not_count(memory: Memory) -> None:
    both = [Going(memory, rate_limit(memory.api, "ada", 3, 60, 2)) for _ in range(2)]
    for one in both * 3:
        one.step()
    assert [bool(one.result) for one in both] == [True, False]
    assert ask(memory) == Allowance(True, 0, 0.0)


def test_two_windows_under_one_name_are_independent(memory: Memory) -> None:
    for _ in range(12):
        assert memory.run(rate_limit(memory.api, "ada", 12, 3600, 1))
        assert memory.run(rate_limit(memory.api, "ada", 5, 1, 1))
        memory.now += 0.5
    assert not memory.run(rate_limit(memory.api, "ada", 12, 3600.0, 1))


def test_with_on_error_miss_a_failing_cluster_allows_every_call(memory: Memory) -> None:
    lenient = Memory("miss")
    lenient.fails[IncrOp] = memory.fails[IncrOp] = Unavailable("away")
    assert ask(lenient)
    with pytest.raises(Unavailable):
        ask(memory)


@pytest.mark.parametrize(
    ("limit", "per", "cost"), [(0, 1, 1), (1, 0, 1), (1, None, 1), (1, 1, 0), (1, 10**15, 1)]
)
def test_an_invalid_limit_is_refused(
    memory: Memory, limit: int, per: float | None, cost: int
) -> None:
    with pytest.raises(ValueError):
        next(rate_limit(memory.api, "ada", limit, per, cost))
