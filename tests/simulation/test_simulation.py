"""Whole clusters under a virtual clock: many seeds, every one checked at every step.

./dev soak 60 tests/simulation                               an hour of fresh seeds
python -m tests.simulation.run SEED --trace                  one seed, with all that happened
"""

from __future__ import annotations

import os
import subprocess
import sys
import zlib
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import pytest

from tests.harness.seeds import seeds
from tests.simulation.worlds.plan import ORDEALS, crashes_plan, plan_of
from tests.simulation.worlds.world import ClusterWorld

from .run import KINDS

ONCE_FAILED = [  # kinds and seeds
    ("large", 85000669),
    ("large", 92001812),
    ("many", 91001870),
    ("users", 91002366),
    ("directories", 91005131),
    ("absences", 89),
    ("single", 21),
    ("single", 73),
    ("single", 226),
    *[("crashes", seed) for seed in (1276, 1574, 1628, 1812, 2277, 2493, 2687, 2757, 2836, 2946)],
]


class History(NamedTuple):
    """The digest of a world's trace, and the number of checked calls by verb."""

    digest: int
    judged: dict[str, int]


@cache
def run(seed: int) -> History:
    world = ClusterWorld(seed)
    try:
        world.run()
    except Exception as found:
        again = f"python -m tests.simulation.run {seed} --trace"
        raise AssertionError(f"seed {seed}: {found}\n{again}") from found
    return History(world.loop.trace.digest, world.checkers.promises.judged)


@pytest.mark.parametrize("seed", seeds(2, 64))  # `usual_plan` has each kind by then
def test_a_cluster_keeps_its_promises(seed: int) -> None:
    run(seed)


@pytest.mark.slow
def test_simultaneous_calls_do_not_inherit_from_each_other() -> None:
    run(7075)  # One function is cleared, whose call has overlapped another's.


@pytest.mark.slow
def test_a_value_that_arrives_before_the_ledger_has_loaded_survives_a_full_log() -> None:
    run(840045)


@pytest.mark.slow
def test_a_node_that_skips_a_map_while_it_returns_keeps_its_last_copies() -> None:
    run(950273)


def run_kind(kind: str, seed: int) -> None:
    try:
        ClusterWorld(seed, plan=KINDS[kind][0](plan_of(seed))).run()
    except Exception as found:
        again = f"python -m tests.simulation.run {seed} --{kind} --trace"
        raise AssertionError(f"seed {seed}: {found}\n{again}") from found


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(0, 6))
@pytest.mark.parametrize("kind", KINDS)
def test_a_cluster_keeps_its_promises_in_each_special_kind_of_world(kind: str, seed: int) -> None:
    run_kind(kind, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(0, 4 * len(ORDEALS), first=6))
def test_a_full_cluster_keeps_its_values_of_high_rank(seed: int) -> None:
    run_kind("precious", seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [8, 19, 45, 87])  # each once found a bug of the clocks
def test_a_cluster_keeps_its_promises_while_wall_clocks_jump(seed: int) -> None:
    run_kind("clocks", seed)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), ONCE_FAILED)
def test_a_world_with_crashes_that_once_failed_passes(kind: str, seed: int) -> None:
    run_kind(kind, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [910185, 910462, 910481, 94000535, 94000671])
def test_a_world_that_once_failed_passes(seed: int) -> None:
    run(seed)


def digest(seed: int, hash_seed: str) -> int:
    """The digest of its history, computed in a separate process."""
    code = (
        "from tests.simulation.worlds.world import ClusterWorld; "
        f"w = ClusterWorld({seed}); w.run(); "
        "print(w.loop.trace.digest)"
    )
    ran = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return int(ran.stdout)


@pytest.mark.slow
def test_one_seed_is_one_history_whatever_the_order_of_sets() -> None:
    assert digest(2, "0") == digest(2, "4711")
    assert run(2).digest != run(3).digest


@pytest.mark.slow
def test_worlds_judge_many_calls_and_differ_from_each_other() -> None:
    judged = {seed: run(seed).judged for seed in range(4)}
    assert all(counts["get"] > 20 and counts["set"] > 10 for counts in judged.values())
    assert len({zlib.crc32(repr(counts).encode()) for counts in judged.values()}) == len(judged)


@pytest.mark.slow
def test_an_idle_disk_gets_its_copies_back_once_its_file_system_has_room() -> None:
    ClusterWorld(222, plan=replace(crashes_plan(plan_of(222)), crashes=("full_disk",))).run()
