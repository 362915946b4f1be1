"""Cached functions in an outage: what it costs them, and which results are stored after it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.harness.memory_node import Going, Memory, Takes, calls
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.memoize.catalog.entries import ShortGetOp
from tiercluster.operations.interface import NotKept
from tiercluster.operations.operations import (
    DeleteOp,
    FillOp,
    GetOp,
    OnceStoreOp,
    Operation,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Compute, Pause, Procedure
from tiercluster.procedures import circuit_breaker
from tiercluster.procedures.api import Api
from tiercluster.procedures.circuit_breaker import MAX_CATCH_UP_S, STORE_TRIES, CircuitBreaker
from tiercluster.procedures.failures import Swallowed, no_room_error
from tiercluster.procedures.unconfirmed import Unconfirmed
from tiercluster.values.encodings import COSTLY_S

KINDS = (GetOp, ShortGetOp, PeekOp, StoreOp, OnceStoreOp, FillOp, DeleteOp, TouchOp)
TTL_S = 60.0


class Job:
    """A client with a circuit breaker, and its function of ``n``, whose key is ``r:n``."""

    def __init__(self, memory: Memory, on_error: str = "compute", **options: Any) -> None:
        plain = calls(on_error)
        unconfirmed = Unconfirmed(remembers=plain.options.misses_on_error)
        self.api = Api(plain.options, plain.space, Swallowed(unconfirmed, CircuitBreaker(1.0)))
        self.memory = memory
        self.cost_s = 1.0
        self.runs = 0
        caching = Caching(TTL_S, "r:{n}", True, None, 0.0, (), None)
        self.calls = CachedCalls(self.api, self.work, replace(caching, **options))

    def work(self, n: int) -> list[int]:
        self.memory.now += self.cost_s
        self.runs += 1
        return [n]

    def __call__(self, n: int = 0) -> Any:
        return self.memory.run(self.calls.call((n,), {}))

    def into_an_outage(self, count: int = 1) -> list[Any]:
        """The results of calls whose functions are running when the cluster fails."""
        goings = [Going(self.memory, self.calls.call((n,), {})) for n in range(count)]
        for going in goings:
            going.step()
            while not isinstance(self.memory.steps[-1], Compute):
                going.step()
        fail(self.memory)
        for going in goings:
            while not going.is_done:
                going.step()
        self.memory.fails.clear()
        return [going.result for going in goings]

    def probe(self) -> None:
        self.memory.run(self.api.circuit_breaker.recover(self.api.store.probe(self.api.space)))

    def stored(self, n: int = 0) -> Any:
        return self.memory.run(self.memory.api.get(f"r:{n}", None))


def losses(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "returned but not cached" in message]


def fail(memory: Memory) -> None:
    memory.fails = dict.fromkeys(KINDS, DeadlineExceeded("silent"))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("step", range(12))
@pytest.mark.parametrize("lock", [None, True])
def test_one_request_fails_in_all_wherever_the_outage_begins(
    memory: Memory, caplog: pytest.LogCaptureFixture, step: int, lock: Any
) -> None:
    job = Job(memory, lock=lock, tags=["t"])
    going = Going(memory, job.calls.call((0,), {}))
    while len(memory.steps) < step and not going.is_done:
        going.step()
    memory.steps.clear()
    fail(memory)
    while not going.is_done:
        going.step()
    assert [going.result, job(1), job(2)] == [[0], [1], [2]]
    assert memory.run(get_or_set(job.api, "k", lambda: 3, None, lock, ["t"])) == 3
    assert [isinstance(step, Operation | Pause) for step in memory.steps].count(True) == 1
    job.probe()
    assert job.api.circuit_breaker.is_open
    memory.fails.clear()
    job.probe()
    assert [job(4), job(4), job.runs] == [[4], [4], 4]
    wrong, over = [message for message in caplog.messages if "Job.work" not in message]
    assert len(losses(caplog)) == [job.stored(n) for n in range(3)].count(None)
    assert "DeadlineExceeded: silent" in wrong
    assert "is back" in over


def test_invalidations_raise_and_reach_the_cluster_while_the_breaker_is_open(
    memory: Memory,
) -> None:
    job = Job(memory)
    job()
    fail(memory)
    job()
    for verb in (job.calls.invalidate, job.calls.refresh):
        with pytest.raises(DeadlineExceeded):
            memory.run(verb((0,), {}))
    memory.fails.clear()
    assert memory.run(job.calls.invalidate((0,), {}))


def test_the_end_of_a_wait_for_a_fixed_lock_is_no_outage(memory: Memory) -> None:
    job = Job(memory, "miss")

    def with_deadlines(procedure: Procedure[Any]) -> Procedure[Any]:
        answer = None
        try:
            while True:
                step = procedure.send(answer)
                while isinstance(step, Operation) and step.until <= memory.now:
                    step = procedure.throw(DeadlineExceeded("no time was left"))
                answer = yield step
        except StopIteration as stop:
            return stop.value

    callers = [get_or_set(job.api, "k", lambda: Takes(30.0, 1), None, 2.0) for _ in range(4)]
    assert [caller.result for caller in memory.run_all([*map(with_deadlines, callers)])] == [1] * 4
    assert job.api.swallowed.counts()
    assert not job.api.circuit_breaker.is_open


def test_a_short_wait_for_a_lock_ends_with_the_first_failure(memory: Memory) -> None:
    def outage() -> Procedure[None]:
        yield Pause(0.01)
        memory.is_silent = True

    job = Job(memory)
    began = memory.now
    callers = [get_or_set(job.api, "k", lambda: Takes(0.02, 1), None, True) for _ in range(2)]
    outcomes = memory.run_all([*callers, outage()])
    assert [outcome.result for outcome in outcomes] == [1, 1, None]
    assert max(outcome.at for outcome in outcomes) - began < 1.2


# --- kept results ---------------------------------------------------------------------------------


def test_a_costly_result_is_stored_as_it_was_returned_for_the_rest_of_its_ttl(
    memory: Memory,
) -> None:
    job = Job(memory, tags=["t"])
    [result] = job.into_an_outage()
    result.append("changed by the caller")
    memory.now += 20.0
    job.probe()
    assert [job(), job.runs] == [[0], 1]
    assert memory.run(memory.api.ttl("r:0")) == pytest.approx(TTL_S - 20.0)
    assert len(memory.run(job.calls.results())) == 1


def replace_the_cluster(job: Job) -> None:
    """Another caller gets the version that our claim had."""
    memory = job.memory
    before = memory.entries
    memory.cluster = MemoryCluster([replace(joined("n1"), cluster="c2")], lambda: memory.now)
    other = Going(memory, Job(memory).calls.call((0,), {}))
    while not memory.entries:
        other.step()
    key = job.api.space.encode_key("r:0")
    assert memory.entries[key].version == before[key].version


def fail_to_invalidate(job: Job) -> None:
    fail(job.memory)
    job.memory.run(job.calls.invalidate((0,), {}))
    job.memory.fails.clear()


MEANWHILE: dict[str, Callable[[Job], object]] = {
    "invalidate": lambda job: job.memory.run(Job(job.memory).calls.invalidate((0,), {})),
    "clear": lambda job: job.memory.run(Job(job.memory).calls.clear()),
    "delete": lambda job: job.memory.run(job.memory.api.delete("r:0", None)),
    "tag": lambda job: job.memory.run(job.memory.api.tags.invalidate("t")),
    "crash": lambda job: job.memory.cluster.restart("n1"),
    "expiry": lambda job: setattr(job.memory, "now", job.memory.now + TTL_S),
    "another cluster": replace_the_cluster,
    "our unconfirmed invalidation": fail_to_invalidate,
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("event", MEANWHILE)
def test_no_result_is_served_that_an_invalidation_may_have_passed(
    memory: Memory, event: str, caplog: pytest.LogCaptureFixture
) -> None:
    job = Job(memory, "miss", tags=["t"] if event == "tag" else [])
    job.into_an_outage()
    assert job.api.circuit_breaker.deferred
    MEANWHILE[event](job)
    job.probe()
    assert job.stored() is None
    assert not job.api.circuit_breaker.is_open
    if event != "tag":  # That result is stored, and reads as a miss.
        [loss] = losses(caplog)
        assert "Job.work: the value was returned but not cached, although it took 1.0 s" in loss


def test_a_result_without_a_claim_is_not_kept_and_neither_is_a_cheap_one(memory: Memory) -> None:
    job = Job(memory)
    job.cost_s = COSTLY_S / 2
    job.into_an_outage()
    job.cost_s = 3600.0
    job(1)
    assert not job.api.circuit_breaker.deferred


@pytest.mark.parametrize(("limit", "most"), [("MAX_DEFERRED", 2), ("MAX_DEFERRED_BYTES", 5)])
def test_only_so_many_results_are_kept(
    memory: Memory,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    limit: str,
    most: int,
) -> None:
    monkeypatch.setattr(circuit_breaker, limit, most)
    job = Job(memory)
    assert job.into_an_outage(3) == [[0], [1], [2]]
    job.probe()
    assert list(map(job.stored, range(3))) == [[0], [1], None]
    assert len(losses(caplog)) == 1


def test_a_result_that_cannot_be_stored_does_not_prolong_the_outage_for_ever(
    memory: Memory,
) -> None:
    job = Job(memory)
    job.into_an_outage()
    memory.fails[FillOp] = Unavailable("not now")
    for _ in range(STORE_TRIES):
        assert job.api.circuit_breaker.is_open
        job.probe()
    assert not job.api.circuit_breaker.is_open


@pytest.mark.parametrize("is_invalidated", [False, True])
def test_a_tag_that_could_not_be_read_must_be_older_than_the_run(
    memory: Memory, is_invalidated: bool
) -> None:
    job = Job(memory, tags=["t"])
    job(1)
    memory.now += 10.0

    going = Going(memory, job.calls.call((0,), {}))
    while job.api.space.encode_key("r:0") not in memory.entries:
        going.step()
    fail(memory)
    while not going.is_done:
        going.step()
    memory.fails.clear()

    if is_invalidated:
        memory.run(memory.api.tags.invalidate("t"))
        Job(memory, tags=["t"])(2)
    memory.now += 10.0
    job.probe()
    assert job.stored() == (None if is_invalidated else [0])


def test_a_costly_value_of_get_or_set_is_stored_after_the_outage(memory: Memory) -> None:
    def compute() -> int:
        memory.now += 60.0
        fail(memory)
        return 7

    job = Job(memory)
    assert memory.run(get_or_set(job.api, "k", compute, None, None)) == 7
    memory.fails.clear()
    job.probe()
    assert memory.run(memory.api.get("k", None)) == 7


def test_results_that_keep_coming_do_not_keep_the_breaker_open(memory: Memory) -> None:
    job = Job(memory)
    job.into_an_outage(3)
    memory.late_s = MAX_CATCH_UP_S
    probe = Going(memory, job.api.circuit_breaker.recover(job.api.store.probe(job.api.space)))
    while job.api.circuit_breaker.is_open:
        probe.step()
    assert job.api.circuit_breaker.deferred
    while not probe.is_done:
        probe.step()
    assert not job.api.circuit_breaker.deferred


@pytest.mark.parametrize(("cost_s", "warnings"), [(COSTLY_S / 2, 0), (0.5, 1), (600.0, 3)])
def test_each_long_run_that_is_lost_gets_a_warning_and_quicker_ones_share_one(
    memory: Memory, caplog: pytest.LogCaptureFixture, cost_s: float, warnings: int
) -> None:
    job = Job(memory)
    job.cost_s = cost_s
    fail(memory)
    for n in range(3):
        job(n)
    assert len(losses(caplog)) == warnings


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_long_run_that_is_invalidated_gets_a_warning_unless_its_key_has_a_new_value(
    memory: Memory, caplog: pytest.LogCaptureFixture, is_replaced: bool
) -> None:
    job = Job(memory)
    going = Going(memory, job.calls.call((0,), {}))
    while not job.runs:
        going.step()
    memory.run(
        memory.api.set("r:0", "new", None) if is_replaced else memory.api.delete("r:0", None)
    )
    while not going.is_done:
        going.step()

    assert job.stored() == ("new" if is_replaced else None)
    assert ["it was invalidated" in loss for loss in losses(caplog)] == [True] * (not is_replaced)


def test_a_long_run_that_a_full_cache_refuses_gets_one_warning_with_its_cost(
    memory: Memory, caplog: pytest.LogCaptureFixture
) -> None:
    job = Job(memory)
    job.cost_s = 600.0
    memory.fails[FillOp] = NotKept("the disks are full")
    job()
    [warning] = caplog.messages
    assert warning.endswith("although it took 10 min to compute: the disks are full")
    assert job.api.swallowed.counts() == {"Unavailable": 1}


def test_the_lock_stays_until_a_kept_result_is_stored(memory: Memory) -> None:
    job = Job(memory, lock=True)
    job.into_an_outage()
    memory.run(job.api.locks.maintain())
    assert memory.locks, "or a waiting caller would compute"
    job.probe()
    memory.run(job.api.locks.maintain())
    assert job.stored() == [0]
    assert not memory.locks


# --- refusals by a working cluster ----------------------------------------------------------------


@pytest.mark.parametrize("refusal", [NotKept("the disks are full"), no_room_error()])
def test_a_kept_result_that_finds_no_room_does_not_prolong_the_outage(
    memory: Memory, refusal: Unavailable
) -> None:
    job = Job(memory)
    job.into_an_outage()
    memory.fails[FillOp] = refusal
    job.probe()
    assert not job.api.circuit_breaker.is_open
    assert not job.api.circuit_breaker.deferred


def test_a_refusal_is_logged_even_during_an_outage(
    memory: Memory, caplog: pytest.LogCaptureFixture
) -> None:
    job = Job(memory)
    job.into_an_outage()
    job.api.swallowed.note(NotKept("the disks are full"))
    assert "the disks are full" in caplog.messages[-1]
