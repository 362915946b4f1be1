"""Clients through a death, a drain and a restart: the promise, and every increment."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.crew import Crew
from tests.harness.promise import Oracle, number_in, value_of
from tiercluster import Client
from tiercluster.errors import TierclusterError

KEYS = 30
PAUSE_S = 0.002
CALM_S = 1.5  # before and after each fault


class Counting(Crew):
    """Each client writes its own keys and counter, and reads everybody's."""

    def __init__(self, clients: list[Client]) -> None:
        self.oracle = Oracle()
        self.errors: list[str] = []
        self.added = [0] * len(clients)
        self.unknown = [0] * len(clients)
        super().__init__(*[partial(self._run, i, client) for i, client in enumerate(clients)])

    def _run(self, number: int, client: Client) -> None:
        rng = random.Random(number)
        while not self.over.is_set():
            try:
                self._step(number, client, rng)
            except TierclusterError as error:
                self.errors.append(f"{type(error).__name__}: {error}")
            time.sleep(PAUSE_S)

    def _step(self, number: int, client: Client, rng: random.Random) -> None:
        own = f"{number}/{rng.randrange(KEYS)}"
        written = self.oracle.begin(own)
        if client.set(own, value_of(own, written)):
            self.oracle.acknowledge(own, written)
        other = f"{rng.randrange(len(self.added))}/{rng.randrange(KEYS)}"
        floor = self.oracle.floor(other)
        found = client.get(other)
        self.oracle.judge(other, floor, number_in(other, found))
        self.unknown[number] += 1
        client.incr(f"count{number}", initial=0)
        self.unknown[number] -= 1
        self.added[number] += 1


@pytest.mark.slow
def test_no_read_is_stale_and_no_increment_is_lost_or_counted_twice(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(Client(cluster.addresses, timeout=20)) for _ in range(3)]
        traffic = Counting(clients)
        with traffic:
            time.sleep(CALM_S)
            cluster.kill("n3")
            time.sleep(CALM_S)
            cluster.restart("n3")
            cluster.wait_state("n3", "UP")
            assert cluster.cli("node", "drain", "n3").code == 0
            time.sleep(CALM_S)
            assert cluster.cli("node", "restore", "n3").code == 0
            time.sleep(CALM_S)
            assert cluster.stop("n3") == 0
            time.sleep(CALM_S)
        assert traffic.oracle.is_kept, traffic.oracle.breaches
        assert min(traffic.added) > 100
        for number, added in enumerate(traffic.added):
            counted = clients[0].get(f"count{number}")
            assert added <= counted <= added + traffic.unknown[number]
        # Clients notice nothing, except that an increment in flight to the dead node may have an
        # unknown outcome.
        assert [error for error in traffic.errors if "not known" not in error] == []
        assert len(traffic.errors) <= len(traffic.added)
