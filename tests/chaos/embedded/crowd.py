"""Processes that use one full local cache from threads and forks, and check each of their reads.

The changes of a key are numbered, and made one at a time. A `Ledger` outside the cache has the
number of the last one that was acknowledged, and no read that begins later may find an earlier one.
"""

from __future__ import annotations

import fcntl
import logging
import mmap
import multiprocessing
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import forkserver
from pathlib import Path
from random import Random

import tiercluster
from tiercluster import Client

SIZE_BYTES = 24 * 2**20
PROCESSES = 8
THREADS = 2
PLAIN = range(60)
COMPUTED = range(60, 80)
COSTLY = range(80, 96)  # only ever overwritten, and worth too much to be evicted
KEYS = COSTLY.stop
SIZES = 30, 900, 9000, 60_000, 200_000, 1_200_000
MAX_ONCE = 1500  # costly values that are written once
CALLS, HITS, ONCE = range(3)  # the counters


def value_of(key: int, number: int) -> bytes:
    chance = Random(key << 32 | number)
    size = chance.choice(SIZES[:-1] if key in COSTLY else SIZES)
    return number.to_bytes(8) + (chance.randbytes(size) if number % 4 else b"%d " % key * size)


class Ledger:
    """Numbers in shared memory, which survive any kill."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with open(folder / "ledger", "a+b") as file:
            file.truncate(3 * KEYS * 8)
            numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self.begun = numbers[:KEYS]
        self.acknowledged = numbers[KEYS : 2 * KEYS]
        self.counts = numbers[2 * KEYS :]

    @contextmanager
    def turn(self, name: object) -> Iterator[None]:
        with open(self.folder / f"turn-{name}", "a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # also for the child of another thread's fork

    @contextmanager
    def changing(self, key: int) -> Iterator[int]:
        with self.turn(key):
            self.begun[key] += 1
            yield self.begun[key]
            self.acknowledged[key] = self.begun[key]

    def write(self, complaint: str) -> None:
        with open(self.folder / "complaints", "a") as file:
            file.write(complaint)

    def complaints(self) -> list[str]:
        self.write("")
        return (self.folder / "complaints").read_text().splitlines()


class User:
    def __init__(self, cache: Client, ledger: Ledger) -> None:
        self._cache = cache
        self._ledger = ledger

        @cache.cached(key="computed {key}")
        def computed(key: int) -> bytes:
            return value_of(key, ledger.begun[key])

        self._computed = computed

    def act(self, chance: Random) -> None:
        key = chance.randrange(KEYS)
        draw = chance.random()
        if draw < 0.5:
            self.read(key)
        elif draw < 0.85:
            self._change(key, chance)
        elif draw < 0.97:
            self.fill(chance)
        else:
            self._add_costly()
        self._ledger.counts[CALLS] += 1

    def read(self, key: int) -> None:
        least = self._ledger.acknowledged[key]
        found = self._computed(key) if key in COMPUTED else self._cache.get(f"{key}.")
        if found is None:
            assert key not in COSTLY or not least, f"the costly value of {key} is lost"
            return
        number = int.from_bytes(found[:8])
        assert number >= least, f"{key} is stale: {number} after {least}"
        assert found == value_of(key, number), f"{key} is torn"
        self._ledger.counts[HITS] += 1

    def _change(self, key: int, chance: Random) -> None:
        cache = self._cache
        name = f"{key}."
        with self._ledger.changing(key) as number:
            if key in COMPUTED:
                self._computed.invalidate(key)
            elif key in COSTLY:
                assert cache.set(name, value_of(key, number), cost=86_400)
            elif chance.random() < 0.7:
                assert cache.set(name, value_of(key, number), tags=[name])
            else:
                chance.choice([cache.delete, cache.invalidate_tag, cache.delete_prefix])(name)

    def fill(self, chance: Random) -> None:
        size = chance.choice(SIZES)
        count = min(SIZES[-1] // size // 4 + 1, 50)
        self._cache.set_many({f"x{chance.random()}": os.urandom(size) for _ in range(count)})

    def _add_costly(self) -> None:
        counts = self._ledger.counts
        with self._ledger.turn("once"):
            if (number := counts[ONCE]) < MAX_ONCE:
                assert self._cache.set(f"once {number}", number, cost=86_400)
                counts[ONCE] += 1

    def read_all(self) -> None:
        for key in range(KEYS):
            self.read(key)
        expected = {f"once {number}": number for number in range(self._ledger.counts[ONCE])}
        assert self._cache.get_many(expected) == expected


def connect(place: Path) -> Client:
    return tiercluster.local(place, size=SIZE_BYTES, on_error="raise", timeout=120)


def _work(place: Path, folder: Path, seed: float) -> None:
    os.setpgid(0, 0)
    ledger = Ledger(folder)
    logging.basicConfig(stream=ledger)

    def reporting(work: Callable[[], None]) -> None:
        try:
            work()
        except Exception:  # noqa: BLE001 - the test fails with it
            ledger.write(traceback.format_exc())
        os._exit(0)

    def act(user: User, count: int) -> None:
        chance = Random(f"{seed} {os.getpid()} {threading.get_ident()}")
        for _ in range(count):
            user.act(chance)

    def act_and_fork() -> None:
        user = User(connect(place), ledger)
        for _ in range(THREADS):
            threading.Thread(target=reporting, args=[lambda: act(user, 10**9)]).start()
        while multiprocessing.parent_process().is_alive():
            time.sleep(0.1)
            if not (child := os.fork()):
                reporting(lambda: act(user, 5))
            os.waitpid(child, 0)

    reporting(act_and_fork)


class Crowd:
    def __init__(self, place: Path, ledger: Ledger, chance: Random) -> None:
        self._arguments = place, ledger.folder
        self._ledger = ledger
        self._chance = chance
        forkserver._forkserver._stop()  # noqa: SLF001 - an earlier one does not see our mounts
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__, "tiercluster.client.local"])
        self._processes: list[multiprocessing.process.BaseProcess] = []

    def work(self, calls: int) -> None:
        """Start the missing processes, and wait until so many more calls are done."""
        while len(self._processes) < PROCESSES:
            arguments = *self._arguments, self._chance.random()
            self._processes.append(self._context.Process(target=_work, args=arguments))
            self._processes[-1].start()
        goal = self._ledger.counts[CALLS] + calls
        while self._ledger.counts[CALLS] < goal:
            assert all(p.is_alive() for p in self._processes), self._ledger.complaints()
            time.sleep(0.002)

    def kill(self, count: int = PROCESSES) -> None:
        self._chance.shuffle(self._processes)
        victims = self._processes[:count]
        del self._processes[:count]
        for process in victims:
            process.kill()
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        for process in victims:
            process.join()
            process.close()
