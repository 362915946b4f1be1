"""Lists the legal states of a slot on one node, and checks that every slot is in one of them.

A node asks three independent questions about each slot, and each has an enum here. The store does
not keep the answers by slot. It keeps collections of slots, because most changes concern a thousand
slots at once, and a request tests only one collection. A state is therefore derived from the
collections that contain the slot. `LEGAL_STATES` lists all combinations that can occur.

See docs/internals/protocol.md#the-state-of-a-slot.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum, auto
from functools import cache
from itertools import combinations
from typing import TYPE_CHECKING

from tiercluster.cluster.protocol.node_status import SlotStatus
from tiercluster.node.common.invariants import InvariantError

if TYPE_CHECKING:  # the command line needs the enums, but not the store
    from .entries.entry_store import EntryStore


class BackfillState(StrEnum):
    """Whether this node lacks entries of a slot, and when it will copy them from another node."""

    COMPLETE = auto()
    DUE = auto()  # the slot is new here, or entries are lost or in a tier that is out
    POSTPONED = auto()  # no tier has room for the missing entries
    PARTLY_POSTPONED = auto()  # a backfill is useful, but will not complete the slot


class IndexState(StrEnum):
    """Whether the index of a slot's persistent entries has been read from the disk."""

    LOADED = auto()
    UNLOADED = auto()  # this process has adopted the ledger of an earlier one
    WANTED = auto()  # unloaded, and a request waits for the index
    CHANGED = auto()  # unloaded, and changes of keys wait to be applied to the index
    WANTED_AND_CHANGED = auto()


class ValidationState(StrEnum):
    """Whether a slot has entries from before this node missed writes, and what becomes of them."""

    CURRENT = auto()  # it has no such entries
    UNCHECKED = auto()  # they are hidden until the slot's owner confirms them
    SUSPENDED = auto()  # likewise, but a log of the changed keys may also clear them
    RESTORING = auto()  # that log has arrived, and the unchanged entries are being unhidden
    RESTORING_AFTER_BACKFILL = auto()  # likewise, and the backfill has already ended


StoredSlotState = BackfillState | IndexState | ValidationState

# For each state, the collections that contain a slot in that state. The slot is in none of the
# other collections of the same enum (see `_collections_of`).
LEGAL_STATES: Mapping[StoredSlotState, set[str]] = {
    BackfillState.COMPLETE: set(),
    BackfillState.DUE: {"incomplete", "backfillable"},
    BackfillState.POSTPONED: {"incomplete", "postponed"},
    BackfillState.PARTLY_POSTPONED: {"incomplete", "backfillable", "postponed"},
    IndexState.LOADED: set(),
    IndexState.UNLOADED: {"unloaded"},
    IndexState.WANTED: {"unloaded", "wanted"},
    IndexState.CHANGED: {"unloaded", "deferred"},
    IndexState.WANTED_AND_CHANGED: {"unloaded", "wanted", "deferred"},
    ValidationState.CURRENT: set(),
    ValidationState.UNCHECKED: {"unchecked"},
    ValidationState.SUSPENDED: {"unchecked", "suspended"},
    ValidationState.RESTORING: {"unchecked", "suspended", "restoring"},
    ValidationState.RESTORING_AFTER_BACKFILL: {"suspended", "restoring"},
}

_SlotsByName = Mapping[str, Collection[int]]


def _collections_of(store: EntryStore) -> dict[type[StoredSlotState], _SlotsByName]:
    """Return, for each enum, the store's collections of slots from which its states are derived."""
    completeness = store.completeness
    ledger_index = store.ledger_index
    return {
        BackfillState: {
            "incomplete": completeness.incomplete,
            "backfillable": completeness.backfillable,
            "postponed": completeness.postponed,
        },
        IndexState: {
            "unloaded": ledger_index.unloaded_slots,
            "wanted": ledger_index.wanted_slots,
            "deferred": ledger_index.deferred_changes,
        },
        ValidationState: {
            "unchecked": store.unchecked,
            "suspended": ledger_index.suspended_slots,
            "restoring": ledger_index.restoring_slots,
        },
    }


def status_of_slot(store: EntryStore, slot: int) -> SlotStatus:
    """Return the three states of a slot on this node, as they are reported to an operator."""
    collections = _collections_of(store)
    return SlotStatus(
        backfill=_state_of(slot, BackfillState, collections[BackfillState]),
        index=_state_of(slot, IndexState, collections[IndexState]),
        validation=_state_of(slot, ValidationState, collections[ValidationState]),
    )


def _state_of(slot: int, states: type[StoredSlotState], collections: _SlotsByName) -> str:
    """Return the value of the state that matches the collections which contain the slot."""
    containing = {name for name, slots in collections.items() if slot in slots}
    for state in states:
        if LEGAL_STATES[state] == containing:
            return state.value
    raise _illegal_state(slot, states, containing)


def check_slot_states(store: EntryStore) -> None:
    """Raise `InvariantError` unless every slot is in a legal state.

    No message or map can make this fail. Only `Completeness`, `LedgerTable` and `EntryStore` change
    the collections, and their methods leave each slot in a legal state. So do not call this from
    inside one of those methods.
    """
    for states, collections in _collections_of(store).items():
        if not any(collections.values()):
            continue

        # Set operations on whole collections are much faster than a loop over the slots.
        for names in _illegal_combinations(states, tuple(collections)):
            illegal_slots = _slots_in_exactly(names, collections)
            if illegal_slots:
                raise _illegal_state(min(illegal_slots), states, names)


@cache
def _illegal_combinations(states: type[StoredSlotState], names: tuple[str, ...]) -> list[set[str]]:
    """Return the combinations of the named collections that stand for none of the states."""
    legal = [LEGAL_STATES[state] for state in states]
    illegal = []
    for size in range(1, len(names) + 1):
        for combination in combinations(names, size):
            if set(combination) not in legal:
                illegal.append(set(combination))
    return illegal


def _slots_in_exactly(names: set[str], collections: _SlotsByName) -> set[int]:
    """Return the slots that are in all of the named collections, and in none of the others."""
    included = [collections[name] for name in names]
    if not all(included):
        return set()

    excluded = [slots for name, slots in collections.items() if name not in names]
    first, *others = included
    return set(first).intersection(*others).difference(*excluded)


def _illegal_state(slot: int, states: type[StoredSlotState], names: set[str]) -> InvariantError:
    return InvariantError(f"slot {slot} is in {sorted(names)}, but no {states.__name__} is")
