"""When a node works for its memory: above its limit, in short slices, and not for ever in vain."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.node.shard_world import MiB, ShardUnderTest, key, settings
from tiercluster.node.common.blocks import Record
from tiercluster.node.store.changes import Batch
from tiercluster.node.workers import memory_watch
from tiercluster.node.workers.memory_watch import MAX_SLICE_S, PAUSE_S, MemoryWatch

STEP_S, ROUND_STEPS = 0.0005, 1000
LIMIT = (40 + 4 + 1.15 * 100) * MiB


class Process:
    """Its ``holes`` go with a trim, and ``gain`` of what is ``pinned`` with each round."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.longest_s = 100.0, 0.0
        self.used, self.holes, self.pinned, self.gain = 40 * MiB, 0, 0, 0
        self.trims = self.rounds = 0
        self.store = ShardUnderTest(settings(hot=80 * MiB, warm=20 * MiB)).shard.store
        monkeypatch.setattr(memory_watch, "defragment", self._defragment)
        self.watch = MemoryWatch(self.store, self.resident, self._trim, lambda: self.now)
        self.used = 140 * MiB

    def resident(self) -> int:
        return self.used + self.holes + self.pinned

    def _trim(self, max_heap_bytes: int) -> Iterator[None]:
        self.trims, self.holes = self.trims + 1, 0
        yield

    def _defragment(self, store: object) -> Iterator[None]:
        for _ in range(ROUND_STEPS):
            self.now += STEP_S
            yield
        self.rounds, self.pinned = self.rounds + 1, max(0, self.pinned - self.gain)

    def run(self, seconds: float, turn_s: float = 0.0) -> None:
        until = self.now + seconds
        while self.now < until:
            began = self.now = max(self.now + turn_s, self.watch.due)
            self.watch.turn()
            self.longest_s = max(self.longest_s, self.now - began)

    def fill(self, count: int) -> None:
        for number in range(count):
            self.store.put_hot(Batch.of(Record(key(number), 1, 0, bytes(200)), 0, 0.0))


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Process:
    return Process(monkeypatch)


def test_a_node_within_its_limit_does_nothing(process: Process) -> None:
    process.holes = 18 * MiB
    process.run(100)
    assert (process.trims, process.rounds) == (0, 0)


def test_nothing_is_moved_if_a_trim_is_enough(process: Process) -> None:
    process.holes = 20 * MiB
    process.run(100)
    assert (process.trims, process.rounds) == (1, 0)


@pytest.mark.parametrize(("turn_s", "longest_s"), [(0.0, 0.001), (0.05, MAX_SLICE_S)])
def test_rounds_go_on_in_short_slices_until_the_node_is_within_its_limit(
    process: Process, turn_s: float, longest_s: float
) -> None:
    process.pinned, process.gain = 45 * MiB, 10 * MiB
    process.run(30, turn_s)
    assert process.rounds == 3
    assert process.resident() <= LIMIT
    assert process.longest_s == pytest.approx(longest_s, abs=1.01 * STEP_S)


def test_work_that_does_not_help_takes_a_hundredth_of_the_time(process: Process) -> None:
    process.used = 500 * MiB
    process.run(1000)
    assert 0.005 < process.rounds * ROUND_STEPS * STEP_S / 1000 < 0.011
    assert process.trims <= 1000 / PAUSE_S + process.rounds


def test_a_shift_ends_the_pause(process: Process) -> None:
    process.used = 500 * MiB
    process.run(3)
    process.fill(900)
    process.run(3)
    assert process.rounds == 1
    process.fill(1100)
    process.run(3)
    assert process.rounds == 2
