"""Clients set, get, compare-and-set, delete and increment a few keys while nodes are killed, frozen
and drained. One order of all calls must explain their results; the cache may forget."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from tests.harness.callers import Caller, Callers
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.figures import report
from tests.harness.history import History
from tests.harness.seeds import seeds

CALLERS = 8
HITS = 200
SWAPS = 50


def callers(cluster: ClusterUnderTest, history: History, seed: int) -> Callers:
    return Callers(*[Caller(cluster.addresses, history.recorder(), seed) for _ in range(CALLERS)])


def kill(cluster: ClusterUnderTest, victim: str, rng: random.Random) -> None:
    cluster.kill(victim)
    time.sleep(rng.uniform(0.5, 2.0))
    cluster.restart(victim)


def freeze(cluster: ClusterUnderTest, victim: str, rng: random.Random) -> None:
    cluster.freeze(victim)
    time.sleep(rng.uniform(0.2, 2.5))
    cluster.thaw(victim)
    time.sleep(0.5)


def drain(cluster: ClusterUnderTest, victim: str, rng: random.Random) -> None:
    """One tier, or the whole node."""
    for node in cluster.ids:
        cluster.wait_state(node, "UP")
    kind, ref = rng.choice([("node", victim), ("tier", f"{victim}/{rng.choice(TIERS)}")])
    for order in ("drain", "restore"):
        done = cluster.order(kind, order, ref, "--wait")
        assert done.code == 0, done.err


FAULTS = (kill, freeze, drain)
TIERS = ("hot", "warm", "cold")


def hits(history: History) -> int:
    return sum(op.f == "r" and op.out is not None for op in history.ops())


def swaps(history: History) -> int:
    """Count the compare-and-sets that have succeeded."""
    return sum(op.f == "c" and op.out is True for op in history.ops())


def run(tmp_path: Path, seed: int, seconds: float, scenario: str) -> None:
    """Inject the faults in turn for this long, each at least once."""
    history, rng = History(), random.Random(seed)
    with ClusterUnderTest(tmp_path) as cluster, callers(cluster, history, seed):
        until, faults = time.monotonic() + seconds, 0
        time.sleep(1.0)
        while time.monotonic() < until or faults < len(FAULTS):
            FAULTS[faults % len(FAULTS)](cluster, rng.choice(cluster.ids), rng)
            cluster.wait_state(rng.choice(cluster.ids), "UP")
            faults += 1
        wait_until(lambda: hits(history) > HITS, "values are read")
        wait_until(lambda: swaps(history) > SWAPS, "values are swapped")
    ops = history.ops()
    clash = history.clash()
    report(
        scenario,
        seed=seed,
        operations=len(ops),
        faults=faults,
        swaps=swaps(history),
        unknown=sum(o.ret == float("inf") for o in ops),
        linearizable=clash is None,
    )
    assert clash is None, f"{clash}\n{history.before(clash)}"


@pytest.mark.slow
def test_the_history_is_linearizable_with_one_fault_at_a_time(tmp_path: Path) -> None:
    run(tmp_path, 1, 0.0, "linearizable_fast")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(0, 1, first=2))
def test_the_history_of_a_minute_of_faults_is_linearizable(tmp_path: Path, seed: int) -> None:
    run(tmp_path, seed, 60.0, "linearizable")
