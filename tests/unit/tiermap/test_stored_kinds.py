"""Logs on disk name each command by its kind, which must outlast a new name of its class."""

from __future__ import annotations

import cbor2
import pytest

from tiercluster.tiermap import (
    Command,
    DiskExcluded,
    DiskIncluded,
    InvalidateLedger,
    SetGuestSlots,
    decode_command,
    encode_command,
)

RENAMED = {
    "disk_unplaced": DiskExcluded(id="c", by="n1", node="n1", incarnation="i"),
    "disk_placed": DiskIncluded(id="c", by="n1", node="n1", known_version=3),
    "visit": SetGuestSlots(id="c", by="n1", node="n1", incarnation="i", slots=(7,)),
    "void_ledger": InvalidateLedger(id="c", by="n1", node="n1", known_version=3),
}


@pytest.mark.parametrize(("kind", "command"), RENAMED.items())
def test_a_renamed_command_keeps_the_kind_that_releases_stored(kind: str, command: Command) -> None:
    frame = encode_command(command)
    _version, stored_kind, *_fields = cbor2.loads(frame)
    assert (stored_kind, decode_command(frame)) == (kind, command)
