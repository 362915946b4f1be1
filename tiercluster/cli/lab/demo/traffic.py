"""The demo's clients: players that replay a key trace through the cache, and one auditor.

A player reads a key; on a miss it loads the row from the database and caches it. One request in
UPDATE_EACH changes the row first. The auditor has its own client and only reads what the players
wrote. Every read is checked: one that starts after a write was acknowledged must return that write,
a later one, or a miss.
"""

from __future__ import annotations

import hashlib
import itertools
import random
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from tiercluster.cli.lab.measuring import Timeline
from tiercluster.client.client import Client
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError

SMALLEST, SPREAD = 1000, 3000  # characters of a value
PHASES = ("warm-up", "before", "during", "after")
PLAYERS = 3
UPDATE_EACH = 40  # requests
REQUEST_S = 0.001  # each player's pace: the demo shows a cluster, not a saturated laptop
STORE_TRIES = 20
TRY_AGAIN_S = 0.05
TIMEOUT_S = 10.0  # per call with its retries: a busy machine is not a cluster failure


class Database:
    """The database behind the cache. It has the current version of each row, and the newest version
    whose write to the cache was acknowledged. Each row has one writer thread; all threads may
    read."""

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}
        self._acknowledged: dict[str, int] = {}

    def load(self, key: str) -> list[Any]:
        """The value to cache: the row's version, and a text that depends only on the key."""
        return [self._versions.get(key, 1), text_of(key)]

    def update(self, key: str) -> list[Any]:
        """Change the row and return the new value."""
        self._versions[key] = self._versions.get(key, 1) + 1
        return self.load(key)

    def acknowledge(self, key: str, version: int) -> None:
        self._acknowledged[key] = max(version, self._acknowledged.get(key, 0))

    def floor(self, key: str) -> int:
        """The oldest version that a read starting now may return."""
        return self._acknowledged.get(key, 0)

    def is_stale(self, key: str, floor: int, value: Any) -> bool:
        """True if a hit is older than ``floor``, taken before the read, or not from this row."""
        return not floor <= value[0] <= self._versions.get(key, 1) or value[1] != text_of(key)


def text_of(key: str) -> str:
    """Text that depends only on the key, as does its length; like real text, it shrinks by half."""
    length = SMALLEST + zlib.crc32(key.encode()) % SPREAD
    return hashlib.shake_128(key.encode()).hexdigest(length // 2)


def player_of(key: str, players: int) -> int:
    """The player that requests this key: always the same one, so that each row has one writer."""
    return zlib.crc32(b"player" + key.encode()) % players


def shares(trace: Iterable[str], players: int) -> list[list[str]]:
    """Split the trace by player, keeping its order."""
    dealt: list[list[str]] = [[] for _ in range(players)]
    for key in trace:
        dealt[player_of(key, players)].append(key)
    return dealt


@dataclass(slots=True)
class PhaseTally:
    """The counts of one thread in one phase. ``seconds`` are the durations of reads."""

    reads: int = 0
    hits: int = 0
    failed_reads: int = 0
    stale_reads: int = 0
    writes: int = 0
    failed_writes: int = 0
    seconds: list[float] = field(default_factory=list)

    def add(self, other: PhaseTally) -> None:
        self.reads += other.reads
        self.hits += other.hits
        self.failed_reads += other.failed_reads
        self.stale_reads += other.stale_reads
        self.writes += other.writes
        self.failed_writes += other.failed_writes
        self.seconds += other.seconds

    @property
    def hit_ratio(self) -> float:
        return self.hits / self.reads if self.reads else 0.0

    def percentile_us(self, share: float) -> float:
        """A percentile of the read durations in microseconds, by nearest rank."""
        ordered = sorted(self.seconds)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))] * 1e6 if ordered else 0.0


def total(tallies: Iterable[PhaseTally]) -> PhaseTally:
    summed = PhaseTally()
    for tally in tallies:
        summed.add(tally)
    return summed


@dataclass(slots=True)
class Stage:
    """State that the demo's main thread shares with its clients; only that thread writes it.
    ``watched`` is a key that the tier ``ref`` serves until it fails; ``began`` is when the clients
    started, in monotonic seconds."""

    phase: str = PHASES[0]
    watched: str = ""
    ref: str = ""
    stopped: threading.Event = field(default_factory=threading.Event)
    began: float = 0.0


class DemoClient(threading.Thread):
    """One client in its own thread. ``routed_at`` is when it first routed around the broken tier,
    in monotonic seconds."""

    def __init__(self, name: str, addresses: str, database: Database, stage: Stage) -> None:
        super().__init__(name=name, daemon=True)
        self._database, self._stage = database, stage
        self._client = Client(addresses, timeout=TIMEOUT_S)
        self.tallies = {phase: PhaseTally() for phase in PHASES}
        self.timeline = Timeline(stage.began)
        self.routed_at: float | None = None
        self.errors: list[str] = []
        self.is_through = True  # has replayed its share of the trace at least once

    def run(self) -> None:
        due = monotonic()
        try:
            for key in self.keys():
                if self._stage.stopped.is_set():
                    return
                self.request(key, self.tallies[self._stage.phase])
                self._notice_route()
                due = max(due + REQUEST_S, monotonic() - REQUEST_S)
                time.sleep(max(0.0, due - monotonic()))
        finally:
            self._client.close()

    def keys(self) -> Any:
        raise NotImplementedError

    def request(self, key: str, tally: PhaseTally) -> None:
        raise NotImplementedError

    def read(self, key: str, tally: PhaseTally) -> Any:
        """Read a key, then check and count the result. Returns the value or None."""
        floor = self._database.floor(key)
        began = monotonic()
        value = self._tried(lambda: self._client.get(key))
        ended = monotonic()
        tally.seconds.append(ended - began)
        tally.reads += 1
        if isinstance(value, TierclusterError):
            tally.failed_reads += 1
            self.timeline.fail(ended)
            return None
        self.timeline.record(ended, ended - began)
        if value is not None:
            tally.hits += 1
            tally.stale_reads += self._database.is_stale(key, floor, value)
        return value

    def _tried(self, call: Callable[[], Any]) -> Any:
        """The result of the call, or the error it raised."""
        try:
            return call()
        except TierclusterError as error:
            if not self.errors:
                self.errors.append(f"{type(error).__name__}: {error}")
            return error

    def _notice_route(self) -> None:
        stage = self._stage
        if self.routed_at is not None or not stage.watched:
            return
        if self._client.explain(stage.watched).tiers.get("cold") != stage.ref:
            self.routed_at = monotonic()


class Player(DemoClient):
    """Replays its share of the trace, over and over."""

    def __init__(
        self, name: str, addresses: str, database: Database, stage: Stage, share: Sequence[str]
    ) -> None:
        super().__init__(name, addresses, database, stage)
        self._share = share
        self._count = 0
        self.is_through = not share

    def keys(self) -> Any:
        return itertools.cycle(self._share)

    def request(self, key: str, tally: PhaseTally) -> None:
        self._count += 1
        self.is_through |= self._count > len(self._share)
        if self._count % UPDATE_EACH == 0:
            self._store(key, self._database.update(key), tally)
        if self.read(key, tally) is None:
            self._store(key, self._database.load(key), tally)

    def _store(self, key: str, value: Any, tally: PhaseTally) -> None:
        """Store a value and retry if that fails: the cache may still hold the row's old value."""
        for _ in range(STORE_TRIES):
            tally.writes += 1
            stored = self._tried(lambda: self._client.set(key, value) or self._dropped(key))
            if stored is True:
                self._database.acknowledge(key, value[0])
                return
            tally.failed_writes += 1
            time.sleep(TRY_AGAIN_S)

    def _dropped(self, key: str) -> bool:
        """Delete the old value, because the cache has refused to store the new one."""
        self._client.delete(key)
        return True


class RandomReader(DemoClient):
    """Reads keys of all players at random."""

    def __init__(
        self, name: str, addresses: str, database: Database, stage: Stage, keys: Sequence[str]
    ) -> None:
        super().__init__(name, addresses, database, stage)
        self._keys = keys
        self._rng = random.Random(7)

    def keys(self) -> Any:
        while True:
            yield self._rng.choice(self._keys)

    def request(self, key: str, tally: PhaseTally) -> None:
        self.read(key, tally)


def make_clients(
    addresses: str, database: Database, stage: Stage, requests: Sequence[str]
) -> list[DemoClient]:
    """All clients: the players share the requests, the auditor reads any of them."""
    common = (addresses, database, stage)
    players = [
        Player(f"player-{i}", *common, share) for i, share in enumerate(shares(requests, PLAYERS))
    ]
    return [*players, RandomReader("auditor", *common, requests)]


@contextmanager
def playing(stage: Stage, workers: Sequence[DemoClient]) -> Iterator[None]:
    """Run the workers until the end of the block."""
    for worker in workers:
        worker.start()
    try:
        yield
    finally:
        stage.stopped.set()
        for worker in workers:
            worker.join()


def merged(workers: Sequence[DemoClient], stage: Stage) -> Timeline:
    """The combined timeline of all workers' reads."""
    timeline = Timeline(stage.began)
    for worker in workers:
        timeline.merge(worker.timeline)
    return timeline
