"""A node with many more files than one round of its collector checks."""

from __future__ import annotations

import tracemalloc
from unittest.mock import patch

import pytest

from tests.harness.memory_parts import PIECE, SOON_S, Make, Nodes, value
from tiercluster.cluster.protocol.messages import MovePart
from tiercluster.node.settings import MiB
from tiercluster.node.store.parts import collector, replicator
from tiercluster.node.store.parts.collector import Collector
from tiercluster.node.store.parts.part_table import PartTable, SavedParts
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.operations.parts import Part

pytestmark = pytest.mark.slow

FITTING = 270  # values, on the disk of `node`


@pytest.fixture
def node(make: Make, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setattr(collector, "VALUES_PER_ROUND", 16)
    monkeypatch.setattr("tiercluster.cluster.large.upload.PART_PIECES", 16)
    monkeypatch.setattr("tiercluster.node.store.parts.service.PART_PIECES", 16)
    return make(nodes=1, replicas=1, cold_bytes=24 * MiB)


def fill(node: Nodes, name: str, count: int, *tags: str, cost: float | None = None) -> None:
    data = value(0, 9 * PIECE)
    for number in range(count):
        assert node.set(f"{name}{number}", data, None, *tags, cost=cost)
        if not number % 10:
            node.wait(0.1)


def test_values_that_have_ended_unseen_make_room_before_many_live_ones(node: Nodes) -> None:
    fill(node, "old", 110)
    fill(node, "dead", 80, "tag", cost=600)
    fill(node, "young", FITTING - 190)
    node.wait(SOON_S)
    node.run(node.api.tags.invalidate("tag"))
    fill(node, "new", 60)
    assert node.count("large_values_evicted") <= FITTING // 32


def test_a_write_to_a_full_disk_has_only_a_few_values_checked(node: Nodes) -> None:
    fill(node, "old", FITTING + 10)
    check = Collector._mark_garbage  # noqa: SLF001 - no counter shows this work
    with patch.object(Collector, "_mark_garbage", autospec=True, side_effect=check) as checks:
        fill(node, "new", 50)
    assert node.count("large_values_evicted") >= 50
    assert sum(len(call.args[1]) for call in checks.call_args_list) < 5 * 50


def test_a_small_part_is_copied_by_one_request(three: Nodes) -> None:
    three.set("k", value(0, 12 * PIECE + 100))
    three.wait(2 * SOON_S)
    part = min(three.sent_parts(), key=lambda part: part.size_bytes)
    three.lose(part, three.having(part)[0])
    with patch.object(replicator, "MovePart", wraps=MovePart) as requests:
        three.wait(2 * SOON_S)
    assert (len(three.having(part)), requests.call_count) == (2, 1)


def test_a_stream_of_writes_leaves_the_replicator_idle_between_its_rounds(make: Make) -> None:
    two = make(nodes=2)
    engine = two.cluster["n1"].core.engine
    with patch.object(engine.jobs, "tick", wraps=engine.jobs.tick) as tick:
        for number in range(100):
            assert two.set(f"k{number}", value(0, 9 * PIECE))
            two.now += 0.02
            two.cluster.turn()
    assert tick.call_count < 40


def test_more_deleted_values_than_one_round_suspects_all_make_room(
    node: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collector, "MAX_SUSPECTS", 4)
    monkeypatch.setattr(collector, "MAX_CLEAN_CHANGES", 4)
    fill(node, "old", FITTING)
    node.wait(SOON_S)
    node.run(node.api.delete_many([f"old{number}" for number in range(100, 140)]))
    fill(node, "new", 40)
    assert node.count("large_values_evicted") == 0


def test_a_start_needs_no_more_memory_than_the_table_reports() -> None:
    table = PartTable(DiskBudget(2**40))
    for number in range(6000):
        part = Part(number.to_bytes(16), 0, 0, MiB, b"\4team%080d" % number)
        table.note_written(table.reserve(table.value_for(part, 1e-5), part, 0.0), MiB)
    saved = table.saved()
    tracemalloc.start()
    table.restore(SavedParts(saved))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < table.size_bytes
    assert not table.unfinished_uploads  # each eviction looks at those
