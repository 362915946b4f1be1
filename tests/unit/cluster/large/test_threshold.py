"""Which values a cluster stores as files although they fit an entry, and what if it cannot."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.memory_cluster import failed
from tests.harness.memory_node import Memory, calls
from tests.harness.memory_parts import PIECE, Make, Nodes, is_write, keep_disks_busy, value
from tiercluster.cluster import cluster_store
from tiercluster.cluster.large.context import MAX_UPLOADS, STALLED_S
from tiercluster.cluster.large.upload import COPIED_POLL_S
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import MIN_SLOW_PERIOD_S
from tiercluster.cluster.session.pool import Pool
from tiercluster.errors import DeadlineExceeded
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.node.common.failures import FailureKind
from tiercluster.operations.operations import GetOp, Operation, Path
from tiercluster.operations.steps import Pause
from tiercluster.procedures.files import open_file

MEDIUM = value(1, PIECE + 1)


@pytest.fixture
def node(make: Make, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setattr(cluster_store.ClusterStore, "file_bytes", PIECE)
    monkeypatch.setattr(cluster_store, "MAX_VOLATILE_BYTES", 4 * PIECE)
    return make(replicas=1, nodes=1)


def is_set_as_file(node: Nodes, data: Any = MEDIUM, cost: float | None = 60) -> bool:
    assert node.set("k", data, cost=cost)
    assert node.get("k") == data
    return bool(node.run(node.api.describe("k")).is_large)


def write_file(node: Nodes, data: bytes) -> None:
    file = node.run(open_file(node.api, "k", "wb", None, (), 0, persist=True))
    node.run(file.write(data))
    node.run(file.commit())


WRITES: dict[str, Callable[[Nodes, bytes], object]] = {
    "set": lambda node, data: node.set("k", data, cost=60),
    "tagged": lambda node, data: node.set("k", data, None, "tag", cost=60),
    "add": lambda node, data: node.run(node.api.add("k", data, None, persist=True)),
    "bulk": lambda node, data: node.run(node.api.set_many({"k": data, "j": 1}, None, (), True)),
    "open": write_file,
}


@pytest.mark.parametrize("write", WRITES)
def test_every_write_of_a_persistent_value_has_the_same_threshold(node: Nodes, write: str) -> None:
    for data, files in (MEDIUM[1:], 0), (MEDIUM, 1):
        WRITES[write](node, data)
        assert len(node.sent_parts()) == files
        assert node.get("k") == data
        node.run(node.api.delete("k", None))


def test_an_open_file_keeps_a_medium_value_that_is_deleted(node: Nodes) -> None:
    assert is_set_as_file(node)
    file = node.run(open_file(node.api, "k", "rb", None, (), 0))
    node.run(node.api.delete("k", None))
    node.wait(10)
    assert node.files() == 0
    assert node.run(file.read(-1)) == MEDIUM


def test_results_have_that_threshold_too(node: Nodes, memory: Memory) -> None:
    caching = Caching(60, "{size}", True, None, 0.0, (), None, persist=True)
    cached = CachedCalls(memory.api, value, caching)
    for size in PIECE, PIECE + 1:
        memory.run(cached.call((1, size), {}))
        assert any(map(is_write, memory.steps)) == (size > PIECE)


def test_a_value_that_needs_no_disk_stays_in_memory_up_to_a_limit(node: Nodes) -> None:
    assert not is_set_as_file(node, value(1, 4 * PIECE), cost=None)
    assert is_set_as_file(node, value(1, 4 * PIECE + 1), cost=None)


def test_text_that_compresses_well_stays_an_entry(node: Nodes) -> None:
    assert not is_set_as_file(node, b"word" * PIECE)
    assert is_set_as_file(node, b"words" * PIECE)  # large enough for the reader's disk cache


@pytest.mark.parametrize(
    ("trips_s", "path", "is_file"),
    [
        ([[0.02]], Path(), False),
        ([[0.1], [0.001], [0.001]], Path(), True),
        ([[0.001, *[0.2] * 30]], Path(), True),
        ([[0.2]], Path(is_near=True), True),
    ],
    ids=["far", "one node has paused", "near but busy", "near but busy from the start"],
)
def test_a_far_client_writes_entries(
    node: Nodes,
    monkeypatch: pytest.MonkeyPatch,
    trips_s: list[list[float]],
    path: Path,
    is_file: bool,
) -> None:
    links = {at: SimpleNamespace(round_trip=RoundTrip(), path=path) for at in range(len(trips_s))}
    for at, link in links.items():
        for seconds in trips_s[at]:
            link.round_trip.measure(seconds)
    session = SimpleNamespace(members=SimpleNamespace(links=links))
    monkeypatch.setattr(Pool, "sessions", lambda _: [session])
    pool = node.api.store.connect()
    assert is_set_as_file(node) == is_file
    del pool


def test_a_near_writer_sends_all_copies_itself_although_answers_are_slow(
    node: Nodes, make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Operation, "path", Path("", 0.1))
    assert is_set_as_file(three := make())
    assert sum(step.seconds for step in three.steps if isinstance(step, Pause)) < COPIED_POLL_S


def test_memory_takes_the_value_at_once_while_the_disk_is_out(node: Nodes) -> None:
    node.cluster.commit(failed("n1/cold"))
    assert not is_set_as_file(node)
    assert not any(isinstance(step, Pause) for step in node.steps)


def test_a_busy_disk_holds_up_one_value_and_is_tried_again_later(node: Nodes) -> None:
    node.api = calls(timeout=60)
    with pytest.MonkeyPatch.context() as patch:
        keep_disks_busy(patch)
        for _ in range(3):
            assert not is_set_as_file(node)
    waited_s = sum(step.seconds for step in node.steps if isinstance(step, Pause))
    assert waited_s == pytest.approx(MIN_SLOW_PERIOD_S, abs=0.1)
    node.wait(STALLED_S + 0.1)
    assert is_set_as_file(node)


def test_one_failing_disk_of_three_holds_up_only_one_value(node: Nodes, make: Make) -> None:
    three = make()
    owner = Router(three.cluster.map).owner_of(three.api.space.encode_key("k"))
    three.cluster[owner].cold.failing = FailureKind.IO_ERROR
    assert [is_set_as_file(three), is_set_as_file(three)] == [False, False]
    assert len(three.sent_parts()) == 1


def test_another_disk_takes_the_value_if_one_node_of_three_is_silent(
    node: Nodes, make: Make
) -> None:
    def time_out() -> None:
        raise DeadlineExceeded("silent")

    three = make()
    three.once_before(is_write, time_out)
    assert is_set_as_file(three)
    assert len(three.having(three.sent_parts()[0])) == 2


@pytest.mark.parametrize("requests_before", range(3))
def test_a_medium_value_waits_its_whole_timeout_for_a_node_that_pauses(
    node: Nodes, requests_before: int
) -> None:
    node.api = calls(timeout=30)
    node.once_before(lambda _: True, lambda: node.wait(1.5), skip=requests_before)
    assert is_set_as_file(node)


def test_a_medium_value_does_not_wait_for_the_uploads_of_huge_values(node: Nodes) -> None:
    huge = [node.api.set(f"huge {n}", value(n), None) for n in range(MAX_UPLOADS)]
    for upload in huge:
        next(upload)
    assert not isinstance(next(node.api.set("k", MEDIUM, None, cost=60)), Pause)


@pytest.mark.parametrize(
    ("path", "pieces"), [(Path(), 4), (Path("", 0.1), 8), (Path("", 0.1, is_near=True), 4)]
)
def test_a_far_reader_asks_for_larger_files_with_its_answers(
    node: Nodes, monkeypatch: pytest.MonkeyPatch, path: Path, pieces: int
) -> None:
    monkeypatch.setattr(GetOp, "path", path)
    assert is_set_as_file(node, value(1))
    assert node.api.store.inline_bytes == pieces * PIECE
