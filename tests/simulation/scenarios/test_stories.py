"""The stories in the documentation tell what the cluster does, and catch planted bugs."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.harness.seeds import seeds
from tests.simulation.checkers.promises import Violation
from tests.simulation.planted.bugs import BUGS

from .staged_cluster import USUAL_SEED
from .stories import FOLDER, PAGES, results_in, results_of, retold

SEED_COUNT = 20
_TABLE_ROW = re.compile(
    r"^\| (?P<name>I\d+) \|.*\| (?P<bug>[^|]+) \| \[[^|]+\]\(stories/(?P<page>[^|]+)\) \|$",
    re.MULTILINE,
)


class Invariant(NamedTuple):
    """A row of the table of invariants in the architecture page."""

    name: str
    bug: str
    page: Path


def documented_invariants() -> list[Invariant]:
    architecture = (FOLDER.parent / "architecture.md").read_text()
    rows = _TABLE_ROW.finditer(architecture)
    return [Invariant(row["name"], row["bug"], FOLDER / row["page"]) for row in rows]


INVARIANTS = documented_invariants()


def client_results(results: list[str]) -> list[str]:
    """Return only the results of the calls that give a value to a client."""
    return [result for result in results if result.startswith(("$ get ", "$ increment "))]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_story_happens_as_it_is_told(page: Path) -> None:
    told = page.read_text()
    assert told.count("\n$ ") > 5
    assert retold(told) == told, "if intended: ./dev python -m tests.simulation.scenarios.stories"


def test_every_invariant_has_a_story() -> None:
    assert [invariant.name for invariant in INVARIANTS] == [f"I{number}" for number in range(1, 9)]


@pytest.mark.parametrize("seed", seeds(quick=0, total=SEED_COUNT - 1, first=USUAL_SEED + 1))
@pytest.mark.parametrize("invariant", INVARIANTS, ids=lambda invariant: invariant.name)
def test_a_story_gives_the_same_results_with_other_seeds(invariant: Invariant, seed: int) -> None:
    story = invariant.page.read_text()
    assert results_of(story, seed) == results_in(story)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", seeds(quick=1, total=SEED_COUNT, first=USUAL_SEED))
@pytest.mark.parametrize("invariant", INVARIANTS, ids=lambda invariant: invariant.name)
def test_a_story_catches_its_planted_bug(invariant: Invariant, seed: int) -> None:
    """Either the bug's own checker objects, or a client gets a wrong value."""
    story = invariant.page.read_text()
    try:
        with_bug = results_of(story, seed, invariant.bug)
    except Violation as violation:
        if violation.invariant not in BUGS[invariant.bug].found:
            raise
    else:
        assert client_results(with_bug) != client_results(results_in(story))


def test_the_protocol_links_every_story() -> None:
    protocol = (FOLDER.parent / "protocol.md").read_text()
    assert PAGES
    assert [page.name for page in PAGES if f"(stories/{page.name})" not in protocol] == []
