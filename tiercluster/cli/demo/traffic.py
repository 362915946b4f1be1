"""The demo's clients: players that replay a key trace through the cache, and one auditor.

A player reads a key; on a miss it loads the row from the database and caches it. One request in
UPDATE_EACH changes the row first. The auditor has its own client and only reads what the players
wrote.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from tiercluster.cli.picture.timeline import Timeline
from tiercluster.cluster.client.client import Client
from tiercluster.cluster.errors import TierclusterError

from .ledger import PHASES, Database, PhaseTally, shares

PLAYERS = 3
UPDATE_EACH = 40  # requests
REQUEST_S = 0.001  # each player's pace: the demo shows a cluster, not a saturated laptop
STORE_TRIES = 20
TRY_AGAIN_S = 0.05
TIMEOUT_S = 10.0  # per call with its retries: a busy machine is not a cluster failure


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
        due = time.monotonic()
        try:
            for key in self.keys():
                if self._stage.stopped.is_set():
                    return
                self.request(key, self.tallies[self._stage.phase])
                self._notice_route()
                due = max(due + REQUEST_S, time.monotonic() - REQUEST_S)
                time.sleep(max(0.0, due - time.monotonic()))
        finally:
            self._client.close()

    def keys(self) -> Any:
        raise NotImplementedError

    def request(self, key: str, tally: PhaseTally) -> None:
        raise NotImplementedError

    def read(self, key: str, tally: PhaseTally) -> Any:
        """Read a key, then check and count the result. Returns the value or None."""
        floor = self._database.floor(key)
        began = time.monotonic()
        value = self._tried(lambda: self._client.get(key))
        ended = time.monotonic()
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
            self.routed_at = time.monotonic()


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


def crowd(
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
    total = Timeline(stage.began)
    for worker in workers:
        total.merge(worker.timeline)
    return total
