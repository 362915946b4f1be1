"""Tags while nodes are killed and tiers are drained, on tiers too small for all entries.

Run it with ``./dev pytest -m slow tests/chaos/test_tags.py``.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.crew import Crew
from tests.harness.figures import report
from tiercluster import Client
from tiercluster.errors import TierclusterError

KEYS = [f"k{i}" for i in range(300)]
TAGS = [f"t{i}" for i in range(12)]


@dataclass(slots=True)
class Write:
    tags: list[str]
    ended: float = inf  # monotonic seconds


class Taggers(Crew):
    """Threads that write values with tags, invalidate the tags and read. ``served``: values that
    were read after an invalidation that began after their write."""

    def __init__(self, addresses: str) -> None:
        self.writes: dict[int, Write] = {}
        self.invalidated = dict.fromkeys(TAGS, 0.0)  # start of the last one that has ended
        self.served: list[tuple[int, str]] = []
        self.counts = dict.fromkeys(("hits", "misses", "errors", "invalidations"), 0)
        self._addresses, self._numbers = addresses, itertools.count(1)
        works = [self._write, self._write, self._read, self._read, self._read, self._invalidate]
        super().__init__(*[partial(self._run, work, seed) for seed, work in enumerate(works)])

    def _run(self, work: Callable[[Client, random.Random], None], seed: int) -> None:
        chance = random.Random(seed)
        with Client(self._addresses, timeout=1.0) as client:
            while not self.over.is_set():
                try:
                    work(client, chance)
                except TierclusterError:
                    self.counts["errors"] += 1

    def _write(self, client: Client, chance: random.Random) -> None:
        number, write = next(self._numbers), Write(chance.sample(TAGS, 2))
        self.writes[number] = write
        try:
            filling = chance.randbytes(20_000)
            client.set(chance.choice(KEYS), [number, filling], tags=write.tags)
        finally:  # even if its outcome is unknown: its tokens are older
            write.ended = time.monotonic()

    def _invalidate(self, client: Client, chance: random.Random) -> None:
        tag, began = chance.choice(TAGS), time.monotonic()
        client.invalidate_tag(tag)
        self.invalidated[tag] = began
        self.counts["invalidations"] += 1
        time.sleep(0.25)

    def _read(self, client: Client, chance: random.Random) -> None:
        known = dict(self.invalidated)
        value = client.get(chance.choice(KEYS))
        self.counts["misses" if value is None else "hits"] += 1
        if value is not None:
            write = self.writes[value[0]]
            self.served += [(value[0], tag) for tag in write.tags if known[tag] > write.ended]


@pytest.mark.slow
def test_no_invalidated_value_is_served_whatever_fails(tmp_path: Path) -> None:
    sizes = {"hot": "1MiB", "warm": "1MiB", "cold": "4MiB"}
    with ClusterUnderTest(tmp_path, sizes=sizes) as cluster:
        cluster.wait_until_stable()
        with Taggers(cluster.addresses) as taggers:
            for node, ref in (("n1", "n2/cold"), ("n2", "n3/hot"), ("n3", "n1/*")):
                time.sleep(2.0)
                cluster.kill(node)
                time.sleep(3.0)
                cluster.restart(node)
                cluster.wait_state(node, "UP")
                assert cluster.order("tier", "drain", ref, "--wait").code == 0
                time.sleep(2.0)
                assert cluster.order("tier", "restore", ref, "--wait").code == 0
    report("tags", writes=len(taggers.writes), served=len(taggers.served), **taggers.counts)
    assert not taggers.served
    assert taggers.counts["hits"] > 100
