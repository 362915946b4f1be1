"""Reads over time, in constant space: counted in slots that grow wider as time goes on. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from tiercluster.cli.latencies import Latencies

SLOT_S = 0.1
MAX_SLOTS = 512  # above this, slots are merged in pairs


@dataclass(slots=True)
class Slot:
    """The reads that ended within one slot: their latencies, and the number that failed."""

    took: Latencies = field(default_factory=Latencies)
    failed: int = 0

    def add(self, other: Slot) -> None:
        self.took.merge(other.took)
        self.failed += other.failed


@dataclass(slots=True)
class Timeline:
    """Slot i covers ``slot_s`` seconds from ``began + i * slot_s``. Those without reads are not
    kept."""

    began: float
    slot_s: float = SLOT_S
    slots: dict[int, Slot] = field(default_factory=dict)

    def record(self, ended: float, took_s: float) -> None:
        """Count an answered read; ``ended`` is in seconds of the clock of ``began``."""
        self._slot(self._number(ended)).took.record(took_s)

    def fail(self, ended: float) -> None:
        """Count a read that failed."""
        self._slot(self._number(ended)).failed += 1

    @property
    def took(self) -> Latencies:
        """How long all answered reads took."""
        total = Slot()
        for slot in self.slots.values():
            total.add(slot)
        return total.took

    @property
    def failed(self) -> int:
        return sum(slot.failed for slot in self.slots.values())

    def _number(self, at: float) -> int:
        return int((at - self.began) / self.slot_s)

    def _slot(self, number: int) -> Slot:
        while number >= MAX_SLOTS:
            self._widen()
            number //= 2
        return self.slots.setdefault(max(0, number), Slot())

    def _widen(self) -> None:
        before, self.slots = self.slots, {}
        self.slot_s *= 2
        for number, slot in before.items():
            self.slots.setdefault(number // 2, Slot()).add(slot)

    def merge(self, other: Timeline) -> None:
        """Add the reads of a timeline that began at the same time."""
        while self.slot_s < other.slot_s:
            self._widen()
        ratio = round(self.slot_s / other.slot_s)
        for number, slot in other.slots.items():
            self._slot(number // ratio).add(slot)
