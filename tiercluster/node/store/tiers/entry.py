"""An entry of the hot tier, and the special values of its expiry."""

from __future__ import annotations

from typing import NamedTuple

from tiercluster.node.common.blocks import Record

# Memory that an entry takes in addition to its key and value, as tracemalloc measures it over 200 k
# entries, and the allocator's rounding.
OVERHEAD_BYTES = 270
NEVER = float("inf")
UNCHECKED = -NEVER  # in place of the expiry of an entry that may have changed during a gap


class Entry(NamedTuple):
    """A snapshot of one entry of the hot tier.

    Attributes:
        version: Changes with each write, and uniquely identifies a value of the key.
        expires: In monotonic seconds.
    """

    key: bytes
    version: int
    flags: int
    expires: float
    value: bytes

    @property
    def record(self) -> Record:
        """The fields that the lower tiers store."""
        return tuple.__new__(Record, (self.key, self.version, self.flags, self.value))

    @property
    def cost(self) -> int:
        """The memory charged for the entry, in bytes: its key, its value and a fixed overhead."""
        return len(self.value) + len(self.key) + OVERHEAD_BYTES
