"""Keeps the large bodies of refused writes, so that their retries need not send them again.

A write must arrive before its deadline, or it could undo a later one (`RequestGate.check`). On a
slow link a large body takes longer than any timeout. So it arrives late and is refused, and its
client sends only the header again, with a new deadline and the id of the refused request
(`Slow.body_of`).
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import Request
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

KEPT_S = 30.0


class _KeptBody(NamedTuple):
    body: bytes
    expires_at: float


class RefusedBodies:
    """Keeps the large bodies of refused writes for their retries, by client id and request id.

    Each credential has client ids of its own.
    """

    def __init__(self, memory: MemoryBudget = AMPLE) -> None:
        self._max_bytes = memory.refused_body_bytes  # above it the oldest are dropped
        self._bodies = OrderedDict[tuple[bytes, int], _KeptBody]()  # the oldest first
        self.size_bytes = 0

    def keep(self, request: Request, now: float) -> None:
        """Keep a refused write's body for a while, if it is large."""
        if len(request.body) < LARGE_BYTES or (request.client, request.rid) in self._bodies:
            return

        self._bodies[request.client, request.rid] = _KeptBody(request.body, now + KEPT_S)
        self.size_bytes += len(request.body)
        self.expire(now)

    def pop(self, client: bytes, rid: int) -> bytes:
        """Remove and return a request's body, or return empty bytes if it is not kept."""
        kept_body = self._bodies.pop((client, rid), None)
        if kept_body is None:
            return b""

        self.size_bytes -= len(kept_body.body)
        return kept_body.body

    def expire(self, now: float) -> None:
        """Drop the oldest bodies while they have expired, or all together take too much memory."""
        while self._bodies:
            (client, rid), oldest = next(iter(self._bodies.items()))
            if now < oldest.expires_at and self.size_bytes <= self._max_bytes:
                return
            self.pop(client, rid)
