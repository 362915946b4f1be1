"""A node stores a quick batch while the client computes the next, and nothing is lost by that."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cluster.protocol import round_trip
from tiercluster.cluster.session.session import Session
from tiercluster.common.clock import monotonic
from tiercluster.memoize.calls import batches, results
from tiercluster.memoize.catalog.records import MAX_UNSAMPLED_ITEM_RESULTS
from tiercluster.operations.operations import FillOp, Operation, PeekOp
from tiercluster.values.keys import namespaced_key

BATCH_SIZE = MAX_UNSAMPLED_ITEM_RESULTS + 8
ITEMS = list(range(6 * BATCH_SIZE))
FOURTH_BATCH = 3 * BATCH_SIZE  # its first item
SHORT_TIMEOUT_S = 2.0


class Script:
    """The items that `double` has computed, and what it does when the fourth batch begins."""

    computed: list[int]
    before_fourth_batch: Callable[[], object]


def double(items: list[int]) -> list[int]:
    if items[0] == FOURTH_BATCH:
        Script.before_fourth_batch()
    Script.computed += items
    return [2 * item for item in items]


def has_greeted_all_nodes(session: Session) -> bool:
    session.pump(monotonic())
    links = session.members.by_node.values()
    return len(links) == 3 and all(link.offset_ms is not None for link in links)


@pytest.fixture
def client(
    triple: ServedCluster, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Client]:
    """A client whose writes return early whenever they may, however busy the machine is.

    A write does so only if all its nodes are near, and have answered the session's greeting.
    """
    run = Session.run

    def run_once_greeted(session: Session, operation: Operation, timeout: float) -> Any:
        if operation.may_return_early and operation.in_flight is None:
            wait_until(lambda: has_greeted_all_nodes(session), "the greetings", poll_s=0.001)
        return run(session, operation, timeout)

    monkeypatch.setattr(Session, "run", run_once_greeted)
    monkeypatch.setattr(round_trip, "LAN_S", WAIT_TIMEOUT_S)  # no pause makes a node seem far
    with Client(triple.address, timeout=getattr(request, "param", WAIT_TIMEOUT_S)) as client:
        yield client


@pytest.fixture
def cached(client: Client, monkeypatch: pytest.MonkeyPatch) -> Any:
    # However busy the machine is, each batch counts as quick.
    monkeypatch.setattr(batches, "is_sampled", lambda *_: True)
    monkeypatch.setattr(batches, "QUICK_BATCH_S", 60.0)
    monkeypatch.setattr(results, "COSTLY_S", 60.0)
    # The second to fourth batch are claimed together, and the rest while the fourth runs.
    monkeypatch.setattr(batches, "MAX_BULK_KEYS", 3 * BATCH_SIZE)

    Script.computed = []
    Script.before_fourth_batch = lambda: None
    return client.batched(batch_size=BATCH_SIZE, untracked=["Script"], watch=False)(double)


def recomputed(cached: Any) -> list[int]:
    """Call the function for all items again, and return those that it had to compute."""
    Script.computed = []
    Script.before_fourth_batch = lambda: None
    assert cached(ITEMS) == [2 * item for item in ITEMS]
    return Script.computed


def test_the_reply_to_a_batch_is_read_after_the_next_has_run(
    cached: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed_counts = []
    run = Session.run

    def record_late_reads(session: Session, operation: Operation, timeout: float) -> Any:
        if operation.in_flight is not None and isinstance(operation, FillOp):
            computed_counts.append(len(Script.computed))
        return run(session, operation, timeout)

    monkeypatch.setattr(Session, "run", record_late_reads)
    assert cached(ITEMS) == [2 * item for item in ITEMS]

    assert FOURTH_BATCH + BATCH_SIZE in computed_counts
    assert recomputed(cached) == []


def count_entries(client: Client, cached: Any, items: list[int]) -> int:
    """Return how many of the items have a result or a claim."""
    peek = PeekOp([namespaced_key(b"", cached.key_for([item]).encode()) for item in items])
    client._execute_step(peek)  # noqa: SLF001 - no public call shows a claim
    return sum(version > 0 for version in peek.versions)


def test_later_batches_are_claimed_while_a_batch_runs(
    client: Client, cached: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed_counts = []
    run = Session.run

    def record_late_claims(session: Session, operation: Operation, timeout: float) -> Any:
        if operation.in_flight is not None and not isinstance(operation, FillOp):
            computed_counts.append(len(Script.computed))
        return run(session, operation, timeout)

    def await_claims() -> None:
        wait_until(lambda: count_entries(client, cached, ITEMS[-1:]), "the last claim")

    monkeypatch.setattr(Session, "run", record_late_claims)
    Script.before_fourth_batch = await_claims
    assert cached(ITEMS) == [2 * item for item in ITEMS]

    assert computed_counts == [FOURTH_BATCH + BATCH_SIZE]
    assert recomputed(cached) == []


def test_an_exception_leaves_none_of_the_claims_that_were_under_way(
    client: Client, cached: Any
) -> None:
    Script.before_fourth_batch = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        cached(ITEMS)
    assert count_entries(client, cached, ITEMS) == FOURTH_BATCH


def test_a_batch_is_stored_while_the_next_is_still_running(client: Client, cached: Any) -> None:
    key = cached.key_for([FOURTH_BATCH - 1])
    Script.before_fourth_batch = lambda: wait_until(lambda: client.exists(key), "the third batch")
    assert cached(ITEMS) == [2 * item for item in ITEMS]


def test_an_exception_keeps_the_earlier_batches(cached: Any) -> None:
    Script.before_fourth_batch = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        cached(ITEMS)
    assert recomputed(cached) == ITEMS[FOURTH_BATCH:]


def test_an_invalidation_wins_over_both_batches(cached: Any) -> None:
    invalidated = [FOURTH_BATCH - 1, FOURTH_BATCH]
    Script.before_fourth_batch = lambda: cached.invalidate(invalidated)
    cached(ITEMS)
    assert recomputed(cached) == invalidated


@pytest.mark.slow
@pytest.mark.parametrize("client", [SHORT_TIMEOUT_S], indirect=True)
def test_the_next_batch_may_take_longer_than_the_timeout(
    cached: Any, caplog: pytest.LogCaptureFixture
) -> None:
    Script.before_fourth_batch = lambda: time.sleep(1.5 * SHORT_TIMEOUT_S)
    cached(ITEMS)
    assert recomputed(cached) == []
    assert not caplog.records
