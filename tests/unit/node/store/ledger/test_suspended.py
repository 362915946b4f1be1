"""Suspended rows stay hidden, also on the disk, and return only if their keys are unchanged."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import Delete, DeletePrefix
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.peers.replication.unchecked_entries import UncheckedEntries
from tiercluster.node.store.ledger import restorer
from tiercluster.node.store.ledger.suspended import Baseline
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import Selection

from .world import Node

NAMES = "{a}kept", "{a}changed", "{b}other"
CHANGED = key("{a}changed")
SLOT = slot_of(CHANGED)
SLOTS = SLOT, slot_of(key("{b}other"))


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node whose rows are suspended. Being alone, it would give them up at once."""
    monkeypatch.setattr(UncheckedEntries, "release", lambda self, now: None)
    node = Node()
    for name in NAMES:
        node.set(name, b"v")
    node.wait(0.5)
    node.start()
    node.core.engine.store.suspend(dict.fromkeys(SLOTS, Baseline(0)), {})
    return node


def restore(node: Node) -> list[bytes | None]:
    node.core.engine.store.ledger_index.restoring_slots.update(dict.fromkeys(SLOTS))
    node.wait(0.5)
    return [*map(node.get, NAMES)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("change", ["delete", "touch", "prefix", "pattern"])
def test_a_row_that_changes_while_it_is_suspended_never_returns(node: Node, change: str) -> None:
    match change:
        case "delete":
            node.call(Delete((CHANGED,)))
        case "touch":
            node.core.engine.store.set_expiry(CHANGED, SLOT, NEVER)
        case "prefix":
            node.call(DeletePrefix(key("{a}ch"), 0))
        case "pattern":
            node.call(DeletePrefix(Selection(key("{a}"), "?h*").encode(), 0))
    assert restore(node) == [b"v", None, b"v"]
    node.start()
    assert [*map(node.get, NAMES)] == [b"v", None, b"v"]


@pytest.mark.parametrize("is_clean", [False, True])
def test_a_suspension_outlasts_the_process(node: Node, is_clean: bool) -> None:
    node.call(DeletePrefix(key("{a}ch"), 0))
    node.set("later", b"v")
    node.wait(0.5)
    if is_clean:
        node.stop()
    node.start()
    assert [*map(node.get, NAMES)] == [None] * 3
    assert restore(node) == [b"v", None, b"v"]


def test_one_turn_restores_a_limited_number_of_rows(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restorer, "ROWS_PER_TURN", 2)
    engine = node.core.engine
    engine.store.ledger_index.restoring_slots.update(dict.fromkeys(SLOTS))
    engine.jobs.tick(node.now)
    assert tuple(engine.store.ledger_index.restoring_slots) == SLOTS[1:]
