"""Bugs in the log of changed keys (`bugs` says how they are planted)."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from tests.simulation.checkers.ledger_checkers import CURRENT
from tests.simulation.checkers.misses import ABSENT, COMPLETE, LOST
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.store.entries import change_log
from tiercluster.node.store.entries.change_log import SlotLog
from tiercluster.node.store.entries.verbs import Verbs

from .planting import COPIES, STALE, Bug, Plant, only, set_to


def _forgets_one_delete(stack: ExitStack) -> None:
    """Fail to log, once per world, the removal of a key that an absent member may have."""
    original = Verbs._remove
    forgotten = []

    def remove(self: Verbs, key: bytes, slot: int, *rest: Any) -> None:
        logs = self._change_log
        is_delete = bool(rest)  # other verbs only remove keys that they have found absent
        if forgotten or not (is_delete and logs.may_return(key, slot)):
            original(self, key, slot, *rest)
            return
        forgotten.append(key)
        log = logs.slots.pop(slot)
        original(self, key, slot, *rest)
        logs.slots[slot] = log

    set_to(Verbs, "_remove", remove)(stack)


def _trim_silently(self: SlotLog) -> None:
    for changes in self.intervals.values():
        del changes.keys[change_log.MAX_CHANGES :]


def _absent(plant: Plant, seed: int, found: str, *mute: str, **changes: Any) -> Bug:
    return Bug(plant, seed, only(found), mute=mute, has_absences=True, changes=changes)


# No other holder has seen the changes, so only the log can tell the returning node of them.
ONLY_HOLDER_AWAY: dict[str, Any] = {
    "absence": "only_holder_away",
    "meanwhile": "",
    "max_changes": 0,
    "nodes": 2,
    "voters": 1,
    "replicas": 1,
    "late": 0,
    "is_on_etcd": False,
    "channels": (),
    "has_large_values": False,
}

ABSENCE_BUGS: dict[str, Bug] = {
    "the log of changes forgets one delete": _absent(
        _forgets_one_delete, 0, STALE, *COPIES, CURRENT, **ONLY_HOLDER_AWAY
    ),
    "a full log of changes claims to be complete": _absent(
        set_to(SlotLog, "trim", _trim_silently), 17, ABSENT, max_changes=1
    ),
    "no suspended row is restored": _absent(
        set_to(Peering, "_restore", lambda self, slots: None), 7, LOST, COMPLETE
    ),
}
