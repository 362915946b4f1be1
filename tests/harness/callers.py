"""Clients that work on the same few keys and record every result.

They write values that nobody else writes, and count on keys of their own kind.
"""

from __future__ import annotations

import random
import time
from functools import partial
from threading import Event
from typing import Any

from tiercluster import Client

from .crew import Crew
from .history import Asked, Recorder

VALUES = [f"key{i}" for i in range(8)]
COUNTERS = [f"count{i}" for i in range(3)]
COUNTER_STEP = 1_000_000  # between the values at which counters start: no count reaches the next
BATCH_KEYS = 3
PAUSE_S = 0.003


class Numbers:
    """Each is given out once, whichever client asks."""

    def __init__(self, client: int) -> None:
        self._client = client
        self._count = 0

    def next(self) -> int:
        self._count += 1
        return self._count * 1000 + self._client


class Caller:
    """Sets, gets, deletes, compares-and-sets and counts."""

    def __init__(self, addresses: str, recorder: Recorder, seed: int) -> None:
        self._client = Client(addresses, timeout=5.0)
        self._recorder = recorder
        self._rng = random.Random(f"{seed}/{recorder.client}")
        self._numbers = Numbers(recorder.client)

    def run(self, over: Event) -> None:
        with self._client:
            while not over.is_set():
                self._step()
                time.sleep(PAUSE_S)

    def _step(self) -> None:
        client = self._client
        record = self._recorder.record
        key = self._rng.choice(VALUES)
        counter = self._rng.choice(COUNTERS)
        new = self._numbers.next()
        match self._rng.choices("rwcdinRW", (5, 4, 2, 1, 2, 1, 1, 1))[0]:
            case "r":
                record(key, "r", None, lambda: client.get(key))
            case "w":
                record(key, "w", new, lambda: _stored(client.set(key, new)))
            case "d":
                record(key, "d", None, lambda: client.delete(key))
            case "c":
                self._compare_and_set(key, new)
            case "i":
                first = new * COUNTER_STEP
                record(counter, "i", (1, first), lambda: client.incr(counter, initial=first - 1))
            case "R":
                self._get_many(self._rng.sample(VALUES, BATCH_KEYS))
            case "W":
                self._set_many(self._rng.sample(VALUES, BATCH_KEYS), new)
            case _:
                record(counter, "r", None, lambda: client.get(counter))

    def _get_many(self, keys: list[str]) -> None:
        def read() -> list[Any]:
            found = self._client.get_many(keys)
            return [found.get(key) for key in keys]

        self._recorder.record_all([Asked(key, "r") for key in keys], read)

    def _set_many(self, keys: list[str], new: int) -> None:
        def write() -> list[bool]:
            refused = self._client.set_many(dict.fromkeys(keys, new))
            return [_stored(key not in refused) for key in keys]

        self._recorder.record_all([Asked(key, "w", new) for key in keys], write)

    def _compare_and_set(self, key: str, new: int) -> None:
        versions: list[int] = []

        def read() -> Any:
            item = self._client.gets(key)
            versions.extend([item.version] if item else [])
            return item.value if item else None

        old = self._recorder.record(key, "r", None, read)
        if versions:
            cas = (old, new)
            self._recorder.record(key, "c", cas, lambda: self._client.cas(key, new, versions[0]))


def _stored(done: bool) -> bool:
    """Raise if a write was refused, because the old value may or may not remain."""
    if not done:
        raise RuntimeError("not stored")
    return True


class Callers(Crew):
    """Each works in a thread of its own."""

    def __init__(self, *callers: Caller) -> None:
        super().__init__(*[partial(self._run, caller) for caller in callers])

    def _run(self, caller: Caller) -> None:
        caller.run(self.over)
