"""The possible results of a key lookup."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from tiercluster.node.tiers.blocks import Record

GONE = -1  # the place of an entry that is in no tier

Keys = list[tuple[bytes, int]]  # with their slots


class Found(NamedTuple):
    """An entry that may be read now. ``value`` may be left out if only heads were asked for."""

    version: int
    flags: int
    expires: float
    value: bytes
    place: int
    address: int = 0  # of a packed entry

    def record(self, key: bytes) -> Record:
        return Record(key, self.version, self.flags, self.value)


class Below(NamedTuple):
    """A packed entry that has to be read first."""

    slot: int
    address: int


class Unknown(Enum):
    """Why this node cannot say what a key holds. None of these means that it is absent."""

    FAILED = auto()  # its tier is in service, and the read failed
    OUT = auto()  # its tier is out of service
    LACKING = auto()  # it is not here, but its slot is incomplete
    LATER = auto()  # there was no room or time to read it


FAILED, OUT, LACKING, LATER = Unknown

Sight = Found | Below | Unknown | None
Seen = dict[int, Record | Unknown | None]  # what was read, by address; None: it is gone
Told = dict[bytes, Found | Unknown | None]  # what the replicas said, by key
