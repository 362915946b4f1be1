"""A rolling restart under load, beside busy programs: no call fails, and no value is lost.

TIERCLUSTER_ROLLING_ROUNDS=3 pytest -m slow -s tests/chaos/test_rolling_restart.py     a longer run
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.crew import Crew
from tests.harness.figures import report
from tests.harness.machines import Machines
from tests.harness.promise import Oracle
from tests.harness.traffic import Plan, Traffic, read_all, write
from tiercluster import Client
from tiercluster.errors import TierclusterError

pytestmark = pytest.mark.alone

BUSY = int(os.environ.get("TIERCLUSTER_ROLLING_BUSY", "4"))  # programs
ROUNDS = int(os.environ.get("TIERCLUSTER_ROLLING_ROUNDS", "1"))
SHARDS = int(os.environ.get("TIERCLUSTER_ROLLING_SHARDS", "2"))  # three need more than two cores
KEYS = [f"k{number}" for number in range(1000)]
COUNTERS, PAUSE_S = 30, 0.01
# It ends with the test's process, however that ends.
HOG = "import os; parent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"


@contextmanager
def busy_programs() -> Iterator[None]:
    hogs = [subprocess.Popen([sys.executable, "-c", HOG]) for _ in range(BUSY)]
    try:
        yield
    finally:
        for hog in hogs:
            hog.kill()
            hog.wait()


class Counting(Crew):
    """Calls that must not be applied twice. ``counts``: of those that were answered."""

    def __init__(self, client: Client) -> None:
        self.counts: Counter[str] = Counter()
        self.errors: list[Exception] = []
        super().__init__(lambda: self._run(client))

    def _run(self, client: Client) -> None:
        while not self.over.wait(PAUSE_S):
            key = f"counter{self.counts.total() % COUNTERS}"
            try:
                client.incr(key, initial=0)
                self.counts[key] += 1
            except TierclusterError as error:
                self.errors.append(error)


def restart(cluster: Machines, node: str) -> None:
    assert cluster.stop(node) == 0
    cluster.restart(node)


def drain(cluster: Machines, node: str) -> None:
    for verb in ("drain", "restore"):
        done = cluster.order("node", verb, node, "--wait", "--timeout=120")
        assert done.code == 0, done.err


@pytest.mark.parametrize(
    ("shards", "work"),
    [(0, restart), (SHARDS, restart), (SHARDS, drain)],
    ids=["nodes", "machines", "drained_machines"],
)
def test_one_after_the_other_goes_and_returns_and_no_call_fails(
    tmp_path: Path, shards: int, work: Callable[[Machines, str], None]
) -> None:
    oracle = Oracle()
    with Machines(tmp_path, nodes=3, shards=shards) as cluster, cluster.client() as client:
        cluster.wait_complete()
        assert all(write(client, oracle, key) for key in KEYS)
        # Half of the keys are not written again, so a value that is lost stays lost.
        load = Traffic(cluster.addresses, KEYS[::2], Plan(pause_s=PAUSE_S, client={}), oracle)
        with (
            busy_programs(),
            Client(cluster.addresses) as hasty,
            load,
            Counting(hasty) as counting,
        ):
            for node in cluster.ids * ROUNDS:
                work(cluster, node)
                cluster.wait_complete()
        errors = [*load.errors, *counting.errors]
        report(
            f"rolling_{work.__name__}_{shards}",
            calls=len(load.samples) + counting.counts.total(),
            failed_calls=len(errors),
            longest_s=max(sample.seconds for sample in load.samples),
        )
        assert errors == []
        read_all(client, oracle, KEYS)
        assert oracle.is_kept, oracle.breaches
        assert client.get_many(counting.counts) == counting.counts
