"""Running a game day: its actions and its verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from tiercluster.cli.connections import fetch_view
from tiercluster.cli.lab.checks import INF, HistoryOp
from tiercluster.cli.lab.gameday.plan import Plan, make_plan
from tiercluster.cli.lab.gameday.report import (
    MAX_LISTED,
    DayReport,
    Moments,
    Round,
    longest_refusal,
)
from tiercluster.cli.lab.gameday.run import CONTENDERS, WRITERS, GameDay
from tiercluster.cli.lab.gameday.traffic import CONTENDED, CallLog, FailedCall
from tiercluster.cli.lab.measuring import Narrator
from tiercluster.cli.main import cli
from tiercluster.cluster.session.attempt import MAX_SHED

from .rehearsal import DURATION_S, Rehearsal, wish


@pytest.fixture
def world() -> Iterator[Rehearsal]:
    with Rehearsal() as rehearsal:
        yield rehearsal


def plan_of(world: Rehearsal, *names: str, target: str = "n2/hot") -> Plan:
    view = fetch_view(world.session())
    asked = replace(wish("eio", target), scenarios=names)
    return make_plan(view, asked)


def play(world: Rehearsal, *names: str, target: str = "n2/hot") -> DayReport:
    plan = plan_of(world, *names, target=target)
    day = GameDay(world.session(), plan, 20 if world.recovers else 0.3, Narrator(to_stderr=True))
    return DayReport(plan, list(day.play()))


def test_a_game_day_is_good_if_every_promise_holds(world: Rehearsal) -> None:
    world.least_calls = 200
    report = play(world, "eio")
    (document,) = report.document()["scenarios"]
    assert (report.is_good, document["ok"], document["problems"]) == (True, True, [])
    assert world.faults == [
        ("n2", "hot", "eio", 0.0, 1.0, DURATION_S * 1000 + 2000),
        ("n2", "hot", "", 0.0, 0.0, 0.0),
    ]
    assert document["failed_over"]
    assert document["decisions"][0]["ref"] == "n2/hot"
    assert document["decisions"][0]["evidence"]["kind"] == "io_error"
    assert None not in (document["seconds"]["to_last_client"], document["seconds"]["to_recovery"])
    assert document["operations"] == document["reads"] + document["writes"] > 100
    assert document["hits"] > 0
    assert document["seconds"]["fault"] >= DURATION_S
    assert world.keys() == [], "its keys are still there"


@pytest.mark.slow
def test_a_lower_tier_is_given_work_first(world: Rehearsal) -> None:
    report = play(world, "corrupt", target="n2/cold")
    assert report.is_good
    assert len(report.rounds[0].earlier) == report.plan.fill[0][1] // (16 * 2**10)
    read = {op.key for op in report.rounds[0].ops if op.f == "r"}
    assert any(str(key).startswith("fill-corrupt-n2-") for key in read)


@pytest.mark.slow
def test_values_lost_with_a_tier_are_written_again(world: Rehearsal) -> None:
    def forgetful(key: str, value: Any) -> Any:
        return None if key.startswith("fill") else value

    world.on_get, world.least_calls = forgetful, 500
    report = play(world, "eio", target="n2/cold")
    filled = [op.f for op in report.rounds[0].call_logs[-1].ops]
    assert report.is_good
    assert filled.count("w") > filled.count("r") / 2


def test_nodes_are_hit_as_the_scenario_says(world: Rehearsal) -> None:
    report = play(world, "freeze", "partition", target="n2")
    assert report.is_good, report.lines()
    assert world.faults == [
        ("n2", "freeze", DURATION_S * 1000),
        ("n2", "partition", DURATION_S * 1000),
        ("n2", "", 0.0),
    ]


def oldest(of: str = "") -> Callable[[str, Any], Any]:
    """Reads of keys with this prefix keep returning the first value that they found."""
    held: dict[str, Any] = {}

    def on_get(key: str, value: Any) -> Any:
        return held.setdefault(key, value) if value is not None and key.startswith(of) else value

    return on_get


def test_a_stale_read_is_found(world: Rehearsal) -> None:
    world.on_get, world.least_calls = oldest(), 1000
    report = play(world, "eio")
    (document,) = report.document()["scenarios"]
    assert not report.is_good
    assert document["stale_reads"] > 0
    assert not document["linearizable"]
    assert any("though" in problem for problem in document["problems"])
    assert any("FAILED" in line for line in report.lines())


@pytest.mark.slow
def test_keys_with_several_writers_are_checked_for_linearizability(world: Rehearsal) -> None:
    world.on_get, world.least_calls = oldest("contended"), 500
    report = play(world, "eio")
    (document,) = report.document()["scenarios"]
    assert (document["stale_reads"], document["linearizable"], document["ok"]) == (0, False, False)


def test_a_missing_failover_fails_the_scenarios_that_require_one(world: Rehearsal) -> None:
    world.fails_over = False
    report = play(world, "eio", "enospc")
    eio, enospc = report.rounds
    assert eio.problems == [f"n2/hot did not fail over within {DURATION_S:g} s"]
    assert enospc.problems == []
    assert not report.is_good


def test_a_failed_recovery_ends_the_game_day(world: Rehearsal) -> None:
    world.recovers = False
    report = play(world, "eio", "slow")
    assert len(report.rounds) == 1
    assert "not everything was UP again within 0.3 s" in report.rounds[0].problems[0]
    assert report.not_played == ["slow"]
    assert report.lines()[-1] == "not run: slow"


def test_a_killed_node_that_nobody_restarts_is_reported(world: Rehearsal) -> None:
    world.recovers = False
    report = play(world, "kill", target="n2")
    assert "nothing restarted the killed process" in report.rounds[0].problems[0]


def test_writes_that_fail_are_counted_and_timed(world: Rehearsal) -> None:
    world.least_refusals = (WRITERS + CONTENDERS) * MAX_SHED + 1  # so one of them has given up
    report = play(world, "eio")
    (document,) = report.document()["scenarios"]
    assert document["ok"], document["problems"]
    assert set(document["errors"]) == {"write: Unavailable"}
    assert document["seconds"]["to_first_error"] <= document["seconds"]["fault"]
    assert document["refused_writes"]["key"] is not None


def test_an_interrupted_game_day_ends_its_fault_and_removes_its_keys(
    world: Rehearsal,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupt(_: Narrator, text: str) -> None:
        if text.startswith("FAULT"):
            raise KeyboardInterrupt

    monkeypatch.setattr(Narrator, "say", interrupt)
    with pytest.raises(KeyboardInterrupt):
        play(world, "hang")
    assert world.faults[-1] == ("n2", "hot", "", 0.0, 0.0, 0.0)
    assert world.keys() == []


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("recovers", "code"), [(True, 0), (False, 1)])
def test_the_command_ends_with_the_verdict(world: Rehearsal, recovers: bool, code: int) -> None:
    world.recovers = recovers
    flags = ["--target", "n2/hot", "--duration", "1", "--timeout", "20" if recovers else "0.2"]
    done = CliRunner().invoke(
        cli, ["gameday", *flags], input="y\n", obj=world.session(), prog_name="tiercluster"
    )
    assert done.exit_code == code
    assert "affected     n2" in done.stdout
    assert ("All guarantees held" in done.stdout) is recovers
    assert ("FAILED" in done.stdout) is not recovers


def write(key: str, call: float, ret: float) -> HistoryOp:
    return HistoryOp(0, key, "w", 1, True, call, ret)


def round_of(ops: list[HistoryOp]) -> Round:
    """One that failed over and recovered in time."""
    step = Mock(targets=())
    return Round(step, 1.0, 1.0, Moments(0.0, 1.0, 2.0), (), (CallLog(ops),), (0.5, (0.5,)))


@pytest.mark.parametrize(
    ("count", "rest"), [(MAX_LISTED, []), (MAX_LISTED + 2, ["2 more reads like these"])]
)
def test_wrong_reads_beyond_the_limit_are_only_counted(count: int, rest: list[str]) -> None:
    played = round_of([HistoryOp(0, "a", "r", None, 7, at, at + 0.5) for at in range(count)])
    assert len(played.breaches) == count
    assert played.problems == [*map(str, played.breaches[:MAX_LISTED]), *rest]


def test_of_many_calls_that_clash_only_some_are_listed() -> None:
    writes = [HistoryOp(n, CONTENDED, "w", n, True, 0, 5) for n in range(1, MAX_LISTED + 2)]
    reads = [HistoryOp(0, CONTENDED, "r", None, 99, 1, 2)]
    assert round_of([*writes, *reads]).clash.count("client ") == MAX_LISTED


def test_errors_are_timed_from_the_start_of_the_fault() -> None:
    ops = [write("a", 10.125, INF), write("a", 10.5, INF), write("a", 11, 11.5)]
    failures = [FailedCall(at, False, "Unavailable", "") for at in (9.0, 10.25, 10.75)]
    played = replace(
        round_of([]), moments=Moments(10.0, 11.0, 12.0), call_logs=(CallLog(ops, failures),)
    )
    assert played.seconds["to_first_error"] == 0.25
    assert played.refused_s == ("a", 1.375)


def test_the_longest_refusal_of_writes_is_measured_per_key() -> None:
    writes = [
        write("a", 0, 1),
        write("a", 2, INF),
        write("a", 3, INF),
        write("a", 4, 4.5),
        write("b", 2, INF),
        write("b", 3, 3.1),
        write("a", 6, INF),
        write("a", 7, 7.1),
    ]
    assert longest_refusal(writes) == ("a", 2.5)


def test_a_key_that_was_never_written_again_counts_to_its_last_attempt() -> None:
    assert longest_refusal([write("a", 1, INF), write("a", 5, INF)]) == ("a", 4.0)
    assert longest_refusal([write("a", 1, 2)]) == ("", 0.0)
