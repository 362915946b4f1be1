"""A slot's states are derived from the store's collections, and a node checks them after a map."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.unit.node.shard_world import settings
from tiercluster.cluster.protocol.node_status import SlotStatus
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.common.messages import UseMap
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.suspended import Baseline, ChangedKeys
from tiercluster.node.store.slot_states import LEGAL_STATES, check_slot_states, status_of_slot

SLOT = 7
GROUPS = (
    ("incomplete", "backfillable", "postponed"),
    ("unloaded", "wanted", "deferred"),
    ("unchecked", "suspended", "restoring"),
)
ATTRIBUTE_BY_NAME = {
    "unloaded": "unloaded_slots",
    "wanted": "wanted_slots",
    "deferred": "deferred_changes",
    "suspended": "suspended_slots",
    "restoring": "restoring_slots",
}


@pytest.fixture
def store() -> EntryStore:
    return ShardEngine(settings(), "process").store


def force_into(store: EntryStore, name: str) -> None:
    """Put the slot into one collection, bypassing the methods that keep the states legal."""
    name = ATTRIBUTE_BY_NAME.get(name, name)
    owners = store, store.completeness, store.ledger_index
    collection: Any = next(getattr(owner, name) for owner in owners if hasattr(owner, name))
    collection.update({SLOT: None})


def test_a_slot_without_trouble_is_complete_loaded_and_current(store: EntryStore) -> None:
    assert status_of_slot(store, SLOT) == SlotStatus("complete", "loaded", "current")


def test_the_backfill_state_follows_losses_and_lack_of_room(store: EntryStore) -> None:
    store.completeness.postpone([SLOT], until=10.0)
    assert status_of_slot(store, SLOT).backfill == "postponed"
    store.completeness.mark_incomplete([SLOT])
    assert status_of_slot(store, SLOT).backfill == "partly_postponed"
    store.completeness.resume([SLOT])
    assert status_of_slot(store, SLOT).backfill == "due"
    assert status_of_slot(store, SLOT + 1).backfill == "complete"
    store.completeness.complete([SLOT])
    assert status_of_slot(store, SLOT).backfill == "complete"


def test_the_validation_state_follows_a_suspension(store: EntryStore) -> None:
    store.ledger_index.begin_use()
    store.ledger_index.set_open(is_open=True)
    store.suspend({SLOT: Baseline(1)}, {})
    assert status_of_slot(store, SLOT).validation == "suspended"
    store.ledger_index.decide_on_suspended_rows(SLOT, ChangedKeys(), are_needed=True)
    assert status_of_slot(store, SLOT).validation == "restoring"
    store.end_checks([SLOT])
    assert status_of_slot(store, SLOT).validation == "restoring_after_backfill"


@pytest.mark.parametrize("group", GROUPS)
def test_the_check_refuses_exactly_the_combinations_that_the_table_lacks(
    group: tuple[str, ...],
) -> None:
    for flags in product((False, True), repeat=len(group)):
        store = ShardEngine(settings(), "process").store
        names = {name for name, is_in in zip(group, flags, strict=True) if is_in}
        for name in names:
            force_into(store, name)

        if names in LEGAL_STATES.values():
            check_slot_states(store)
        else:
            with pytest.raises(InvariantError, match=f"slot {SLOT} is in"):
                check_slot_states(store)


def test_a_node_checks_its_slots_after_each_map() -> None:
    cluster = MemoryCluster([joined("n1")], lambda: 100.0)
    force_into(cluster["n1"].core.engine.store, "wanted")
    with pytest.raises(InvariantError, match="no IndexState"):
        cluster["n1"].core.step(UseMap(cluster["n1"].core.view.state), 100.0)
