"""Limits the memory that the gateway's connections use, by making those with large values wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .resp import CommandError

BUDGET_BYTES = 512 * 2**20
ALLOWANCE_BYTES = 256 * 2**10  # free for each connection, so that small requests never wait
MAX_OPENING = 32  # each read may fetch 8 MiB, which the budget cannot count in advance
MAX_BULK_READS = 4  # at once; each may likewise fetch 16 MiB from every node
STUCK_S = 0.1


class NoRoom(CommandError):
    """A command needs more memory than is free. It has changed nothing, and can be run again."""


class Budget:
    """Shares BUDGET_BYTES among connections. Only their use beyond ALLOWANCE_BYTES is charged.

    One connection at a time may overdraw the budget. Otherwise half-received requests could fill
    it, and wait for each other forever.
    """

    def __init__(self) -> None:
        self._charged_bytes: dict[object, int] = {}  # by connection
        self._overdrawn_by: object = None
        self._released = asyncio.Event()

    def try_grow(self, connection: object, size_bytes: int) -> bool:
        """Let a connection use this many bytes in total, or return False if there is no room.

        Each connection's first ALLOWANCE_BYTES are free, and the rest is charged to a shared
        budget. One connection at a time, ``_overdrawn_by``, may exceed that budget.
        """
        charge_bytes = size_bytes - ALLOWANCE_BYTES
        extra_bytes = charge_bytes - self._charged_bytes.get(connection, 0)
        if extra_bytes <= 0:
            return True

        fits = sum(self._charged_bytes.values()) + extra_bytes <= BUDGET_BYTES
        if not fits and self._overdrawn_by is not connection:
            return False

        self._charged_bytes[connection] = charge_bytes
        return True

    async def grow(self, connection: object, size_bytes: int) -> None:
        """Wait until a connection may use this many bytes in total."""
        while not self.try_grow(connection, size_bytes):
            if self._overdrawn_by is None:
                self._overdrawn_by = connection
            else:
                await self._released.wait()

    def shrink(self, connection: object, size_bytes: int) -> None:
        """Release whatever a connection was granted beyond this many bytes."""
        if connection not in self._charged_bytes:
            return

        old_charge_bytes = self._charged_bytes.pop(connection)
        new_charge_bytes = min(old_charge_bytes, size_bytes - ALLOWANCE_BYTES)
        if new_charge_bytes > 0:
            self._charged_bytes[connection] = new_charge_bytes
        if sum(self._charged_bytes.values()) <= BUDGET_BYTES:
            self._overdrawn_by = None

        # Wake the connections that are waiting in `grow`.
        self._released.set()
        self._released.clear()


class OpeningLimit:
    """Limits the concurrent reads of values whose size is not yet known, by default to MAX_OPENING.

    If all permits are taken and no read ends for STUCK_S, those reads are waiting for a failing
    node or disk. They then lose their permits, so that they do not delay reads that can be served.
    """

    def __init__(self, max_reads: int | None = None) -> None:
        self._max_reads = MAX_OPENING if max_reads is None else max_reads
        self._semaphore = asyncio.Semaphore(self._max_reads)
        self._permits: set[object] = set()
        self._revocation_timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def permit(self) -> AsyncIterator[None]:
        """Wait for permission to read a value, and hold it during an ``async with`` block."""
        await self._semaphore.acquire()
        permit = object()
        self._permits.add(permit)

        if len(self._permits) == self._max_reads:
            # Revoke all current permits, unless one of the reads ends soon.
            loop = asyncio.get_running_loop()
            self._revocation_timer = loop.call_later(STUCK_S, self._release, set(self._permits))

        try:
            yield
        finally:
            self._release({permit})

    def _release(self, permits: set[object]) -> None:
        """Release these permits, except for any that were already released or revoked."""
        for permit in permits & self._permits:
            self._permits.remove(permit)
            self._semaphore.release()
            if self._revocation_timer is not None:
                self._revocation_timer.cancel()
