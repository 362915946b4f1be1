"""At most one loader of a key, while the owner of its lock is killed."""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.crew import Crew
from tests.harness.figures import report
from tests.harness.locks import take_lock
from tests.harness.traffic import owned_by
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster.session.operations import fetch_map
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls.single_flight import RENEWED_LOCK, lock_name

LOCK_S = 3.0
LOAD_S = 0.7


@dataclass(frozen=True, slots=True)
class Span:
    """A period in which a client made a value, in monotonic seconds."""

    name: str
    began: float
    ended: float


class Contenders(Crew):
    """Threads that all want the same few keys, each with a client of its own."""

    def __init__(self, addresses: str, names: list[str]) -> None:
        self.spans: list[Span] = []
        self.errors = 0
        self._addresses, self._names = addresses, names
        super().__init__(*[self._run] * 6)

    def _run(self) -> None:
        with Client(self._addresses, timeout=5.0) as client:
            number = 0
            while not self.over.is_set():
                number += 1
                try:
                    self._make(client, self._names[number % len(self._names)])
                except TierclusterError:  # from an owner that died: the outcome is unknown
                    self.errors += 1

    def go_on(self) -> float:
        """Wait until a new value has been made; return when the first began."""
        now = time.monotonic()

        def spans() -> list[Span]:
            return [span for span in list(self.spans) if span.began > now]

        wait_until(lambda: bool(spans()), "a value is made")
        return min(span.began for span in spans())

    def _make(self, client: Client, name: str) -> None:
        def make() -> float:
            began = time.monotonic()
            time.sleep(LOAD_S)
            self.spans.append(Span(name, began, time.monotonic()))
            return began

        client.get_or_set(name, make, 0.4, lock=LOCK_S)  # gone again soon


def overlaps(spans: list[Span]) -> list[tuple[Span, Span]]:
    """Periods of the same name that overlap."""
    found = []
    for name in {span.name for span in spans}:
        mine = sorted((s for s in spans if s.name == name), key=lambda s: s.began)
        found += [(a, b) for a, b in itertools.pairwise(mine) if b.began < a.ended]
    return found


def lock_keys(client: Client, node: str, count: int) -> list[str]:
    """Names whose locks this node owns."""
    names, number = list[str](), 0
    while len(names) < count:
        api = api_of(client)
        router = runner_of(client)(fetch_map())
        if router.owner_of(lock_name(api, api.space.encode_key(f"l{number}"))) == node:
            names.append(f"l{number}")
        number += 1
    return names


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_there_is_one_loader_while_owners_are_killed(tmp_path: Path, kills: int) -> None:
    waits = list[float]()
    with (
        ClusterUnderTest(tmp_path) as cluster,
        cluster.client() as client,
    ):
        names = lock_keys(client, "n2", 2) + owned_by(client, "n2", 1, prefix="m")
        with Contenders(cluster.addresses, names) as contenders:
            contenders.go_on()
            for _ in range(kills):
                killed = time.monotonic()
                cluster.kill("n2")
                waits.append(contenders.go_on() - killed)
                cluster.restart("n2")
                cluster.wait_state("n2", "UP")
                contenders.go_on()
            assert cluster.order("tier", "drain", "n1/*", "--wait").code == 0
            contenders.go_on()
            assert cluster.order("tier", "restore", "n1/*", "--wait").code == 0
    report(
        "one_loader",
        kills=kills,
        lock_s=LOCK_S,
        spans=len(contenders.spans),
        overlaps=len(overlaps(contenders.spans)),
        raised=contenders.errors,
        first_after_kill_s=waits,
    )
    assert not overlaps(contenders.spans)


@pytest.mark.slow
def test_a_clean_restart_keeps_the_locks_and_makes_nobody_wait(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        with cluster.client() as client:
            assert take_lock(client, "held")
        cluster.stop("n1")
        cluster.restart("n1")
        with cluster.client() as client:
            assert not take_lock(client, "held")
            assert take_lock(client, "free")


@pytest.mark.slow
def test_a_holder_keeps_its_locks_through_the_crash_of_its_only_seed(tmp_path: Path) -> None:
    names = [f"held{number}" for number in range(20)]
    with (
        ClusterUnderTest(tmp_path) as cluster,
        cluster.client("n1") as first,
        cluster.client() as second,
    ):
        cluster.wait_until_stable()
        assert all(take_lock(first, name, RENEWED_LOCK) for name in names)
        cluster.kill("n1")
        time.sleep(1.5 * RENEWED_LOCK.ttl_s)
        assert not any(take_lock(second, name) for name in names)
