"""Which combinations of a slot's collections are legal on one node.

The store keeps the state of its slots in sets, because most changes concern a thousand slots at
once. Each enum here names all legal combinations of some of those sets. The value of a state says
which sets contain a slot in that state. See docs/internals/protocol.md#the-state-of-a-slot.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from itertools import compress

from tiercluster.node.store.entries.entry_store import EntryStore

from .promises import Violation

LEGAL_STATE = "a slot is in a legal state"


class Fill(Enum):
    """Whether a slot lacks entries, and when it asks for them (`Completeness`)."""

    COMPLETE = ()
    DUE = "incomplete", "backfillable"
    POSTPONED = "incomplete", "postponed"
    PARTLY_POSTPONED = "incomplete", "backfillable", "postponed"


class Load(Enum):
    """Whether the index of a slot's rows is in memory (`LedgerTable`)."""

    LOADED = ()
    UNLOADED = ("unloaded",)
    WANTED = "unloaded", "wanted"
    CHANGED = "unloaded", "deferred"
    WANTED_AND_CHANGED = "unloaded", "wanted", "deferred"


class Trust(Enum):
    """Whether a slot has entries from before a gap, and what may become of them."""

    CURRENT = ()
    UNCHECKED = ("unchecked",)
    SUSPENDED = "unchecked", "suspended"
    RESTORING = "unchecked", "suspended", "restoring"
    RESTORING_AFTER_BACKFILL = "suspended", "restoring"


def judge_slots(name: str, store: EntryStore) -> None:
    """Check that each slot of this node is in one state of each of the three enums."""
    fill = store.completeness
    rows = store.ledger_index
    _judge(
        name,
        Fill,
        incomplete=fill.incomplete,
        backfillable=fill.backfillable,
        postponed=fill.postponed,
    )
    _judge(name, Load, unloaded=rows.unloaded, wanted=rows.wanted, deferred=rows.deferred)
    _judge(
        name, Trust, unchecked=store.unchecked, suspended=rows.suspended, restoring=rows.restoring
    )


def _judge(name: str, states: type[Enum], **sets: Collection[int]) -> None:
    if not any(sets.values()):
        return
    slots = set[int]().union(*sets.values())
    columns = [map(members.__contains__, slots) for members in sets.values()]
    for flags in set(zip(*columns, strict=True)):
        found = tuple(compress(sets, flags))
        if all(state.value != found for state in states):
            raise Violation(LEGAL_STATE, f"{name} has a slot that is {found}: no {states.__name__}")
