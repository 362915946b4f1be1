"""The age of near-cache hits while nodes are killed, frozen, cut off and drained.

Whatever happens, no copy may be served longer than a lease after its key was overwritten, and after
a failover not even that: a copy ends with the lease of the node that it was read from.
"""

from __future__ import annotations

import json
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.ages import Ages
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.crew import Crew
from tests.harness.figures import percentile, report
from tests.harness.process import NodeProcess, environment
from tests.harness.promise import FOREIGN, number_in, value_of
from tiercluster import Client
from tiercluster.calls.results import Stats
from tiercluster.node.shard.near_cache import NEAR_LEASE_S

KEYS = [f"near{i}" for i in range(30)]
PAUSE_S = 0.002
HITS = 300  # of copies, before and after each fault


class NearTraffic(Crew):
    """One thread writes all keys in turn, two read them through a near cache each."""

    def __init__(self, addresses: str) -> None:
        self.ages = Ages()
        self.read: list[tuple[str, float, int]] = []
        self.stats: list[Stats] = []
        self._hits: dict[int, int] = {}  # by thread
        self._addresses = addresses
        super().__init__(self._write, self._read, self._read)

    def _write(self) -> None:
        with Client(self._addresses, on_error="miss") as client:
            number = 0
            while not self.over.is_set():
                for key in KEYS:
                    number += 1
                    if client.set(key, value_of(key, number)):
                        self.ages.acknowledge(key, number, time.monotonic())
                    time.sleep(PAUSE_S)

    def _read(self) -> None:
        thread = threading.get_ident()
        rng = random.Random(thread)
        with Client(self._addresses, on_error="miss", near_cache=100) as client:
            while not self.over.is_set():
                for key in rng.choices(KEYS, k=20):
                    started = time.monotonic()
                    number = number_in(key, client.get(key))
                    assert number != FOREIGN, key
                    if number is not None:
                        self.read.append((key, started, number))
                self._hits[thread] = client.stats().near_hits
                time.sleep(PAUSE_S)
            self.stats.append(client.stats())

    @property
    def near_hits(self) -> int:
        return sum(self._hits.values())

    def go_on(self) -> None:
        """Until copies have been read again."""
        enough = self.near_hits + HITS
        wait_until(lambda: self.near_hits > enough, "copies are read")

    def judged(self) -> list[float]:
        """The age of each value that was read."""
        return [self.ages.age(*one) for one in self.read]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("near")) as cluster:
        yield cluster


@contextmanager
def judged(cluster: ClusterUnderTest, scenario: str) -> Iterator[NearTraffic]:
    with NearTraffic(cluster.addresses) as traffic:
        yield traffic
        traffic.go_on()
    ages = traffic.judged()
    report(
        scenario,
        reads=len(ages),
        near_hits=traffic.near_hits,
        invalidations=sum(stats.near_invalidations for stats in traffic.stats),
        resets=sum(stats.near_resets for stats in traffic.stats),
        audited=sum(stats.near_audited for stats in traffic.stats),
        behind=sum(age > 0 for age in ages),
        oldest_s=max(ages),
        p999_s=percentile(ages, 0.999),
    )
    assert len(traffic.stats) == 2
    assert max(ages) <= NEAR_LEASE_S
    assert [stats.near_stale for stats in traffic.stats] == [0, 0]


def quiet(cluster: ClusterUnderTest) -> None:
    """Nothing fails."""
    time.sleep(2.0)


def killed(cluster: ClusterUnderTest) -> None:
    cluster.kill("n2")
    cluster.wait_state("n2", "DOWN")
    cluster.restart("n2")


def frozen(cluster: ClusterUnderTest) -> None:
    """Longer than any lease."""
    cluster.freeze("n2")
    time.sleep(1.5)
    cluster.thaw("n2")


def moved(cluster: ClusterUnderTest) -> None:
    """Its keys go to the others, and come back."""
    assert cluster.order("node", "drain", "n2", "--wait").code == 0
    assert cluster.order("node", "restore", "n2", "--wait").code == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param((killed, frozen, moved), id="all"),
        *(
            pytest.param((fault, fault), id=fault.__name__, marks=pytest.mark.slow)
            for fault in (quiet, killed, frozen, moved)
        ),
    ],
)
def test_near_copies_end_with_their_node_or_its_lease_or_when_keys_move(
    cluster: ClusterUnderTest, faults: tuple[Callable[[ClusterUnderTest], None], ...]
) -> None:
    with judged(cluster, f"near_{'_'.join(fault.__name__ for fault in faults)}") as traffic:
        for fault in faults:
            traffic.go_on()
            fault(cluster)
            cluster.wait_state("n2", "UP")


@pytest.mark.slow
def test_a_client_that_was_frozen_serves_no_old_near_copy(
    cluster: ClusterUnderTest, tmp_path: Path
) -> None:
    with cluster.client() as writer:
        for key in KEYS:
            writer.set(key, value_of(key, 1))
        command = [sys.executable, "-m", "tests.harness.reader_process", cluster.addresses, *KEYS]
        env = environment(TIERCLUSTER_NEAR_CACHE="100")
        reader = NodeProcess(command, tmp_path / "reader", env)
        reader.wait_ready()
        wait_until(lambda: len(reader.said().splitlines()) > 1000, "it reads what it keeps")
        reader.send(signal.SIGSTOP)
        for key in KEYS:
            writer.set(key, value_of(key, 2))
        fresh_since = time.monotonic()
        time.sleep(NEAR_LEASE_S)  # the stopped process's view must be out of date
        reader.send(signal.SIGCONT)
        thawed = time.monotonic()
        wait_until(lambda: _last(reader)[0] > thawed + 1.0, "it reads again")
        reader.kill()
        lines = [json.loads(line) for line in reader.said().splitlines()[1:-1]]
    # A read may have been in flight when the process stopped.
    after = [line for line in lines if line[0] > fresh_since]
    assert after
    assert [line for line in after if line[2] != 2] == []


def _last(reader: NodeProcess) -> list[float]:
    lines = reader.said().splitlines()[1:-1]
    return json.loads(lines[-1]) if lines else [0.0]


@pytest.mark.slow
def test_near_copies_stay_fresh_through_a_minute_of_kills_and_stops(
    cluster: ClusterUnderTest,
) -> None:
    rng = random.Random(1)
    with judged(cluster, "near_minute"):
        until = time.monotonic() + 60
        while time.monotonic() < until:
            node = rng.choice(cluster.ids)
            if rng.random() < 0.5:
                cluster.kill(node)
                time.sleep(rng.uniform(0.1, 2.0))
                cluster.restart(node)
            else:
                cluster.freeze(node)
                time.sleep(rng.uniform(0.1, 2.0))
                cluster.thaw(node)
            time.sleep(rng.uniform(0.5, 2.0))
