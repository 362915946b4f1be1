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
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from tiercluster.cli.lab.load import LoadClient, Tally, running
from tiercluster.client.client import Client
from tiercluster.common.clock import monotonic

SMALLEST = 1000  # characters in the shortest value
SPREAD = 3000  # by how many characters a value may be longer
PHASES = ("warm-up", "before", "during", "after")
PLAYERS = 3
UPDATE_EACH = 40  # requests
REQUEST_S = 0.001  # each player's pace: the demo shows a cluster, not a saturated laptop
STORE_TRIES = 20
TRY_AGAIN_S = 0.05
TIMEOUT_S = 10.0  # per call with its retries: a busy machine is not a cluster failure


class Database:
    """A simulated database behind the cache, against which the demo detects stale reads.

    For each row it has the current version, and the newest version whose write to the cache was
    acknowledged. Each row has one writer thread; all threads may read.
    """

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}
        self._acknowledged: dict[str, int] = {}

    def load(self, key: str) -> list[Any]:
        """Return the value to cache: the row's version, and a text derived from the key."""
        return [self._versions.get(key, 1), text_of(key)]

    def update(self, key: str) -> list[Any]:
        """Change the row and return the new value."""
        self._versions[key] = self._versions.get(key, 1) + 1
        return self.load(key)

    def acknowledge(self, key: str, version: int) -> None:
        self._acknowledged[key] = max(version, self._acknowledged.get(key, 0))

    def min_version(self, key: str) -> int:
        """Return the key's newest version whose write to the cache was acknowledged, or 0.

        A read that starts now and gets an older version is stale.
        """
        return self._acknowledged.get(key, 0)

    def is_stale(self, key: str, min_version: int, value: Any) -> bool:
        """Return whether a value from the cache is outdated, or belongs to another row.

        ``min_version`` must have been taken before the read began.
        """
        version, text = value
        is_valid_version = min_version <= version <= self._versions.get(key, 1)
        return not is_valid_version or text != text_of(key)


def text_of(key: str) -> str:
    """Derive a text and its length from a key. Like real text, it compresses to about half."""
    length = SMALLEST + zlib.crc32(key.encode()) % SPREAD
    return hashlib.shake_128(key.encode()).hexdigest(length // 2)


def player_of(key: str, players: int) -> int:
    """Return the number of the client thread that replays this key, and is its only writer."""
    return zlib.crc32(b"player" + key.encode()) % players


def shares(trace: Iterable[str], players: int) -> list[list[str]]:
    """Divide the requested keys among the client threads, keeping their order.

    All requests for the same key go to the same thread.
    """
    keys_by_player: list[list[str]] = [[] for _ in range(players)]
    for key in trace:
        keys_by_player[player_of(key, players)].append(key)
    return keys_by_player


@dataclass(slots=True)
class Stage:
    """State that the demo's main thread writes, and its client threads read.

    Attributes:
        phase: The current phase, under which the clients count their calls.
        watched: A key that is routed to the broken tier until the failover; empty before the fault.
        ref: The broken tier, such as "n2/cold".
    """

    phase: str = PHASES[0]
    watched: str = ""
    ref: str = ""


@dataclass
class DemoClient(LoadClient):
    """A client thread of the demo, which checks every read for staleness.

    Attributes:
        keys: The keys to replay over and over.
        is_auditor: Whether the thread only reads those keys, at random, and never writes.
        tallies: The counts and latencies for each phase.
        routed_at: When the client first avoided the broken tier, in monotonic seconds.
    """

    database: Database
    stage: Stage
    keys: Sequence[str]
    is_auditor: bool = False
    pace_s: float = field(default=REQUEST_S, kw_only=True)
    tallies: dict[str, Tally] = field(default_factory=lambda: {name: Tally() for name in PHASES})
    routed_at: float | None = None
    is_through: bool = False  # whether this client has finished its warm-up

    def steps(self) -> Iterator[None]:
        """Replay the keys forever, one per step. The auditor reads random keys instead."""
        rng = random.Random(7)
        for count, key in enumerate(itertools.cycle(self.keys), 1):
            self.tally = self.tallies[self.stage.phase]
            self.is_through = self.is_auditor or count > len(self.keys)
            if self.is_auditor:
                self._checked_read(rng.choice(self.keys))
            else:
                self._replay_request(key, is_update=count % UPDATE_EACH == 0)
            self._detect_rerouting()
            yield

    def _replay_request(self, key: str, is_update: bool) -> None:
        """Read a key and fill the cache on a miss. For an update, change the row first."""
        if is_update:
            self._store(key, self.database.update(key))
        if not self._checked_read(key):
            self._store(key, self.database.load(key))

    def _checked_read(self, key: str) -> bool:
        """Read a key, and return whether it was a hit. An outdated value is counted as wrong."""
        min_version = self.database.min_version(key)
        found = self.read([key]).result
        if found and self.database.is_stale(key, min_version, found[key]):
            self.tally.wrong += 1
        return bool(found)

    def _store(self, key: str, value: Any) -> None:
        """Write a value to the cache, retrying on errors so that no outdated value remains."""
        for _ in range(STORE_TRIES):
            call = self.write({key: value})
            if call.result:  # the new value was refused, so the old one must go
                call = self.delete(key)
            if not call.error:
                self.database.acknowledge(key, value[0])
                return
            if self.stopping.wait(TRY_AGAIN_S):
                return

    def _detect_rerouting(self) -> None:
        """Record the time at which this client first routes around the broken tier."""
        stage = self.stage
        if self.routed_at is not None or not stage.watched:
            return
        if self.client.explain(stage.watched).tiers.get("cold") != stage.ref:
            self.routed_at = monotonic()


@contextmanager
def playing(addresses: str, stage: Stage, requests: Sequence[str]) -> Iterator[list[DemoClient]]:
    """Run the demo's client threads on these requests until the end of the block."""
    database = Database()
    workers = [DemoClient(database, stage, share) for share in shares(requests, PLAYERS)]
    workers.append(DemoClient(database, stage, requests, is_auditor=True))
    with running(workers, lambda: Client(addresses, timeout=TIMEOUT_S, credentials="")) as futures:
        yield workers
    for future in futures:
        future.result()
