"""Checks after every step that each slot of a node is in a legal state.

A real node makes the same check, but only after each map.
"""

from __future__ import annotations

from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.slot_states import check_slot_states

from .promises import Violation

LEGAL_STATE = "a slot is in a legal state"


def judge_slots(name: str, store: EntryStore) -> None:
    """Raise `Violation` if a slot of this node is in a state that the product does not define."""
    try:
        check_slot_states(store)
    except InvariantError as error:
        raise Violation(LEGAL_STATE, f"on {name}, {error}") from error
