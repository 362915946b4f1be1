"""Recomputing is not changing: no cached call voids the ledger of a disk that is out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tiercluster.cluster.large import transfer
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls import (
    batches,
    cached_calls,
    call_loader,
    result_writer,
    single_flight,
)
from tiercluster.memoize.calls.cached_calls import Batching, CachedCalls, Caching
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.memoize.catalog import catalog
from tiercluster.memoize.catalog.entry_keys import CatalogKeys
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.procedures import api, circuit_breaker, locks

from .staged_absences import judge
from .staged_cluster import LARGE, SMALL, Cluster, Make, restart_without_disks

pytestmark = pytest.mark.slow

USUAL = {"cache_none": True, "unless": None, "stale_s": 0.0, "tags": (), "lock": None}


def doubled(numbers: list[int]) -> list[int]:
    return [2 * number for number in numbers]


def is_local(step: object) -> bool:
    """Return whether a step is work of the client alone, as opposed to a request or a transfer."""
    if not isinstance(step, Compute):
        return False
    return getattr(step.function, "func", None) not in (transfer._run_together, transfer._wait_for)


class Caller:
    """Asks for one result in different ways, and counts how often it is computed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.runs = 0
        self.while_computing: Callable[[], None] | None = None  # called in the next computation

    def function(self, ttl: float | None = None, **options: Any) -> CachedCalls:
        caching = Caching(ttl, "result:{size}", persist=True, **USUAL | options)
        return CachedCalls(self.cluster.api, lambda size: bytes(size), caching)

    def cached(self, size: int = SMALL, **options: Any) -> None:
        assert self.run(self.function(**options).call((size,), {})) == bytes(size)

    def batched(self) -> None:
        batching = Batching(10, progress=False, split=(), shared=())
        caching = Caching(None, None, persist=True, batching=batching, **USUAL)
        calls = batches.BatchedCalls(self.cluster.api, doubled, caching)
        assert self.run(calls.call(([1, 2],), {})) == [2, 4]

    def get_or_set(self, size: int = SMALL, lock: bool = False, tags: Any = ()) -> None:
        own = self.cluster.api
        call = get_or_set(
            own, "result", lambda: bytes(size), ttl=None, lock=lock, tags=tags, persist=True
        )
        assert self.run(call) == bytes(size)

    def report_hit(self) -> None:
        self.cached()
        last_use_key = CatalogKeys(b"", ":f:").last_use("1")
        assert self.run(catalog.record_last_uses([last_use_key], persist=True)) is None

    def run(self, call: Procedure[Any]) -> Any:
        return self.cluster.call(self._computing(call))

    def _computing(self, call: Procedure[Any]) -> Procedure[Any]:
        answer: Any = None
        while True:
            resume = call.throw if isinstance(answer, TierclusterError) else call.send
            try:
                step = resume(answer)
            except StopIteration as stop:
                return stop.value
            self.runs += type(step) is Compute
            if type(step) is Compute and self.while_computing is not None:
                interruption, self.while_computing = self.while_computing, None
                interruption()
            try:
                answer = step.function() if is_local(step) else (yield step)
            except TierclusterError as error:
                answer = error


MakeCaller = Callable[[int], Caller]
CALLS: dict[str, Callable[[Caller], None]] = {
    "cached": Caller.cached,
    "with a lock and a tag": lambda caller: caller.cached(lock=True, tags=["tag"]),
    "large": lambda caller: caller.cached(LARGE),
    "batched": Caller.batched,
    "get_or_set": Caller.get_or_set,
    "get_or_set with a lock and a tag": lambda caller: caller.get_or_set(lock=True, tags=["tag"]),
    "large get_or_set": lambda caller: caller.get_or_set(LARGE),
    "a reported hit": Caller.report_hit,
}


@pytest.fixture
def make_caller(make: Make, monkeypatch: pytest.MonkeyPatch) -> MakeCaller:
    def make_caller(nodes: int) -> Caller:
        cluster = make(nodes)
        for module in (
            api,
            circuit_breaker,
            batches,
            result_writer,
            cached_calls,
            call_loader,
            single_flight,
            locks,
            catalog,
        ):
            monkeypatch.setattr(module, "monotonic", lambda: cluster.loop.now)
        cluster.store("small", 10, SMALL)
        return Caller(cluster)

    return make_caller


def empty_memory(cluster: Cluster) -> None:
    restart_without_disks(cluster, "stop", "")
    cluster.get_well()


@pytest.mark.parametrize("after_s", [0.0, 4.0], ids=["unnoticed", "out"])
@pytest.mark.parametrize("call", CALLS)
def test_a_call_and_a_crash_during_an_outage_lose_nothing(
    make_caller: MakeCaller, call: str, after_s: float
) -> None:
    caller = make_caller(1)
    cluster = caller.cluster
    CALLS[call](caller)
    empty_memory(cluster)
    cluster.nodes[0].disk.plan = FaultPlan("eio")
    cluster.wait(after_s)
    CALLS[call](caller)
    cluster.nodes[0].crash()
    cluster.heal_disks("1")
    cluster.nodes[0].start()
    cluster.get_well()
    judge(cluster)
    CALLS[call](caller)
    assert caller.runs == 2


@pytest.mark.parametrize("fault", ["eio", "enospc", "hang"])
@pytest.mark.parametrize("call", [call for call in CALLS if "lock" not in call])
def test_the_loser_of_a_race_and_a_crash_during_an_outage_lose_nothing(
    make_caller: MakeCaller, call: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A disk without space evicts on purpose, and the model applies some commits that fail. Rule
    # that out, so that any loss is due to the race.
    monkeypatch.setattr("tiercluster.node.failover.recovery_table.SHRINK_TO", 2.0)
    loser = make_caller(1)
    cluster = loser.cluster
    winner = Caller(cluster)

    def win_and_fail() -> None:
        CALLS[call](winner)
        cluster.wait(1.0)
        cluster.nodes[0].disk.plan = FaultPlan(fault)

    loser.while_computing = win_and_fail
    CALLS[call](loser)
    cluster.wait(LAST_COPY_FACTOR * MAX_SILENCE_S + 2.0 if fault == "hang" else 2.0)
    CALLS[call](winner)
    cluster.nodes[0].crash()
    cluster.heal_disks("1")
    cluster.nodes[0].start()
    cluster.get_well()
    judge(cluster)


@pytest.mark.parametrize("call", ["cached", "large", "get_or_set"])
def test_a_call_leaves_its_result_alone_after_a_change_of_another_key(
    make_caller: MakeCaller, call: str
) -> None:
    caller = make_caller(1)
    cluster = caller.cluster
    CALLS[call](caller)
    empty_memory(cluster)
    cluster.fail_disks("1")
    cluster.delete("small0")
    CALLS[call](caller)
    cluster.nodes[0].stop()
    cluster.wait(4.0)
    cluster.heal_disks("1")
    cluster.nodes[0].start()
    cluster.get_well()
    CALLS[call](caller)
    assert caller.runs == 2
    judge(cluster)


@pytest.mark.parametrize(("nodes", "out", "runs"), [(1, "1", 3), (3, "123", 3), (3, "owner", 2)])
def test_an_expired_result_is_replaced_only_if_other_disks_have_the_values(
    make_caller: MakeCaller, nodes: int, out: str, runs: int
) -> None:
    caller = make_caller(nodes)
    cluster = caller.cluster
    caller.cached(ttl=4.0)
    cluster.wait(1.0)
    cluster.fail_disks(out.replace("owner", cluster.holders_of(f"result:{SMALL}")[0][1:]))
    caller.cached()
    caller.cached()
    assert caller.runs == runs


def test_a_new_result_is_cached_during_an_outage(make_caller: MakeCaller) -> None:
    caller = make_caller(1)
    caller.cluster.wait(1.0)
    caller.cluster.fail_disks("1")
    caller.cached()
    caller.cached()
    assert (caller.runs, caller.cluster.count("persistence_at_risk", "1")) == (1, 0)


def test_a_refresh_during_an_outage_ends_the_old_result(make_caller: MakeCaller) -> None:
    caller = make_caller(1)
    cluster = caller.cluster
    key = f"result:{SMALL}"
    cluster.call(cluster.api.set(key, b"old", None, persist=True))
    empty_memory(cluster)
    cluster.fail_disks("1")
    caller.run(caller.function().refresh((SMALL,), {}))
    cluster.heal_disks("1")
    cluster.get_well()
    caller.cached()
