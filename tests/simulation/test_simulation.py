"""Whole clusters under a virtual clock: many seeds, every one checked at every step.

TIERCLUSTER_SEEDS=10000 pytest -m slow tests/simulation      the long run
python -m tests.simulation.run SEED --trace                  one seed, with all that happened
"""

from __future__ import annotations

import os
import subprocess
import sys
import zlib
from functools import cache
from typing import NamedTuple

import pytest

from .plan import (
    clocks_plan,
    directories_plan,
    domains_plan,
    etcd_plan,
    full_plan,
    idle_plan,
    large_plan,
    locks_plan,
    many_plan,
    plan_of,
    returns_plan,
    transactions_plan,
    voters_plan,
)
from .world import World

QUICK = (0, 1, 2, 3, 4, 5, 6, 7, 8, 11, 12, 14)  # each kind of world that `plan.py` makes
MAX_WORLDS = int(os.environ.get("TIERCLUSTER_SEEDS", "2000"))
BATCH = 10
KINDS = {
    "etcd": etcd_plan,
    "voters": voters_plan,
    "many": many_plan,
    "full": full_plan,
    "idle": idle_plan,
    "locks": locks_plan,
    "large": large_plan,
    "returns": returns_plan,
    "clocks": clocks_plan,
    "domains": domains_plan,
    "directories": directories_plan,
    "transactions": transactions_plan,
}


class History(NamedTuple):
    """``judged``: the number of calls, by verb."""

    digest: int
    judged: dict[str, int]


@cache
def run(seed: int) -> History:
    world = World(seed)
    try:
        world.run()
    except Exception as found:
        again = f"python -m tests.simulation.run {seed} --trace"
        raise AssertionError(f"seed {seed}: {found}\n{again}") from found
    return History(world.loop.trace.digest, world.checkers.promises.judged)


@pytest.mark.parametrize("seed", QUICK)
def test_a_cluster_keeps_its_promises_in_each_kind_of_world(seed: int) -> None:
    run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, MAX_WORLDS, BATCH))
def test_a_cluster_keeps_its_promises_in_many_worlds(first: int) -> None:
    for seed in range(first, first + BATCH):
        run(seed)


def run_kind(kind: str, seed: int) -> None:
    try:
        World(seed, plan=KINDS[kind](plan_of(seed))).run()
    except Exception as found:
        again = f"python -m tests.simulation.run {seed} --{kind} --trace"
        raise AssertionError(f"seed {seed}: {found}\n{again}") from found


@pytest.mark.parametrize("kind", KINDS)
def test_a_cluster_keeps_its_promises_in_each_special_kind_of_world(kind: str) -> None:
    run_kind(kind, 0)


@pytest.mark.parametrize("seed", [8, 19, 45, 87])  # each fails with a bug of the clocks
def test_a_cluster_keeps_its_promises_while_wall_clocks_jump(seed: int) -> None:
    run_kind("clocks", seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, MAX_WORLDS // 4, BATCH))
@pytest.mark.parametrize("kind", KINDS)
def test_a_cluster_keeps_its_promises_in_many_special_worlds(kind: str, first: int) -> None:
    for seed in range(first, first + BATCH):
        run_kind(kind, seed)


def digest(seed: int, hash_seed: str) -> int:
    """The digest of its history, computed in a separate process."""
    code = (
        f"from tests.simulation.world import World; w = World({seed}); w.run(); "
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


def test_one_seed_is_one_history_whatever_the_order_of_sets() -> None:
    assert digest(2, "0") == digest(2, "4711")
    assert run(2).digest != run(3).digest


def test_worlds_judge_many_calls_and_differ_from_each_other() -> None:
    judged = {seed: run(seed).judged for seed in QUICK[:4]}
    assert all(counts["get"] > 20 and counts["set"] > 10 for counts in judged.values())
    assert len({zlib.crc32(repr(counts).encode()) for counts in judged.values()}) == len(judged)
