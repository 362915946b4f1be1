"""Every planted bug is found, and every invariant has a bug of its own and a place in the docs.

python -m tests.simulation.planted.planting_table      how many worlds each takes from seed 0
"""

from __future__ import annotations

import ast
import importlib
from pathlib import Path

import pytest

from tests.simulation.planted.bugs import BUGS, found_in
from tests.simulation.worlds.world import ClusterWorld

HERE = Path(__file__).parent
DOCS = HERE.parents[1] / "docs" / "internals/simulation.md"
MORE = 25  # worlds tried until a planted bug is found, from the one that found it first


def seed_that_finds(name: str) -> int:
    bug = BUGS[name]
    others = set()
    for seed in range(bug.seed, bug.seed + MORE):
        found = found_in(name, seed)
        assert found != "raises", f"{name}: a core raises in world {seed}"
        if found in bug.found:
            return seed
        others.add(found)
    pytest.fail(
        f"{name}: {sorted(bug.found)} not in worlds {bug.seed} to {seed}, but {others}\n"
        f'To find a new seed: python -m tests.simulation.planted.planting_table "{name}"'
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found_in_a_world_that_passes_without_it(name: str) -> None:
    """Otherwise that world has found a real bug."""
    seed = seed_that_finds(name)
    ClusterWorld(seed, plan=BUGS[name].plan(seed)).run()


def invariants() -> set[str]:
    """Every invariant that the code may raise a Violation for."""
    return {
        invariant
        for folder in ("checkers", "models", "worlds")
        for path in sorted((HERE / folder).glob("*.py"))
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Raise)
        for invariant in _named_by(node.exc, f"{folder}.{path.stem}")
    }


def _named_by(raised: ast.expr | None, module: str) -> list[str]:
    if not isinstance(raised, ast.Call) or getattr(raised.func, "id", "") != "Violation":
        return []
    invariant = raised.args[0]
    if isinstance(invariant, ast.Constant):
        return [str(invariant.value)]
    assert isinstance(invariant, ast.Name), "an invariant is a text, or has a name"
    return [getattr(importlib.import_module(f".{module}", __package__), invariant.id)]


@pytest.mark.slow
def test_every_invariant_is_demanded_by_a_planted_bug() -> None:
    assert len(invariants()) >= 19
    assert invariants() == {
        what for bug in BUGS.values() if len(bug.found) == 1 for what in bug.found
    }


def test_the_docs_name_every_invariant() -> None:
    checked = DOCS.read_text().partition("## What is checked")[2].partition("\n## ")[0]
    assert [name for name in sorted(invariants()) if name not in checked] == []
