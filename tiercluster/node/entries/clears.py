"""Prefix tombstones (marks) for packed entries, whose keys are not in memory.

A mark hides every entry with its prefix that was packed in a given slot before a given address. It
takes effect at once, for every kind of read, and is dropped once all older blocks have left the
node.
"""

from __future__ import annotations

from array import array

from tiercluster.cluster.routing.ring import SLOTS

MOST_MARKS = 64  # 8 KiB each


class Clears:
    __slots__ = ("_before",)

    def __init__(self) -> None:
        self._before: dict[bytes, array[int]] = {}  # prefix -> an address per slot

    def __len__(self) -> int:
        return len(self._before)

    def __contains__(self, prefix: bytes) -> bool:
        return prefix in self._before

    def add(self, prefix: bytes, slots: list[int], address: int) -> bool:
        """False if there are too many marks to add another."""
        before = self._before.get(prefix)
        if before is None:
            if len(self._before) >= MOST_MARKS:
                return False
            before = self._before[prefix] = array("Q", bytes(8 * SLOTS))
        for slot in slots:
            before[slot] = address
        return True

    def covers(self, key: bytes, slot: int, address: int) -> bool:
        """Whether a mark hides this key's entry at this address."""
        return any(
            address < before[slot] and key.startswith(prefix)
            for prefix, before in self._before.items()
        )

    def forget(self, oldest: int) -> None:
        """Drop the marks that only cover addresses below ``oldest``."""
        for prefix in [p for p, before in self._before.items() if max(before) <= oldest]:
            del self._before[prefix]

    def saved(self) -> list[tuple[bytes, bytes]]:
        return [(prefix, before.tobytes()) for prefix, before in self._before.items()]

    def restore(self, saved: list[tuple[bytes, bytes]]) -> None:
        self._before = {prefix: array("Q", before) for prefix, before in saved}
