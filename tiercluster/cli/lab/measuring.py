"""What the experiments share: their progress lines, the maps that they saw, and their latencies."""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import click

from tiercluster.cli.admin.documents import state_of
from tiercluster.cli.connections import open_admin
from tiercluster.cli.invocation import Invocation
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import NodeState, TierMap, TierRef

WATCH_S = 0.25  # longest wait for a newer map in one request
RETRY_S = 0.05
MAX_SEEN_MAPS = 10_000  # above this the oldest are dropped, except the first
MIN_S = 1e-6  # the upper bound of the first bucket of latencies
GROWTH = 1.05  # from one bucket to the next
BUCKETS = 400  # up to about 300 s
_LOG_GROWTH = math.log(GROWTH)
SLOT_S = 0.1  # of a timeline, at first
MAX_SLOTS = 512  # above this, slots are merged in pairs


class Narrator:
    """Prints one line per event, with the seconds since the start. Uses stderr if stdout is for a
    JSON document."""

    def __init__(self, *, to_stderr: bool) -> None:
        self._began = monotonic()
        self._to_stderr = to_stderr

    def say(self, text: str) -> None:
        click.echo(f"{monotonic() - self._began:6.1f} s  {text}", err=self._to_stderr)


@dataclass(frozen=True, slots=True)
class SeenMap:
    """A map, and when it was first seen (``at``, monotonic seconds)."""

    at: float
    map: TierMap


class MapWatcher(threading.Thread):
    """Watches the map through its own connection and appends each newer one to ``seen_maps``."""

    def __init__(self, invocation: Invocation, first: TierMap) -> None:
        super().__init__(name="watcher", daemon=True)
        self._session = invocation
        self._stopping = threading.Event()
        self.seen_maps = [SeenMap(monotonic(), first)]

    @property
    def map(self) -> TierMap:
        return self.seen_maps[-1].map

    def stop(self) -> None:
        self._stopping.set()

    def run(self) -> None:
        with open_admin(self._session) as admin:
            while not self._stopping.is_set():
                try:
                    seen = admin.watch(self.map.version, WATCH_S)
                except TierclusterError:  # the member asked may be the one with the fault
                    self._stopping.wait(RETRY_S)
                    continue
                if seen.version > self.map.version:
                    self.seen_maps.append(SeenMap(monotonic(), seen))
                    del self.seen_maps[1:-MAX_SEEN_MAPS]

    def first(self, is_it: Callable[[TierMap], bool]) -> float | None:
        """When the first matching map was seen; None if there was none."""
        return next((one.at for one in self.seen_maps if is_it(one.map)), None)

    @property
    def states(self) -> dict[str, list[tuple[float, str]]]:
        """Each tier's states, oldest first, with the time at which each was first seen."""
        found: dict[str, list[tuple[float, str]]] = {}
        for one in list(self.seen_maps):
            for ref, state in _states(one.map).items():
                seen = found.setdefault(ref, [])
                if not seen or seen[-1][1] != state:
                    seen.append((one.at, state))
        return found


@contextmanager
def watching_map(invocation: Invocation, first: TierMap | None = None) -> Iterator[MapWatcher]:
    """Watch the map until the end of the block, from ``first`` or else the current map."""
    if first is None:
        with open_admin(invocation) as admin:
            first = admin.hello()
    watcher = MapWatcher(invocation, first)
    watcher.start()
    try:
        yield watcher
    finally:
        watcher.stop()
        watcher.join()


def _states(tier_map: TierMap) -> dict[str, str]:
    return {
        str(TierRef(member.id, record.tier)): str(state_of(member, record))
        for member in tier_map.members
        if member.state is not NodeState.LEFT
        for record in member.tiers
    }


class Latencies:
    """Latencies of any number of operations in constant space, counted in buckets 5 % apart. A
    percentile is the upper bound of its bucket: at most 5 % too high, never too low."""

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
        self._counts.update(dict(other._counts))  # a copy: another thread may be recording
        self.count += other.count
        self.total_s += other.total_s
        self.longest_s = max(self.longest_s, other.longest_s)

    def percentile(self, percent: float) -> float:
        """The seconds within which this percentage of operations finished; 0 if there were none."""
        wanted, seen = math.ceil(self.count * percent / 100), 0
        for bucket, count in sorted(self._counts.items()):
            seen += count
            if seen >= wanted:
                return min(MIN_S * GROWTH**bucket, self.longest_s)
        return 0.0


def _bucket(took_s: float) -> int:
    if took_s <= MIN_S:
        return 0
    return min(BUCKETS - 1, math.ceil(math.log(took_s / MIN_S) / _LOG_GROWTH))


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
    """Reads over time, in constant space: counted in slots that grow wider as time goes on. Slot i
    covers ``slot_s`` seconds from ``began + i * slot_s``. Those without reads are not kept."""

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
