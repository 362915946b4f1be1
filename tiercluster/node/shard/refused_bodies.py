"""The large bodies of writes that were refused, so that their retries need not bring them again.

A write must arrive before its deadline, or it could undo a later one (`RequestGate.check`). On a
slow link a large body takes longer than any timeout. So it arrives late and is refused, and its
client sends only the header again, with a new deadline and the id of the refused request
(`Slow.body_of`).
"""

from __future__ import annotations

from collections import OrderedDict

from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import Request
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

KEPT_S = 30.0


class RefusedBodies:
    """Keeps the large bodies of refused writes for their retries, by client id and request id.

    Each credential has client ids of its own.
    """

    def __init__(self, memory: MemoryBudget = AMPLE) -> None:
        self._max_bytes = memory.refused_body_bytes  # above it the oldest are dropped
        self._kept = OrderedDict[tuple[bytes, int], tuple[bytes, float]]()
        self.size_bytes = 0

    def keep(self, request: Request, now: float) -> None:
        key = request.client, request.rid
        if len(request.body) >= LARGE_BYTES and key not in self._kept:
            self._kept[key] = request.body, now + KEPT_S
            self.size_bytes += len(request.body)
            self.expire(now)

    def pop(self, client: bytes, rid: int) -> bytes:
        """Remove and return a request's body, or return empty bytes if it is not kept."""
        body, _ = self._kept.pop((client, rid), (b"", 0.0))
        self.size_bytes -= len(body)
        return body

    def expire(self, now: float) -> None:
        while self._kept:
            key, (_, until) = next(iter(self._kept.items()))
            if now < until and self.size_bytes <= self._max_bytes:
                return
            self.pop(*key)
