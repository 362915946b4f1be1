"""Bugs of a single server whose disk is out."""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.durability import AWAITED
from tests.simulation.worlds.single_server import IN_SERVICE, NOT_SILENT, UNCHANGED
from tiercluster.node.control.loss_reports import LossReports
from tiercluster.node.maintenance.missed_changes import MissedChanges
from tiercluster.node.maintenance.shutdown import Shutdown
from tiercluster.node.store.ledger.writer import LedgerWriter

from .planting import STALE, Bug, Plant, only, set_to, wrapped


def _without_changes(original: Any) -> Any:
    return lambda self: original(self._replace(slots=(), expiries={}))


def _bug(plant: Plant, seed: int, invariant: str, outage: str) -> Bug:
    changes = {"outage": tuple(outage.split())}
    return Bug(plant, seed, only(invariant), is_single=True, changes=changes)


SINGLE_SERVER_BUGS = {
    "a fill voids the ledger": _bug(
        set_to(LedgerWriter, "declines_recomputed_value", lambda self, key, slot: False),
        5,
        UNCHANGED,
        "stop start fail wait wait",
    ),
    "a change voids the ledger of a slow disk": _bug(
        set_to(LedgerWriter, "_has_last_copies_in_service", value=False),
        16,
        IN_SERVICE,
        "fail change change wait crash",
    ),
    "missed changes lose the deletes": _bug(
        wrapped(MissedChanges, "encode", _without_changes), 0, STALE, "fail change change stop"
    ),
    "a stop saves no missed changes": _bug(
        set_to(Shutdown, "_collect_missed_changes", lambda self, now: None),
        0,
        AWAITED,
        "fail change change stop",
    ),
    "losses are not reported": _bug(
        set_to(LossReports, "proposals", lambda self, turn, now: []),
        0,
        NOT_SILENT,
        "fail change change crash",
    ),
}
