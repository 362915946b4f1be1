"""A function whose checks cost more than its runs goes uncached, or at least says so."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, cached_refresh
from tiercluster.common.event_loops import FREE_TURNS
from tiercluster.common.recent import Recent
from tiercluster.memoize.calls import bypassing
from tiercluster.memoize.calls.payoff import (
    LONG_WAIT_S,
    NOTICEABLE_CHECK_S,
    SLOW_CHECK_S,
    STREAK_LENGTH,
    VERY_SLOW_CHECK_S,
    WARN_AFTER_TOTAL_S,
)
from tiercluster.memoize.keys import default_keys

from .timed import JUDGED, Machine, machine

__all__ = ["machine"]
pytestmark = pytest.mark.usefixtures("lenient")

Log = pytest.LogCaptureFixture
Patch = pytest.MonkeyPatch
TIMES = "checking its inputs takes 30 ms, and running it takes 5 ms"


@pytest.mark.parametrize("load", [1, 10])
def test_it_bypasses_the_cache_and_says_why(
    machine: Machine, cache: Client, caplog: Log, load: int
) -> None:
    machine.load = load
    for misses in (1, 0):  # the second process knows the time of a run only from the record
        f = machine.cached()
        assert machine.runs_in(JUDGED, f, 1) == misses
        assert machine.runs_in(2, f, 1) == 2
    (warning,) = caplog.messages
    assert f"{TIMES}. Slowest to check: the global app.TABLE. " in warning
    assert str(f.explain(1)) == f"app.f: miss, bypassed: {TIMES}"
    assert cache.functions()[0].uncached == TIMES


def test_an_argument_is_named(machine: Machine, cache: Client, caplog: Log) -> None:
    f = cache.cached(**machine.options)(machine.app.of_argument)
    machine.runs_in(JUDGED, f, 1, machine.app.TABLE)
    assert "Slowest to check: the argument table." in caplog.text
    assert "If that value never changes, wrap it in tiercluster.constant()" in caplog.text


def test_slow_keys_of_misses_are_time_lost(machine: Machine, cache: Client) -> None:
    list(map(machine.cached(), range(JUDGED)))
    assert cache.functions()[0].saved_s == pytest.approx(-STREAK_LENGTH * machine.check_s)


@pytest.mark.parametrize("options", [{"persist": True}, {"lock": True}, {"ttl": 600}, {}], ids=str)
def test_some_only_get_the_warning(machine: Machine, caplog: Log, options: dict[str, Any]) -> None:
    machine.is_waiting = not options
    assert [machine.runs_in(2 * JUDGED, machine.cached(**options), 1) for _ in range(2)] == [1, 0]
    (warning,) = caplog.messages
    assert warning.startswith(f"app.f is slower with the cache: {TIMES}")


def test_an_async_function_stays_cached(
    machine: Machine, served: ServedCluster, caplog: Log
) -> None:
    async def main() -> None:
        async with AsyncClient(served.address, timeout=WAIT_TIMEOUT_S) as client:
            later = client.cached(**machine.options)(machine.app.later)
            for _ in range(2 * JUDGED):
                await later(1)

    asyncio.run(main())
    assert machine.runs == 1
    assert "because it is async" in caplog.text


def test_checks_must_be_slow_in_a_row_and_by_themselves(machine: Machine, caplog: Log) -> None:
    machine.load = 10
    f = machine.cached()
    for check_s in ([0.9 * VERY_SLOW_CHECK_S] * STREAK_LENGTH + [0.9 * SLOW_CHECK_S]) * 3:
        machine.check_s = check_s
        f(1)
    assert (machine.runs, caplog.messages) == (1, [])


def test_very_slow_checks_are_judged_sooner(machine: Machine) -> None:
    machine.check_s = 1.1 * VERY_SLOW_CHECK_S
    assert machine.runs_in(JUDGED, machine.cached(), 1) == 2


def test_quick_checks_that_add_up_get_the_warning(machine: Machine, caplog: Log) -> None:
    machine.check_s = 0.9 * SLOW_CHECK_S
    f = machine.cached()
    machine.runs_in(int(WARN_AFTER_TOTAL_S / machine.check_s), f, 1, 0.0001)
    assert not caplog.messages
    assert machine.runs_in(JUDGED, f, 1, 0.0001) == 0
    assert "takes 9 ms, and running it takes under 1 ms" in caplog.text


def test_results_that_are_not_stored_are_judged_too(machine: Machine) -> None:
    f = machine.cached(cache_none=False)
    machine.runs_in(JUDGED, f, None)
    assert f.explain(1).reason == "bypassed"


@pytest.mark.parametrize(("remembered", "runs"), [(bypassing.MAX_NESTED_FUNCTIONS, 3), (0, 1)])
def test_an_inner_function_is_judged_across_its_decorations(
    machine: Machine, cache: Client, monkeypatch: Patch, remembered: int, runs: int
) -> None:
    monkeypatch.setattr(bypassing, "_nested_payoffs", Recent(remembered))
    for _ in range(JUDGED + 2):
        cache.cached(**machine.options)(machine.app.factory())(1)
    assert machine.runs == runs


@pytest.mark.parametrize(("before", "payments"), [(0, [1, 0, 0]), (3 * JUDGED, [1, 1, 0])])
def test_one_real_wait_keeps_it_cached_in_all_processes(
    machine: Machine, before: int, payments: list[int]
) -> None:
    def job() -> int:
        f = machine.cached()
        machine.runs_in(before, f, 1, 0.02)
        machine.is_waiting = True
        paid = machine.runs_in(1, f, 2, 1.1 * LONG_WAIT_S)
        machine.is_waiting = False
        machine.runs_in(3 * JUDGED, f, 1, 0.02)
        assert f.explain(1, 0.02)
        return paid

    assert [job(), job(), job()] == payments


@pytest.mark.parametrize("decorator", ["cached", "batched"])
@pytest.mark.parametrize(("check_s", "warnings"), [(0.03, 1), (1.1 * NOTICEABLE_CHECK_S, 0)])
def test_the_slow_checks_of_gathered_calls_take_turns(
    machine: Machine, cache: Client, caplog: Log, decorator: str, check_s: float, warnings: int
) -> None:
    machine.check_s = check_s
    turn = [0]
    checks = {}

    def check(table: object) -> int:
        checks[turn[0], asyncio.current_task()] = turn[0]
        return machine.compute(check_s)

    async def main() -> None:
        await slowly([0])
        checks.clear()
        calls = asyncio.gather(*(slowly([x]) for x in range(1, 9)))
        while not calls.done():
            turn[0] += 1
            await asyncio.sleep(0)
        await calls

    machine.options["hash_by"] = {machine.app.Table: check}
    slowly = getattr(cache, decorator)(**machine.options)(machine.app.slowly)
    with Patch.context() as patch:
        patch.setattr(default_keys.DefaultKeys, "slowest_input", lambda *_: "")
        asyncio.run(main())
    assert min(b - a for a, b in itertools.pairwise(checks.values())) >= FREE_TURNS
    assert caplog.text.count("blocks the event loop") == warnings


def test_only_means_cached(machine: Machine, monkeypatch: Patch) -> None:
    f = machine.cached()
    assert machine.runs_in(2 * JUDGED, f, 1) > 1
    monkeypatch.setenv("TIERCLUSTER_CACHED", "only")
    assert machine.runs_in(2 * JUDGED, f, 1) == 0


def test_strict_means_cached(machine: Machine, caplog: Log, monkeypatch: Patch) -> None:
    monkeypatch.setenv("TIERCLUSTER_CACHED", "strict")
    assert (machine.runs_in(2 * JUDGED, machine.cached(), 1), caplog.messages) == (1, [])


def test_a_job_loses_its_costly_result_only_once(machine: Machine) -> None:
    def job() -> int:
        f = machine.cached()
        machine.runs_in(3 * JUDGED, f, 1)
        return machine.runs_in(1, f, 1, 0.2)

    assert [job(), job(), job()] == [1, 1, 0]


@pytest.mark.parametrize(("recalled", "runs"), [(2, 0), (0, 2)])
def test_a_costly_result_of_another_process_keeps_it_cached(
    machine: Machine, monkeypatch: Patch, recalled: int, runs: int
) -> None:
    monkeypatch.setattr(bypassing, "MAX_RECORDS_READ", recalled)
    machine.cached()(1, 60.0)
    f = machine.cached()
    machine.runs_in(JUDGED, f, 1)
    assert machine.runs_in(2, f, 1) == runs


def test_refresh_and_invalidate_still_reach_the_cache(machine: Machine) -> None:
    f = machine.cached()
    machine.runs_in(JUDGED, f, 1)
    f.refresh(2)
    with cached_refresh():
        f(3)
    f(4)
    assert [f.invalidate(x) for x in (1, 2, 3, 4)] == [True, True, True, False]


def test_an_outer_function_still_learns_of_its_files(
    machine: Machine, cache: Client, tmp_path: Path
) -> None:
    (path := tmp_path / "input").write_text("old")
    f = machine.cached()
    machine.runs_in(JUDGED, f, 1)
    outer = cache.cached(untracked=["f", "path"])(lambda: bool(f(path)))
    outer()
    assert outer.explain()
    path.write_text("newer")
    assert outer.explain().reason == "changed"


@pytest.mark.parametrize(("seconds", "runs"), [(0.005, 2), (0.05, 0)])
def test_a_batch_is_judged_as_a_whole(
    machine: Machine, cache: Client, seconds: float, runs: int
) -> None:
    f = cache.batched(**machine.options)(machine.app.f)
    assert machine.runs_in(JUDGED, f, [5, 6, 7], seconds) == 1
    assert machine.runs_in(2, f, [5, 6, 7], seconds) == runs
