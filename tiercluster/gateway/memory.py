"""Bounds the memory that all connections hold, by making those with large values wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .resp import CommandError

BUDGET_BYTES = 512 * 2**20
ALLOWANCE_BYTES = 256 * 2**10  # of each connection, beside the budget: small requests never wait
MAX_OPENING = 32  # each may bring 8 MiB, which the budget cannot count before the size is known
STUCK_S = 0.1


class NoRoom(CommandError):
    """A command needs more memory than is free. It has changed nothing, and can be run again."""


class Budget:
    """Shares BUDGET_BYTES among connections.

    One connection at a time may overdraw the budget. Otherwise half-received requests could fill
    it, and wait for each other forever.
    """

    def __init__(self) -> None:
        self._shares: dict[object, int] = {}
        self._overdrawn_by: object = None
        self._released = asyncio.Event()

    def try_grow(self, holder: object, size_bytes: int) -> bool:
        """Let ``holder`` have this many bytes in all, or return False if there is no room."""
        share = size_bytes - ALLOWANCE_BYTES
        if (more_bytes := share - self._shares.get(holder, 0)) <= 0:
            return True
        fits = sum(self._shares.values()) + more_bytes <= BUDGET_BYTES
        if not fits and self._overdrawn_by is not holder:
            return False
        self._shares[holder] = share
        return True

    async def grow(self, holder: object, size_bytes: int) -> None:
        """Wait until ``holder`` may have this many bytes in all."""
        while not self.try_grow(holder, size_bytes):
            if self._overdrawn_by is None:
                self._overdrawn_by = holder
            else:
                await self._released.wait()

    def shrink(self, holder: object, size_bytes: int) -> None:
        """Take back what ``holder`` was granted beyond this many bytes."""
        if holder not in self._shares:
            return
        share = min(self._shares.pop(holder), size_bytes - ALLOWANCE_BYTES)
        if share > 0:
            self._shares[holder] = share
        if sum(self._shares.values()) <= BUDGET_BYTES:
            self._overdrawn_by = None
        self._released.set()
        self._released.clear()


class Openings:
    """Limits the reads whose size is not yet known to MAX_OPENING.

    If all places are taken and no read ends for STUCK_S, those reads wait for a sick node or disk.
    They then lose their places, so that they do not hold up the reads that can be served.
    """

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(MAX_OPENING)
        self._holders: set[object] = set()
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def place(self) -> AsyncIterator[None]:
        await self._free.acquire()
        self._holders.add(holder := object())
        if len(self._holders) == MAX_OPENING:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(STUCK_S, self._release, set(self._holders))
        try:
            yield
        finally:
            self._release({holder})

    def _release(self, holders: set[object]) -> None:
        for holder in holders & self._holders:
            self._holders.remove(holder)
            self._free.release()
            if self._timer is not None:
                self._timer.cancel()
