"""A seeded model of a bad link, like the kernel's netem: whether and when a packet arrives."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass

REORDER_BY_S = 0.01
QUEUE_S = 0.2  # as in a home router


@dataclass(frozen=True, slots=True)
class Link:
    """The quality of a link in one direction.

    Shares range from 0 to 1. A reordered packet arrives REORDER_BY_S later than its neighbours, and
    a duplicate has a delay of its own. With ``bytes_per_s``, packets queue for up to QUEUE_S, and
    further packets are lost. All pairs that were `set` together share that rate.
    """

    loss: float = 0.0
    delay_s: float = 0.0
    jitter_s: float = 0.0
    reorder: float = 0.0
    duplicate: float = 0.0
    bytes_per_s: float = 0.0

    def __post_init__(self) -> None:
        shares = (self.loss, self.reorder, self.duplicate)
        if not all(0 <= share <= 1 for share in shares):
            raise ValueError(f"shares are 0 to 1, not {shares}")
        if not 0 <= self.jitter_s <= self.delay_s:
            raise ValueError("jitter is at most the delay")


class Emulator:
    """Links by (source, target); without a link, packets arrive at once."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._links: dict[tuple[int, int], Link] = {}
        self._free_at: dict[int, float] = {}  # by the id of a link

    def set(self, link: Link, pairs: Iterable[tuple[int, int]]) -> None:
        self._links.update(dict.fromkeys(pairs, link))

    def clear(self) -> None:
        self._links.clear()

    def arrivals(self, source: int, target: int, now: float, size_bytes: int = 0) -> list[float]:
        """Return when each copy of a packet sent now arrives; empty if it is lost."""
        link = self._links.get((source, target))
        if link is None:
            return [now]
        if self._happens(link.loss):
            return []
        if link.bytes_per_s:
            begins = max(self._free_at.get(id(link), now), now)
            if begins > now + QUEUE_S:
                return []
            now = self._free_at[id(link)] = begins + size_bytes / link.bytes_per_s
        copies = 2 if self._happens(link.duplicate) else 1
        return [now + self._delay(link) for _ in range(copies)]

    def _delay(self, link: Link) -> float:
        late = REORDER_BY_S if self._happens(link.reorder) else 0.0
        return late + link.delay_s + self._rng.uniform(-link.jitter_s, link.jitter_s)

    def _happens(self, share: float) -> bool:
        return share > 0 and self._rng.random() < share
