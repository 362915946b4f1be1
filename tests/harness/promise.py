"""The promise, judged while the traffic runs: nothing old, nothing wrong, nothing lost.

Each key has one writer at a time, which writes 1, 2, 3, ...; a delete takes a number too. A read
that started after k was acknowledged must return a number >= k, of this key, that somebody has
begun to write. It may miss only if a delete >= k has begun: the runs that use this keep their tiers
from filling up, and never take all copies of a key away.

    number = oracle.begin(key); store(key, value_of(key, number)); oracle.acknowledge(key, number)
    floor = oracle.floor(key);  value = read(key);  oracle.judge(key, floor, number_in(key, value))
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

MAX_KEPT_BREACHES = 20
FOREIGN = 2**62  # a number that nobody writes: every checker finds it invented


def value_of(key: str, number: int, filling: str | bytes = "") -> list[Any]:
    return [number, key, filling]


def number_in(key: str, value: Any) -> int | None:
    """Return the number in a value: None for a miss, FOREIGN for another key's value."""
    if value is None:
        return None
    return int(value[0]) if value[1] == key else FOREIGN


class Verdict(StrEnum):
    """How a read compares with the writes before it."""

    FRESH = "fresh"
    MISS = "miss"
    LOST = "lost"
    STALE = "stale"
    INVENTED = "invented"


@dataclass(frozen=True, slots=True)
class Breach:
    """A read that broke the promise."""

    key: str
    floor: int
    value: int | None
    verdict: Verdict


@dataclass(slots=True)
class Oracle:
    """Judges reads against the known writes, counts the verdicts and keeps the first breaches.

    Each dictionary entry has one writing thread, so reader threads need no lock.
    """

    counts: dict[Verdict, int] = field(default_factory=lambda: dict.fromkeys(Verdict, 0))
    breaches: list[Breach] = field(default_factory=list)
    writing: set[str] = field(default_factory=set)  # keys whose write may yet be given up
    _begun: dict[str, int] = field(default_factory=dict)
    _acknowledged: dict[str, int] = field(default_factory=dict)
    _deleted: dict[str, int] = field(default_factory=dict)

    def begin(self, key: str, *, deletes: bool = False) -> int:
        """Begin a write and return its number. Set ``deletes`` for a delete or an expiry."""
        number = self._begun.get(key, 0) + 1
        self._begun[key] = number
        if deletes:
            self._deleted[key] = number
        return number

    def acknowledge(self, key: str, number: int) -> None:
        self._acknowledged[key] = number

    def give_up(self, key: str, number: int) -> None:
        """Record that a write failed with ``on_error="miss"``, so its client deletes the key."""
        self._deleted[key] = number

    def may_be_given_up(self, key: str, floor: int) -> bool:
        """Return whether a miss is a loss unless the write that is under way has failed."""
        return key in self.writing and self._verdict(key, floor, None) is Verdict.LOST

    def floor(self, key: str) -> int:
        """Return the least number that a read starting now may see; 0 if no write is known."""
        return self._acknowledged.get(key, 0)

    def judge(self, key: str, floor: int, value: int | None) -> Verdict:
        """Judge a read that returned ``value``, given the key's ``floor`` from before the read.

        A read that failed is no miss, and is not judged.
        """
        verdict = self._verdict(key, floor, value)
        self.counts[verdict] += 1
        if verdict not in (Verdict.FRESH, Verdict.MISS):
            self.breaches.append(Breach(key, floor, value, verdict))
            del self.breaches[MAX_KEPT_BREACHES:]
        return verdict

    def _verdict(self, key: str, floor: int, value: int | None) -> Verdict:
        if value is None:
            return Verdict.MISS if self._deleted.get(key, 0) >= floor else Verdict.LOST
        if value < floor:
            return Verdict.STALE
        return Verdict.FRESH if value <= self._begun.get(key, 0) else Verdict.INVENTED

    def keys(self) -> list[str]:
        return list(self._begun)

    @property
    def is_kept(self) -> bool:
        """Whether no read has broken the promise."""
        return not self.breaches
