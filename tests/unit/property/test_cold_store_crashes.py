"""The store never returns wrong data, whatever the disk does and whenever it is killed.

A block reads as it was written, or not at all. After a clean close everything is there; after a
crash, nothing is.
"""

from __future__ import annotations

import errno
import functools
import os
import random
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.seeds import seeds
from tiercluster.node.cold.cold_store import ColdStore, Opened
from tiercluster.node.common.failures import Failure
from tiercluster.node.store.tiers.injected_faults import Faults

CAPACITY = 2**20
CALLS = ("pwrite", "fsync", "replace", "unlink", "open")
ERRORS = (errno.EIO, errno.ENOSPC, errno.EROFS)


class Killed(BaseException):
    """The process ends in the middle of a call to the disk."""


class SickDisk:
    """Some calls fail, some writes are short, and at some of them the process is killed."""

    def __init__(self, dice: random.Random, patch: pytest.MonkeyPatch) -> None:
        self._dice = dice
        self._is_sick = self._is_dead = False
        for name in CALLS:
            patch.setattr(os, name, functools.partial(self._call, name, getattr(os, name)))

    def run(self, work: Callable[[], Any]) -> Any:
        self._is_sick, self._is_dead = True, False
        try:
            return work()
        finally:
            self._is_sick = False

    def _call(self, name: str, real: Callable[..., Any], *args: Any) -> Any:
        if not self._is_sick or threading.current_thread() is not threading.main_thread():
            return real(*args)
        fate = self._dice.random()
        if self._is_dead or fate < 0.03:
            if not self._is_dead and fate < 0.015:
                real(*args)
            self._is_dead = True
            raise Killed
        if fate < 0.06:
            number = self._dice.choice(ERRORS)
            raise OSError(number, os.strerror(number))
        if fate < 0.12 and name == "pwrite":
            fd, data, at = args
            return real(fd, data[: len(data) // 2], at)
        return real(*args)


class StoreAndModel:
    """A store and its expected contents."""

    def __init__(self, seed: int, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.dice = random.Random(seed)
        self.disk = SickDisk(self.dice, patch)
        self.directory = str(directory)
        self.blocks: dict[int, bytes] = {}
        self.closed: tuple[tuple[str, int], dict[int, bytes]] | None = None
        self.is_closed_well = False
        self.next = 1
        self.deaths = self.returns = 0
        self.start()

    def start(self) -> None:
        self.store = ColdStore(self.directory, Faults(lambda _: None))
        while isinstance(opened := self.store.open(wipe=False), Failure):
            pass
        self.check_opened(opened)

    def check_opened(self, opened: Opened) -> None:
        if opened.marker is None:
            assert not self.is_closed_well, "a clean close was forgotten"
            self.blocks = {}
        else:
            assert self.closed is not None, "the marker of a store that was open since"
            assert opened.marker == self.closed[0]
            assert opened.index == repr(opened.marker).encode()
            self.blocks = self.closed[1]
            self.returns += 1
        self.closed, self.is_closed_well = None, False
        self.check_blocks()

    def check_blocks(self) -> None:
        numbers = range(max(1, self.next - 300), self.next + 3)
        found = self.store.read(numbers)
        assert not isinstance(found, Failure), found
        expected = tuple(
            self.blocks.get(number) if number >= self.store.oldest else None for number in numbers
        )
        assert found == (expected, None)
        assert self.store.size_bytes <= CAPACITY

    # --- events ---------------------------------------------------------------------------------

    def step(self) -> None:
        act = self.dice.choices((self.write, self.probe, self.close_and_open), (12, 1, 1))[0]
        try:
            act()
        except Killed:
            self.deaths += 1
            self.store.release()  # as the system closes a dead process's files
            self.start()
        self.check_blocks()

    def write(self) -> None:
        count, size = self.dice.randrange(1, 10), self.dice.choice((10, 1000, 30_000))
        blocks = [(self.next + n, self.dice.randbytes(size)) for n in range(count)]
        if self.disk.run(lambda: self.store.write(blocks, CAPACITY)) is None:
            self.blocks.update(blocks)
            self.next += count

    def probe(self) -> None:
        self.disk.run(self.store.probe)

    def close_and_open(self) -> None:
        marker = ("n1", self.next)
        kept = {n: content for n, content in self.blocks.items() if n >= self.store.oldest}
        self.closed = marker, kept
        index = repr(marker).encode()
        self.is_closed_well = self.disk.run(lambda: self.store.close(marker, index)) is None
        was_well, self.is_closed_well = self.is_closed_well, False
        opened = self.disk.run(lambda: self.store.open(wipe=False))
        if isinstance(opened, Failure):  # it may have come as far as removing the marker
            self.start()
        else:
            self.is_closed_well = was_well
            self.check_opened(opened)


@pytest.mark.parametrize("seed", seeds(1, 100))
def test_a_store_returns_no_wrong_block_whenever_it_crashes(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = StoreAndModel(seed, tmp_path / "cold", monkeypatch)
    for _ in range(200):
        world.step()
    world.store.release()
    assert world.deaths + world.returns
