"""At most one loader of a key and one holder of a lock, while the owner of its lease is killed."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.crew import Crew
from tests.harness.figures import report
from tests.harness.traffic import owned_by
from tiercluster import Client
from tiercluster.calls.locks import LockState
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster.session.operations import fetch_map
from tiercluster.errors import TierclusterError

LEASE_S = 3.0  # of loaders and locks here
LOAD_S = 0.7


@dataclass(frozen=True, slots=True)
class Span:
    """A period in which a client made a value or held a lock, in monotonic seconds."""

    name: str
    began: float
    ended: float
    fence: int = 0


class Contenders(Crew):
    """Threads that all want the same few keys and locks, each with a client of its own."""

    def __init__(self, addresses: str, names: list[str]) -> None:
        self.spans: list[Span] = []
        self.errors = 0
        self._addresses, self._names = addresses, names
        works = [self._make, self._make, self._make, self._lock, self._lock, self._lock]
        super().__init__(*[partial(self._run, work) for work in works])

    def _run(self, work: Callable[[Client, str], object]) -> None:
        with Client(self._addresses, timeout=5.0) as client:
            number = 0
            while not self.over.is_set():
                number += 1
                try:
                    work(client, self._names[number % len(self._names)])
                except TierclusterError:  # from an owner that died: the outcome is unknown
                    self.errors += 1

    def go_on(self) -> float:
        """Wait until a new value has been made and a new lock held; return when the first began."""
        now = time.monotonic()

        def spans() -> list[Span]:
            return [span for span in list(self.spans) if span.began > now]

        both = {"make", "lock"}
        wait_until(lambda: {s.name.split()[0] for s in spans()} == both, "made and locked")
        return min(span.began for span in spans())

    def _make(self, client: Client, name: str) -> None:
        def make() -> float:
            began = time.monotonic()
            time.sleep(LOAD_S)
            self.spans.append(Span(f"make {name}", began, time.monotonic()))
            return began

        client.get_or_set(name, make, 0.4, lock=LEASE_S)  # gone again soon

    def _lock(self, client: Client, name: str) -> None:
        lock = client.lock(name, ttl=LEASE_S, wait=0.5)
        if not lock.acquire():
            return
        began, fence = time.monotonic(), lock.fence
        time.sleep(LOAD_S / 2)
        ended = time.monotonic()
        self.spans.append(Span(f"lock {name}", began, ended, fence))
        lock.release()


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
        lease = LockState(api_of(client), f"l{number}", 1.0)
        router = runner_of(client)(fetch_map())
        if router.owner_of(lease.encoded_key) == node:
            names.append(f"l{number}")
        number += 1
    return names


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_there_is_one_loader_and_one_holder_while_owners_are_killed(
    tmp_path: Path, kills: int
) -> None:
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
    fences = [s for s in contenders.spans if s.fence]
    report(
        "one_loader",
        kills=kills,
        lease_s=LEASE_S,
        spans=len(contenders.spans),
        made=sum(s.name.startswith("make") for s in contenders.spans),
        locked=len(fences),
        overlaps=len(overlaps(contenders.spans)),
        raised=contenders.errors,
        first_after_kill_s=waits,
    )
    assert not overlaps(contenders.spans)
    for name in {s.name for s in fences}:
        mine = [s.fence for s in sorted(fences, key=lambda s: s.began) if s.name == name]
        assert mine == sorted(set(mine)), f"the fences of {name} do not grow"


@pytest.mark.slow
def test_a_clean_restart_keeps_the_locks_and_makes_nobody_wait(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        with cluster.client() as client:
            assert client.lock("held", ttl=600).acquire(blocking=False)
        cluster.stop("n1")
        cluster.restart("n1")
        with cluster.client() as client:
            assert not client.lock("held", ttl=1).acquire(blocking=False)
            assert client.lock("free", ttl=600).acquire(blocking=False)


@pytest.mark.slow
def test_a_holder_keeps_its_lock_through_the_crash_of_the_only_node(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path, nodes=1) as cluster,
        cluster.client() as first,
        cluster.client() as second,
    ):
        lock = first.lock("held", ttl=2)
        assert lock.acquire()
        assert lock.extend(600)
        cluster.kill("n1")
        cluster.restart("n1")
        wait_until(lambda: not second.lock("free").locked(), "the node grants locks again")
        assert not second.lock("held", ttl=2).acquire(blocking=False)
        lock.release()
        assert second.lock("held", ttl=2).acquire(blocking=False)


@pytest.mark.slow
def test_a_holder_keeps_its_locks_through_the_crash_of_its_only_seed(tmp_path: Path) -> None:
    names = [f"held{number}" for number in range(20)]
    with (
        ClusterUnderTest(tmp_path) as cluster,
        cluster.client("n1") as first,
        cluster.client() as second,
    ):
        cluster.wait_until_stable()
        locks = [first.lock(name, ttl=600) for name in names]
        assert all(lock.acquire() for lock in locks)
        cluster.kill("n1")
        free = [second.lock(f"free{name}") for name in names]
        wait_until(lambda: not any(lock.locked() for lock in free), "locks are granted again")
        assert all(second.lock(name).locked() for name in names)
