"""Watches the tier map in the background, and records when each state was seen."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tiercluster.cli.admin.view import state_of
from tiercluster.cli.connections import open_admin
from tiercluster.cli.session import Invocation
from tiercluster.cluster.errors import TierclusterError
from tiercluster.tiermap import NodeState, TierMap, TierRef

WATCH_S = 0.25  # longest wait for a newer map in one request
AGAIN_S = 0.05
MAX_SIGHTS = 10_000  # maps; above this the oldest are dropped, except the first


@dataclass(frozen=True, slots=True)
class Sight:
    """A map, and when it was first seen (``at``, monotonic seconds)."""

    at: float
    map: TierMap


class Observer(threading.Thread):
    """Watches the map through its own connection and appends each newer one to ``sights``."""

    def __init__(self, session: Invocation, first: TierMap) -> None:
        super().__init__(name="observer", daemon=True)
        self._session = session
        self._stopping = threading.Event()
        self.sights = [Sight(time.monotonic(), first)]

    @property
    def map(self) -> TierMap:
        return self.sights[-1].map

    def stop(self) -> None:
        self._stopping.set()

    def run(self) -> None:
        with open_admin(self._session) as admin:
            while not self._stopping.is_set():
                try:
                    seen = admin.watch(self.map.version, WATCH_S)
                except TierclusterError:  # the member asked may be the one with the fault
                    self._stopping.wait(AGAIN_S)
                    continue
                if seen.version > self.map.version:
                    self.sights.append(Sight(time.monotonic(), seen))
                    del self.sights[1:-MAX_SIGHTS]

    def first(self, is_it: Callable[[TierMap], bool]) -> float | None:
        """When the first matching map was seen; None if there was none."""
        return next((sight.at for sight in self.sights if is_it(sight.map)), None)

    @property
    def states(self) -> dict[str, list[tuple[float, str]]]:
        """Each tier's states, oldest first, with the time at which each was first seen."""
        found: dict[str, list[tuple[float, str]]] = {}
        for sight in list(self.sights):
            for ref, state in _states(sight.map).items():
                seen = found.setdefault(ref, [])
                if not seen or seen[-1][1] != state:
                    seen.append((sight.at, state))
        return found


@contextmanager
def observed(session: Invocation) -> Iterator[Observer]:
    """Watch the map until the end of the block."""
    with open_admin(session) as admin:
        observer = Observer(session, admin.hello())
    observer.start()
    try:
        yield observer
    finally:
        observer.stop()
        observer.join()


def _states(tier_map: TierMap) -> dict[str, str]:
    return {
        str(TierRef(member.id, record.tier)): str(state_of(member, record))
        for member in tier_map.members
        if member.state is not NodeState.LEFT
        for record in member.tiers
    }


# --- Latencies ------------------------------------------------------------------------------------
# Latencies of any number of operations in constant space, counted in buckets 5 % apart.

LEAST_S = 1e-6
GROWTH = 1.05
BUCKETS = 400  # up to about 300 s
_LOG_GROWTH = math.log(GROWTH)


class Latencies:
    """A percentile is the upper bound of its bucket: at most 5 % too high, never too low."""

    __slots__ = ("_counts", "count", "longest_s", "total_s")

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.count = 0
        self.total_s = 0.0
        self.longest_s = 0.0

    def record(self, took_s: float) -> None:
        self._counts[_bucket(took_s)] += 1
        self.count += 1
        self.total_s += took_s
        self.longest_s = max(self.longest_s, took_s)

    def merge(self, other: Latencies) -> None:
        self._counts.update(other._counts)
        self.count += other.count
        self.total_s += other.total_s
        self.longest_s = max(self.longest_s, other.longest_s)

    def percentile(self, percent: float) -> float:
        """The seconds within which this percentage of operations finished; 0 if there were none."""
        wanted, seen = math.ceil(self.count * percent / 100), 0
        for bucket, count in sorted(self._counts.items()):
            seen += count
            if seen >= wanted:
                return min(LEAST_S * GROWTH**bucket, self.longest_s)
        return 0.0


def _bucket(took_s: float) -> int:
    if took_s <= LEAST_S:
        return 0
    return min(BUCKETS - 1, math.ceil(math.log(took_s / LEAST_S) / _LOG_GROWTH))
