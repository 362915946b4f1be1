"""Bugs by which a full cluster loses what was costly or much read. Most were in the product."""

from __future__ import annotations

from math import inf
from typing import Any
from unittest.mock import patch

from tests.simulation.worlds import world
from tests.simulation.worlds.ordeals import GOES_ON
from tests.simulation.worlds.precious import STAYS
from tiercluster.node.common.blocks import Record
from tiercluster.node.peers.replication.intake import CopyAdmission
from tiercluster.node.peers.replication.reconciler import Reconciler
from tiercluster.node.store.ledger.ledger_table import LedgerTable
from tiercluster.values.encodings import COST

from .planting import Bug, Plant, only, set_to, wrapped

THREE_NODES = {"nodes": 3, "late": 0, "voters": 0, "replicas": 2}


def _without_cost(original: Any) -> Any:
    def take(self: CopyAdmission, record: Record, *rest: Any) -> None:
        original(self, record._replace(flags=record.flags & ~COST), *rest)

    return take


def _only_own_reads(original: Any) -> Any:
    def handle(self: Reconciler, args: Any, now: float) -> Any:
        with patch.object(LedgerTable, "note_hits"):
            return original(self, args, now)

    return handle


def _bug(
    plant: Plant, seed: int, found: str, *, ordeals: tuple[str, ...], dies_for_good: str = ""
) -> Bug:
    changes = {"dies_for_good": dies_for_good, "ordeals": ordeals, **THREE_NODES}
    return Bug(plant, seed, only(found), has_ordeals=True, changes=changes)


_NEVER_UNPLACED = set_to(world, "LONG_OUTAGE_S", inf)

PRECIOUS_BUGS: dict[str, Bug] = {
    "replicas do not learn of reads": _bug(
        wrapped(Reconciler, "handle", _only_own_reads),
        4,
        STAYS,
        ordeals=("pause", "crash"),
    ),
    "the cost is lost in a backfill": _bug(
        wrapped(CopyAdmission, "store_or_decline", _without_cost),
        1,
        STAYS,
        ordeals=("replace_disk", "roll", "crash"),
    ),
    "a dead disk stays in the placement": _bug(
        _NEVER_UNPLACED, 0, STAYS, dies_for_good="disk", ordeals=("crash",)
    ),
    "a stop waits for a dead disk's copies": _bug(
        _NEVER_UNPLACED, 0, GOES_ON, dies_for_good="disk", ordeals=("roll",)
    ),
}
