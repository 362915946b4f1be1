"""The contents of a picture: reads, the states of tiers, and the moments that matter. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tiercluster.cli.lab.measuring import Latencies

UP = "UP"


@dataclass(frozen=True, slots=True)
class Mark:
    """A labelled moment. Like all times here, ``at`` is in seconds on the timeline's clock."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class Band:
    """The time that a tier spent in one state."""

    began: float
    ended: float
    state: str


@dataclass(frozen=True, slots=True)
class Scene:
    """``tiers`` has each tier's states, oldest first, each with the time at which it began."""

    title: str
    summary: str
    reads: Timeline
    ended: float
    tiers: Mapping[str, Sequence[tuple[float, str]]] = field(default_factory=dict)
    marks: Sequence[Mark] = ()

    @property
    def began(self) -> float:
        return self.reads.began

    @property
    def seconds(self) -> float:
        """How long it lasts; never 0, so that it can be drawn."""
        return max(self.ended - self.began, self.reads.slot_s)

    @property
    def changed(self) -> dict[str, list[Band]]:
        """The bands of the tiers that were not UP all the time."""
        bands = {ref: self._bands(changes) for ref, changes in self.tiers.items()}
        return {ref: found for ref, found in bands.items() if any(b.state != UP for b in found)}

    def _bands(self, changes: Sequence[tuple[float, str]]) -> list[Band]:
        ends = [at for at, _ in changes[1:]] + [self.ended]
        cut = [
            Band(max(at, self.began), min(end, self.ended), state)
            for (at, state), end in zip(changes, ends, strict=True)
        ]
        return [band for band in cut if band.ended > band.began]


# --- Timeline -------------------------------------------------------------------------------------
# Reads over time, in constant space: counted in slots that grow wider as time goes on. Pure.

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
