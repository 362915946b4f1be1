"""Bounds the memory that all connections hold, by making those with large values wait."""

from __future__ import annotations

import asyncio

from .resp import CommandError

BUDGET_BYTES = 512 * 2**20
ALLOWANCE_BYTES = 256 * 2**10  # of each connection, beside the budget: small requests never wait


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
