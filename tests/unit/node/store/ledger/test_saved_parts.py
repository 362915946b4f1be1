"""A clean stop keeps the parts of large values, whatever has become of the ledger."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import MovePart, Via
from tiercluster.node.common.cold_messages import ColdCommit
from tiercluster.node.store.parts.collector import Collector
from tiercluster.operations.parts import ID_BYTES, Part
from tiercluster.tiermap import MapState

from .world import Node

CONTENT = b"a part"
PART = Part(bytes(ID_BYTES), 0, 0, len(CONTENT), key("large"))


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(Collector, "tick", lambda self, now: None)  # the part has no manifest
    node = Node()
    node.set("persistent", b"5")
    node.wait(0.5)
    return node


def write_part(node: Node) -> None:
    node.call(MovePart(PART.pack(), 0, len(CONTENT), int(Via.RELAY), is_write=True), CONTENT)


def read_part(node: Node) -> bytes:
    return node.call(MovePart(PART.pack(), 0, len(CONTENT), int(Via.RELAY))).body


def test_a_part_outlasts_a_stop_whose_last_commit_never_ends(node: Node) -> None:
    node.hangs = (ColdCommit,)
    write_part(node)
    node.stop()
    node.start()
    assert read_part(node) == CONTENT


def test_a_part_outlasts_the_loss_of_the_ledger_after_a_stop(node: Node) -> None:
    write_part(node)
    node.stop()
    node.disk.ledger = None
    node.start()
    assert read_part(node) == CONTENT


def test_a_stop_keeps_the_reads_since_a_part_was_recorded(node: Node) -> None:
    write_part(node)
    node.wait(0.5)
    parts = node.core.engine.store.parts
    parts.note_read(parts.values[PART.id], node.now)
    node.stop()
    node.start()
    assert node.core.engine.store.parts.values[PART.id].hits == 1


def test_the_disk_of_another_cluster_keeps_neither_parts_nor_entries(node: Node) -> None:
    write_part(node)
    node.stop()
    node.state = MapState()  # the next start founds a new cluster
    node.start()
    assert PART.id not in node.core.engine.store.parts.values
    assert node.get("persistent") is None
