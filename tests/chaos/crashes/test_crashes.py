"""Persistent values survive crashes of all processes, and nothing that has ended returns."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.harness.seeds import seeds

from .model import Call, Change, Model, deleted, incremented, invalidated, stored, touched
from .rounds import Plan, Run

ROOT = [pytest.mark.root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount")]


@pytest.mark.alone  # the promise is about two seconds
@pytest.mark.linux
@pytest.mark.parametrize("seed", seeds(0, 1))
@pytest.mark.parametrize(
    ("site", "end", "rounds"),
    [
        ("node", "kill", 8),
        ("cluster", "kill", 3),
        ("shards", "kill", 3),
        pytest.param("node", "power", 5, marks=ROOT),
        pytest.param("cluster", "power", 3, marks=ROOT),
    ],
)
def test_nothing_is_stale_or_lost(
    site: str, end: str, rounds: int, seed: int, tmp_path: Path
) -> None:
    plan = Plan(site, end, rounds, values=10_000, files_mb=100, seed=seed)
    counts = Run(plan, tmp_path).play()
    assert counts["kept"] > plan.values / 2
    assert counts["ended"] > 0


@pytest.mark.parametrize(
    ("change", "at", "error", "allowed"),
    [
        (stored(2), 7.9, "", {2}),
        (stored(2), 8.1, "", {2, None}),
        (stored(2), 9.9, "no answer", {1, 2, None}),
        (deleted, 9.9, "", {None}),
        (deleted, 9.9, "no answer", {1, None}),
        (touched(0.05), 9.9, "", {None}),
        (touched(100), 9.9, "", {1}),
        (invalidated("its"), 9.9, "", {None}),
        (invalidated("another"), 9.9, "", {1}),
        (incremented(50), 7.9, "", {2}),
    ],
)
def test_the_model_allows_only_what_the_promise_does(
    change: Change, at: float, error: str, allowed: set[int | None]
) -> None:
    for found in (None, 1, 2):
        model = Model(["k"])
        model.apply(["k"], stored(1, tag="its"), Call(0, 0, "set"))
        model.apply(["k"], change, Call(at, at, "change", error))
        model.crash(10, "kill")
        model.observe("k", found, Call(12, 12, "get"))
        assert bool(model.problems) == (found not in allowed)
