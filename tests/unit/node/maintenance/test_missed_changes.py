"""The missed changes that an earlier release has saved can still be read."""

from __future__ import annotations

from array import array

from tiercluster.node.maintenance.missed_changes import MissedChanges
from tiercluster.node.store.ledger.batches import ROW_BITS, WORTH_BITS, FoundLedger, SlotRows

SLOT = 7


def test_versions_by_id_become_a_column_with_zeros_for_the_small_rows() -> None:
    worths = array("Q", [number << WORTH_BITS | 1 for number in (16, 35, 48)]).tobytes()
    old_rows = SlotRows._make((SLOT, (), {SLOT << ROW_BITS | 35: 99}, (), worths))
    ledger = FoundLedger(1, 48, 0, b"", (), (), (0.0, 0), ())
    saved = MissedChanges(ledger, 2, [old_rows], {}, (), {}, (), 0).encode()

    (rows,) = MissedChanges.decode(saved).slots
    assert array("q", rows.versions).tolist() == [0, 99, 0]
