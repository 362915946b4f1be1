"""Predicts the hit ratio and the load on the remaining tiers after a drain. Pure."""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tiercluster.node.entries.read_sample import ALL
from tiercluster.node.tiers.entry import REMOTE
from tiercluster.tiermap import Tier

from .miniature import MISSED, Miniature, Room

PLACES = ("hot", "warm", "cold", "replicas")


@dataclass(frozen=True, slots=True)
class Load:
    """The reads per second that each of PLACES answers, and those that miss."""

    answered: tuple[float, ...]
    missed: float

    @property
    def hit_ratio(self) -> float:
        hits = sum(self.answered)
        return hits / (hits + self.missed) if hits + self.missed else 0.0


@dataclass(frozen=True, slots=True)
class Forecast:
    """``reads``: the number of reads that the forecast is based on."""

    now: Load
    after: Load
    reads: int


def forecast(
    said: Mapping[str, Any], usable: Sequence[Tier], drained: Tier, copies: int = 1
) -> Forecast | None:
    """Predict from a node's answer to READ_SAMPLE; None if it has seen too few reads. ``usable``:
    its tiers that are in service now. ``copies``: how many nodes hold each entry.

    The simulation only tells where the reads of each place go. How many there are is the node's own
    count, which is exact and includes effects that no sample shows, such as expiry."""
    if not said.get("reads") or not sum(said["counts"]):
        return None
    earlier = [key for key in array("I", said.get("earlier", b"")) if key < said["share"] * ALL]
    reads, half = [*earlier, *array("I", said["reads"])], len(earlier) + int(said["half"])
    counts, seconds = said["counts"], max(float(said["seconds"]), 1e-9)
    room = _room(said, usable, copies)
    left = replace(room, **{str(drained): 0.0})
    if drained is Tier.COLD and said["replicas"]:
        left = replace(left, replica=room.cold)
    before, after = (_played(room, then, reads, half) for then in (room, left))
    expected = _redistributed(counts, before, after, left)
    return Forecast(_load(counts, seconds), _load(expected, seconds), sum(counts))


def _room(said: Mapping[str, Any], usable: Sequence[Tier], copies: int) -> Room:
    """The scaled capacities. Replicas are not read, so they share only warm and cold."""
    sizes = dict(zip(Tier, said["room"], strict=True))
    hot, warm, cold = (sizes[t] * said["share"] if t in usable else 0.0 for t in Tier)
    return Room(hot, warm / copies, cold / copies)


def _played(room: Room, then: Room, reads: list[int], half: int) -> list[int]:
    """Warm up on the first half, then drain and play the second. The tiers' contents at the drain
    determine the hits for a long time, especially if reads come in loops."""
    tiers = Miniature(room)
    tiers.play(reads[:half])
    tiers.use(then)
    return tiers.play(reads[half:])


def _redistributed(
    counts: Sequence[int], before: list[int], after: list[int], left: Room
) -> list[float]:
    """Split each place's count as the drain splits its simulated reads (post-stratification).
    ``before`` and ``after``: the places that answer the same reads without and with the drain."""
    expected = [0.0] * len(counts)
    for place, count in enumerate(counts):
        moves = Counter(new for old, new in zip(before, after, strict=True) if old == place)
        moves = moves or Counter([_first_in_service(place, left)])
        for new, reads in moves.items():
            expected[new] += count * reads / moves.total()
    return expected


def _first_in_service(start: int, room: Room) -> int:
    """Where the reads of a place go if the simulation has none there. Replicas keep theirs."""
    in_service = room.hot, room.warm, room.cold, room.replica or start == REMOTE
    return next((place for place in range(start, MISSED) if in_service[place]), MISSED)


def _load(counts: Sequence[float], seconds: float) -> Load:
    return Load(tuple(c / seconds for c in counts[:MISSED]), counts[MISSED] / seconds)
