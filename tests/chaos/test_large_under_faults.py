"""Faults and planned work under reads and overwrites of large values: none is lost, old or mixed.

TIERCLUSTER_LARGE_TOTAL_MB=200 ./dev pytest -m slow -s tests/chaos/test_large_under_faults.py

That takes up to five times the size on the disk. The default is 2,000 MB.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any

import numpy
import pytest

from tests.harness.cluster import wait_until
from tests.harness.figures import report
from tests.harness.heavy_cluster import STEP_S, HeavyCluster
from tests.harness.lab.preload import Call, SickDisk
from tests.harness.promise import FOREIGN, Oracle
from tiercluster import Client
from tiercluster.errors import DeadlineExceeded, Unavailable

MB = 10**6
TOTAL_MB = int(os.environ.get("TIERCLUSTER_LARGE_TOTAL_MB", "2000"))
ALL_MB = (1, 1, 2, 4, 8, 9, 9, 12, 17, 20, 20, 33, 34, 40, 50, 70, 70)
ALL_MB += (100, 100, 150, 200, 250, 300, 500)
SIZES_MB = {f"k{at}": ALL_MB[at] for at, mb in enumerate(accumulate(ALL_MB)) if mb <= TOTAL_MB}
KEYS = list(SIZES_MB)
OVERWRITTEN = KEYS[::-2]  # not all: an overwrite would hide a loss
# An overwritten value stays for a few seconds, and nothing alive may be evicted.
TIERS = {"hot": "64MiB", "warm": "64MiB", "cold": f"{2 * TOTAL_MB + 1000}MB"}
HANG_S, PAUSE_S = 20.0, 0.2
WORDS = MB // 8
# Multiplying by an odd number makes the words incompressible, and can be undone.
SCRAMBLE = numpy.uint64(0x9E3779B97F4A7C15)
UNSCRAMBLE = numpy.uint64(pow(int(SCRAMBLE), -1, 2**64))


def first_word(key: str, number: int) -> int:
    return number << 40 | KEYS.index(key) << 32


def value_of(key: str, number: int) -> Any:
    """Each word tells its key, its write and its position."""
    first = first_word(key, number)
    words = numpy.arange(first, first + SIZES_MB[key] * WORDS, dtype=numpy.uint64)
    words *= SCRAMBLE
    return words


def number_in(key: str, value: Any) -> int | None:
    if value is None:
        return None
    value *= UNSCRAMBLE
    first = first_word(key, number := int(value[0]) >> 40)
    rows = enumerate(value.reshape(SIZES_MB[key], WORDS))
    words = numpy.arange(first, first + WORDS, dtype=numpy.uint64)
    return number if all((row == words + at * WORDS).all() for at, row in rows) else FOREIGN


class Traffic:
    """A writer and two readers. ``calls``: how many have ended in each way."""

    def __init__(self, client: Client) -> None:
        self._client, self._over = client, threading.Event()
        self.oracle, self.calls = Oracle(), Counter[str]()

    def write(self, key: str) -> None:
        number = self.oracle.begin(key)
        assert self._client.set(key, value_of(key, number)), f"{key} was not stored"
        self.oracle.acknowledge(key, number)

    def read(self, key: str) -> None:
        floor = self.oracle.floor(key)
        self.oracle.judge(key, floor, number_in(key, self._client.get(key)))
        assert self.oracle.is_kept, self.oracle.breaches

    def verify(self) -> None:
        """Read all keys, and wait for one more write. None of these reads may fail."""
        writes = self.calls["write"]
        for key in KEYS:
            self.read(key)
        wait_until(lambda: self._over.is_set() or self.calls["write"] > writes, "a write", STEP_S)
        assert not self._over.is_set()

    @contextmanager
    def running(self) -> Iterator[None]:
        roles = (self.write, OVERWRITTEN), (self.read, OVERWRITTEN), (self.read, KEYS)
        with ThreadPoolExecutor(len(roles)) as pool:
            loops = [pool.submit(self._repeat, *role, Random(n)) for n, role in enumerate(roles)]
            for loop in loops:
                loop.add_done_callback(lambda _: self._over.set())
            try:
                yield
            finally:
                self._over.set()
                for loop in loops:
                    loop.result()

    def _repeat(self, call: Callable[[str], None], keys: list[str], random: Random) -> None:
        while not self._over.wait(random.uniform(0, 2 * PAUSE_S)):
            try:
                call(random.choice(keys))
                self.calls[call.__name__] += 1
            except (Unavailable, DeadlineExceeded) as error:
                self.calls[f"{call.__name__}: {error}"] += 1


class Site(HeavyCluster):
    """Three nodes with credentials, whose disks fail in their system calls."""

    def __init__(self, directory: Path) -> None:
        self.keys, self.disks = directory / "keys", dict[str, SickDisk]()
        super().__init__(directory, sizes=TIERS, env={"TIERCLUSTER_CREDENTIALS": str(self.keys)})
        nodes = [f"--node={node}" for node in (*self.ids, "n4")]
        assert self.cli("keygen", "--out", str(self.keys), *nodes).code == 0

    def environment(self, node: str) -> dict[str, str]:
        self.disks[node] = self.new_disk(node)
        return super().environment(node) | self.disks[node].env()

    def spoil_disk(self, node: str, error: int = 0, delay_s: float = 0.0) -> None:
        for call in Call:
            self.disks[node].set(call, error, delay_s=delay_s)

    def mend_disk(self, node: str) -> None:
        wait_until(lambda: self.states()[f"{node}/cold"] != "UP", "the disk is taken out")
        self.disks[node].heal()

    def stop_cleanly(self, node: str) -> None:
        assert self.processes[node].stop(STEP_S) == 0


def steps(site: Site) -> Iterator[tuple[str, Callable[[], None], Callable[[], None]]]:
    """Each with what begins it and what ends it."""
    yield "broken disk", partial(site.spoil_disk, "n1", errno.EIO), partial(site.mend_disk, "n1")
    yield "hung disk", partial(site.spoil_disk, "n2", 0, HANG_S), partial(site.mend_disk, "n2")
    yield "kill -9", partial(site.kill, "n3"), partial(site.restart, "n3")
    drain, restore = (partial(site.wait, "tier", verb, "n1/cold") for verb in ("drain", "restore"))
    yield "drain", drain, restore
    yield "join", partial(site.join, "n4"), lambda: None
    for node in site.ids:
        yield f"restart {node}", partial(site.stop_cleanly, node), partial(site.restart, node)


@pytest.mark.alone
def test_faults_and_planned_work_lose_no_large_value(tmp_path: Path) -> None:
    with Site(tmp_path) as site, site.client(credentials=site.keys) as client:
        site.wait("status")
        traffic = Traffic(client)
        for key in KEYS:
            traffic.write(key)
        site.wait("status")
        with traffic.running():
            for name, begin, end in steps(site):
                times, before = [time.monotonic()], traffic.calls.copy()
                for work in (begin, traffic.verify, end, partial(site.wait, "status")):
                    work()
                    times.append(time.monotonic())
                took_s, calls = numpy.diff(times).tolist(), traffic.calls.copy() - before
                report("large_under_faults", step=name, took_s=took_s, calls=calls)
            traffic.verify()
