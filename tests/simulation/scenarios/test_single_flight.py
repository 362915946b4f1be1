"""With ``lock=True`` a long function runs once: staged in whole clusters.

See docs/design/calls.md#locks.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from itertools import count
from random import Random
from typing import Any

import pytest

from tests.simulation.models.node_model import SimNode
from tests.simulation.models.scripts import Scripts, Traced
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls import (
    cached_calls,
    call_loader,
    result_writer,
    single_flight,
)
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.memoize.calls.single_flight import SINGLE_FLIGHT_LOCK_S, lock_name
from tiercluster.operations.steps import Compute, Pause, Procedure
from tiercluster.procedures import api, circuit_breaker, locks
from tiercluster.procedures.api import Api
from tiercluster.tiermap import Tier

from .staged_absences import operators_of
from .staged_cluster import Cluster, Make

pytestmark = pytest.mark.slow

KEY = "result"
WORKERS = 3
FUNCTION_S = 2.5 * SINGLE_FLIGHT_LOCK_S
TIER_BYTES = 100_000
FLOOD_VALUE_BYTES = 1000
FLOOD_PAUSE_S = 0.01


class Job:
    """Workers that call one cached function, each with a client of its own.

    Attributes:
        runs: The worker of each run of the function, which returns that worker's number.
        results: What each call that has ended has returned.
        dead: The workers that do nothing further.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.operators = operators_of(cluster)
        self.runs: list[int] = []
        self.results: list[int] = []
        self.dead: set[int] = set()
        self._scripts = Scripts(cluster.network)

    @property
    def owner(self) -> SimNode:
        """The node that owns the lock."""
        own = self.cluster.api
        slot = slot_of(lock_name(own, own.space.encode_key(KEY)))
        name = holders(self.cluster.consensus.state.map)[slot][0]
        return next(node for node in self.cluster.nodes if node.name == name)

    def begin(self, function_s: float = FUNCTION_S) -> None:
        """Start the workers, and wait until one computes and the others have seen its lock."""
        for worker in range(WORKERS):
            own = Api(self.cluster.api.options, self.cluster.api.space, Traced(self.cluster.loop))
            self._start(self._call(own, worker, function_s))
            self._start(self._keep(own, worker))
        self.cluster.wait(2.0)
        assert len(self.runs) == 1

    def finish(self) -> None:
        until = self.cluster.loop.now + 10 * FUNCTION_S
        while len(self.results) + len(self.dead) < WORKERS:
            assert self.cluster.loop.now < until, "a worker is still waiting"
            self.cluster.wait(0.5)

    def check_one_run(self) -> None:
        self.finish()
        assert len(self.runs) == 1
        assert self.results == self.runs * WORKERS

    def flood(self) -> None:
        """Keep writing new values to the namespace, and wait until the first has been evicted."""
        self._start(self._write())
        self.cluster.wait(8.0)
        assert self.cluster.call(self.cluster.api.get("flood0", None)) is None

    def _start(self, procedure: Procedure[None]) -> None:
        self._scripts.start(self.cluster.clients[0], procedure)

    def _write(self) -> Procedure[None]:
        random = Random(0)
        for number in count():
            value = random.randbytes(FLOOD_VALUE_BYTES)
            with suppress(TierclusterError):
                yield from self.cluster.api.set(f"flood{number}", value, None)
            yield Pause(FLOOD_PAUSE_S)

    def _keep(self, own: Api, worker: int) -> Procedure[None]:
        while worker not in self.dead:
            yield from own.locks.maintain()
            yield Pause(locks.RENEW_S)

    def _call(self, own: Api, worker: int, function_s: float) -> Procedure[None]:
        """Call the function in a context of its own, as a thread does, and let it take its time."""
        caching = Caching(None, KEY, cache_none=True, unless=None, stale_s=0.0, tags=(), lock=True)
        call = CachedCalls(own, lambda: worker, caching).call((), {})
        context = copy_context()
        answer: Any = None
        while worker not in self.dead:
            resume = call.throw if isinstance(answer, TierclusterError) else call.send
            try:
                step = context.run(resume, answer)
            except StopIteration as stop:
                self.results.append(stop.value)
                return
            if isinstance(step, Compute):
                self.runs.append(worker)
                yield Pause(function_s)
                answer = context.run(step.function)
                continue
            try:
                answer = yield step
            except TierclusterError as error:
                answer = error


MakeJob = Callable[..., Job]


@pytest.fixture
def make_job(make: Make, monkeypatch: pytest.MonkeyPatch) -> MakeJob:
    def make_job(nodes: int, **changes: Any) -> Job:
        sizes = {"memory_bytes": TIER_BYTES, "cold_bytes": TIER_BYTES}
        cluster = make(nodes, **sizes | changes)
        for module in (
            api,
            circuit_breaker,
            result_writer,
            cached_calls,
            call_loader,
            single_flight,
            locks,
        ):
            monkeypatch.setattr(module, "monotonic", lambda: cluster.loop.now)
        return Job(cluster)

    return make_job


FAULTS: dict[str, Callable[[Job], object]] = {
    "crashes": lambda job: job.owner.crash(),
    "freezes": lambda job: job.owner.pause(),
    "stops": lambda job: job.owner.stop(),
    "is drained": lambda job: job.operators.drain(job.owner.name),
    "has hot drained": lambda job: job.operators.drain(job.owner.name, (Tier.HOT,)),
    "has hot fail": lambda job: job.operators.inject(job.owner.name, Tier.HOT, "eio"),
    "has hot corrupt": lambda job: job.operators.inject(job.owner.name, Tier.HOT, "corrupt"),
}


def test_a_function_that_outlasts_its_lock_many_times_runs_once(make_job: MakeJob) -> None:
    job = make_job(1)
    job.begin(12 * SINGLE_FLIGHT_LOCK_S)
    job.check_one_run()


@pytest.mark.parametrize("fault", FAULTS)
def test_it_runs_once_although_the_owner_of_the_lock(make_job: MakeJob, fault: str) -> None:
    job = make_job(3)
    job.begin()
    job.cluster.wait(SINGLE_FLIGHT_LOCK_S)  # the replica has the lock only if it got the renewals
    FAULTS[fault](job)
    job.check_one_run()


def test_it_runs_once_although_the_only_hot_tier_is_drained(make_job: MakeJob) -> None:
    job = make_job(1)
    job.begin()
    FAULTS["has hot drained"](job)
    job.check_one_run()


def test_the_failure_of_the_only_hot_tier_costs_one_more_run(make_job: MakeJob) -> None:
    """The claim is lost with the lock, so the first result could not be stored anyway."""
    job = make_job(1)
    job.begin()
    FAULTS["has hot fail"](job)
    job.finish()
    first, second = job.runs
    assert job.results == [first] + [second] * (WORKERS - 1)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("fault", [None, "has hot drained", "has hot fail"])
def test_it_runs_once_in_a_flooded_cache(make_job: MakeJob, nodes: int, fault: str | None) -> None:
    job = make_job(nodes)
    if fault is not None:
        FAULTS[fault](job)
    job.flood()
    job.begin()
    job.check_one_run()


@pytest.mark.parametrize("nodes", [1, 3])
def test_it_runs_once_in_a_namespace_at_its_quota(make_job: MakeJob, nodes: int) -> None:
    name = b"mine"
    job = make_job(nodes, cold_bytes=100 * TIER_BYTES, limited=(name,))
    job.cluster.checkers.excuses.limited_until = float("inf")
    job.operators.limit(name, TIER_BYTES // 2)
    job.flood()
    job.begin()
    job.check_one_run()


def test_one_worker_takes_over_if_the_holder_dies_with_the_owner(make_job: MakeJob) -> None:
    job = make_job(3)
    job.begin()
    job.dead.update(job.runs)
    job.owner.crash()
    job.cluster.wait(SINGLE_FLIGHT_LOCK_S + 1.0)
    _, second = job.runs
    job.finish()
    assert job.results == [second] * (WORKERS - 1)
