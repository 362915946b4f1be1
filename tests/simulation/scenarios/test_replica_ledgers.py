"""Any holder's ledger outlasts a crash of all, and only changes of its rows wait for it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from math import inf
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from tests.simulation.checkers import internals
from tests.simulation.models import cold_model
from tests.simulation.models.scripts import Scripts
from tests.simulation.worlds.absences import BACK_S
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls import (
    cached_calls,
    call_loader,
    result_writer,
    single_flight,
)
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.node.peers.replication import sender
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.procedures import api, circuit_breaker, locks

from .staged_absences import MEMORY_BYTES, RESUMED_S, change, judge, leave, stock
from .staged_cluster import LARGE, SMALL, Cluster, Make

pytestmark = pytest.mark.slow

QUICK_S = 0.05
ROW = 3500  # bytes
DISK_BYTES = 150_000
VOIDED_S = 3.0  # until the map has voided a ledger whose commit hangs


def cut_power(cluster: Cluster, fate: str) -> None:
    """Crash all nodes, and start them again. The disk of n3 does not survive."""
    victim = cluster.nodes[2]
    for node in cluster.nodes:
        node.crash()
    if fate == "emptied":
        victim.disk.wipe()
    elif fate == "dead":
        victim.disk.plan = FaultPlan("eio")
    cluster.checkers.excuses.wiped(victim)
    for node in cluster.nodes:
        if node is not victim or fate != "gone":
            node.start()
    cluster.wait(RESUMED_S + BACK_S)


@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("fate", ["emptied", "dead", "gone"])
def test_a_power_cut_that_one_disk_does_not_survive_loses_nothing(
    make: Make, fate: str, replicas: int
) -> None:
    cluster = make(replicas=replicas)
    stock(cluster)
    change(cluster)
    cluster.values = {key: value for key, value in cluster.values.items() if "volatile" not in key}
    cluster.wait(1.0)
    cut_power(cluster, fate)
    judge(cluster)


def test_full_disks_keep_the_costly_values_of_a_disk_that_is_gone(make: Make) -> None:
    cluster = make(memory_bytes=MEMORY_BYTES, cold_bytes=DISK_BYTES)
    for prefix, count, cost_s in ("costly", 24, 3600.0), ("cheap", 60, 0.1):
        for key in [f"{prefix}{number}" for number in range(count)]:
            cluster.values[key] = value = Random(key).randbytes(ROW)
            assert cluster.call(cluster.api.set(key, value, None, (), cost_s, True)) is True
            cluster.wait(0.02)
    cluster.wait(1.0)
    assert cluster.count("evicted", "123")
    cut_power(cluster, "emptied")
    judge(cluster, may_miss=("cheap",))


def test_a_second_power_cut_loses_nothing_either(make: Make) -> None:
    cluster = make()
    stock(cluster)
    cut_power(cluster, "gone")
    change(cluster)
    cluster.wait(1.0)
    cut_power(cluster, "gone")
    judge(cluster, may_miss=("volatile",))


@pytest.mark.parametrize("commit_s", [0.5, inf])
def test_a_replicas_ledger_has_an_acknowledged_delete_or_is_void(
    make: Make, commit_s: float
) -> None:
    cluster = make()
    cluster.fill()
    key = next(key for key in cluster.values if cluster.holders_of(key) == ("n3", "n2"))
    cluster.nodes[1].disk.commit_s = commit_s
    while not isinstance(cluster.call(cluster.api.delete(key, None)), bool):
        pass
    cluster.values[key] = None
    cluster.nodes[1].crash()
    cluster.heal_disks("2")
    cut_power(cluster, "emptied")
    judge(cluster, may_miss=("",) if commit_s == inf else ())


def cached_call(cluster: Cluster, key: str, function: Callable[[], bytes]) -> Procedure[Any]:
    """Call a function with a lock, in a context of its own, and keep its result persistently."""
    caching = Caching(
        None, key, cache_none=True, unless=None, stale_s=0.0, tags=(), lock=True, persist=True
    )
    call = CachedCalls(cluster.api, function, caching).call((), {})
    context = copy_context()
    answer = None
    while True:
        try:
            step = context.run(call.send, answer)
        except StopIteration as stop:
            return stop.value
        answer = context.run(step.function) if type(step) is Compute else (yield step)


def seconds_of(cluster: Cluster, procedure: Procedure[Any], expected: object) -> float:
    began = cluster.loop.now
    assert cluster.call(procedure) == expected
    return cluster.loop.now - began


@pytest.mark.parametrize("size_bytes", [SMALL, LARGE])
def test_a_replicas_hung_ledger_delays_no_read_and_no_new_result(
    make: Make, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    cluster = make()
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
    # Calls wait for the owner's own fsync, which the model sometimes makes slow.
    monkeypatch.setattr(cold_model, "SYNC_S", [min(cold_model.SYNC_S)])
    cluster.fill()
    changed, read, *_ = (key for key in cluster.values if cluster.holders_of(key)[1] == "n2")
    names = (f"result{number}" for number in range(10_000))
    new = (key for key in names if cluster.holders_of(key) == cluster.holders_of(changed))
    value = Random(0).randbytes(size_bytes)
    changed_at = []

    def longest_round_s(for_s: float) -> float:
        until = cluster.loop.now + for_s
        rounds = []
        while cluster.loop.now < until:
            key = next(new)
            miss_s = seconds_of(cluster, cached_call(cluster, key, lambda: value), value)
            hit_s = seconds_of(cluster, cached_call(cluster, key, lambda: b"again"), value)
            read_s = seconds_of(cluster, cluster.api.get(read, None), cluster.values[read])
            rounds.append(miss_s + hit_s + read_s)
            cluster.wait(0.1)
        return max(rounds)

    def overwrite() -> Procedure[None]:
        while not changed_at:
            with suppress(TierclusterError):
                yield from cluster.api.set(changed, b"new", None, persist=True)
                changed_at.append(cluster.loop.now)

    usual_s = longest_round_s(1.0)
    cluster.nodes[1].disk.commit_s = inf
    hung_at = cluster.loop.now
    Scripts(cluster.network).start(cluster.clients[0], overwrite())
    assert longest_round_s(VOIDED_S) < usual_s + QUICK_S
    assert hung_at + 1.0 < changed_at[0] < hung_at + VOIDED_S
    assert seconds_of(cluster, cluster.api.delete(read, None), expected=True) < QUICK_S


def test_a_replica_reports_its_commit_without_being_polled(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "STATUS_UPDATE_DELAY_S", inf)
    cluster = make()
    cluster.fill()
    key = next(key for key in cluster.values if cluster.holders_of(key) == ("n1", "n2"))
    cluster.nodes[1].disk.commit_s = 0.2
    assert 0.2 <= seconds_of(cluster, cluster.api.delete(key, None), expected=True) < 0.4


def test_new_keys_do_not_wait_for_the_index_of_a_replica_that_returns(make: Make) -> None:
    cluster = make()
    cluster.fill()
    leave(cluster, "2", "crash")
    node = cluster.nodes[1]
    with patch.object(node.disk.ledger, "load", return_value=[]):
        node.start()
        while not (internals.has_slots(node) and internals.is_loading(node)):
            cluster.wait(0.01)
        cluster.wait(0.2)
        for key in map(str, range(8)):
            assert seconds_of(cluster, cluster.api.set(key, b"v", None), expected=True) < 0.3


def test_nobody_waits_for_a_void_ledger(make: Make) -> None:
    """While a commit is awaited, the replica refuses the reads of a new owner."""
    cluster = make()
    cluster.fill()
    cluster.fail_disks("2")
    core = cluster.nodes[1].core
    assert core is not None
    table = core.engine.store.ledger_index
    table.awaited_commit = table.next_commit  # as for a prefix delete that covers only evicted rows
    cluster.wait(VOIDED_S)
    assert table.awaited_commit <= table.durable_commit
