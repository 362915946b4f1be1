"""The pages say what the programs are expected to do, and a run that differs is noticed."""

from __future__ import annotations

import re

import pytest

from tests import ROOT

from .expected import PROGRAMS, Program, table, totals
from .languages import HERE, PYTHON
from .running import ENDING, Steps, steps_in, surprises

SOME = Program("some", "some 1.0", PYTHON, {"tags": "needs sets"})
CONTROL = {"get": None, "tags": None}
OURS = {"get": None, "tags": "unknown command"}


def test_the_redis_page_opens_with_the_table() -> None:
    page = (ROOT / "docs" / "redis.md").read_text()
    assert f"\n{table(PROGRAMS)}\n\n" in page.partition("\n## ")[0]


def test_the_readme_has_the_same_totals() -> None:
    assert totals(PROGRAMS) in " ".join((ROOT / "README.md").read_text().split())


def test_every_program_is_in_the_table() -> None:
    assert {program.path for program in PROGRAMS} == {*HERE.glob("*/with_*")}


def test_the_table_names_the_pinned_versions() -> None:
    pins = (HERE / "python/requirements.txt").read_text() + (HERE / "node/package.json").read_text()
    pinned = {*re.findall(r'[="@](\d+\.\d+)', pins)}
    for program in PROGRAMS:
        if program.language.name in ("Python", "Node.js"):
            assert {*re.findall(r"\d+\.\d+", program.title)} <= pinned, program.title


def test_a_run_as_expected_is_no_surprise() -> None:
    ours = steps_in("a log line\nok - get\nnot ok - tags # unknown command\n")
    assert ours == OURS
    assert [*surprises(SOME, CONTROL, ours)] == []
    assert SOME.as_seen(ours) == SOME


@pytest.mark.parametrize(
    ("control", "ours", "surprise"),
    [
        ({}, OURS, "no step ran on Redis"),
        (OURS, OURS, "tags: fails on Redis itself: unknown command"),
        (CONTROL, CONTROL, "tags: passes, but is listed as failing"),
        (CONTROL, {**OURS, "get": "a miss"}, "get: a miss"),
        (CONTROL, {**OURS, "get": "a miss"}, "'does not work' instead of 'works except'"),
        (CONTROL, {"get": None}, "tags: did not run"),
        (CONTROL, {**OURS, ENDING: "exit code 1"}, "its end: exit code 1"),
    ],
)
def test_any_other_run_is_a_surprise(control: Steps, ours: Steps, surprise: str) -> None:
    assert surprise in surprises(SOME, control, ours)
