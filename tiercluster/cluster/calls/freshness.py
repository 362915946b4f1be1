"""How long a cached result is fresh, and when a reader should renew it. A pure core.

made --ttl, less a random part--> outdated --stale--> gone
        |                            |
        +-- early: now and then ---- +-- always: one reader renews it, the others take it as is
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from tiercluster.cluster.numbers import number
from tiercluster.cluster.wire import MAX_TTL_S

MAX_EARLY = 100.0


@dataclass(frozen=True, slots=True)
class Freshness:
    """``jitter``: the largest fraction taken off a TTL, so that results computed together do not
    expire together. ``stale_s``: how long an outdated result is still returned while one reader
    renews it. ``early``: see `is_due`; 0 turns it off."""

    jitter: float = 0.0
    stale_s: float = 0.0
    early: float = 0.0

    def __post_init__(self) -> None:
        number("jitter", self.jitter, 0.0, 1.0)
        number("stale", self.stale_s, 0.0, MAX_TTL_S)
        number("early", self.early, 0.0, MAX_EARLY)

    @property
    def renews(self) -> bool:
        """Whether results are ever renewed before they expire."""
        return self.stale_s > 0 or self.early > 0

    def lifetime_s(self, ttl_s: float | None, chance: float) -> float | None:
        """How long to keep a result that is fresh for ``ttl_s``; ``chance`` is random, from 0 to
        1."""
        if ttl_s is None or ttl_s <= 0:
            return ttl_s
        return ttl_s * (1 - self.jitter * chance) + self.stale_s

    def is_due(self, left_s: float, cost_s: float, chance: float) -> bool:
        """Whether this reader should renew a result that expires in ``left_s`` and took ``cost_s``
        to compute; ``chance`` is random, above 0 and at most 1.

        This is XFetch: renewal gets more likely as expiry nears, and for costlier results. So one
        of many readers renews it shortly before it is outdated, without asking the others.
        ``early`` = 1 is optimal; higher values renew earlier. A. Vattani, F. Chierichetti, K.
        Lowenstein: Optimal Probabilistic Cache Stampede Prevention. PVLDB 8(8), 2015."""
        return left_s - self.stale_s <= -cost_s * self.early * math.log(chance)
