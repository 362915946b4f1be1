"""The possible results of a key lookup."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from tiercluster.node.tiers.blocks import Record

GONE = -1  # the place of a block that no longer exists


class Found(NamedTuple):
    """An entry that may be read now, with its value."""

    version: int
    flags: int
    expires: float
    value: bytes
    place: int
    address: int = 0  # of a packed entry

    def record(self, key: bytes) -> Record:
        return Record(key, self.version, self.flags, self.expires, self.value)


class Below(NamedTuple):
    """Only the disk, or a replica, can say whether this is the key's entry."""

    key: bytes
    slot: int
    address: int
    place: int  # COLD or REMOTE


class Unreadable(Enum):
    """The tier has the key's entry and could not read it."""

    NOW = "now"


UNREADABLE = Unreadable.NOW
Sight = Found | Below | Unreadable | None
# The results of reading each Below, by address; None if nothing was found.
Seen = Mapping[int, Record | Unreadable | None]
NOTHING: Seen = {}
