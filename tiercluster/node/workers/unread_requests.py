"""Counts the bytes that ZeroMQ has received on the client port and the shard has not read yet.

ZeroMQ limits a connection's queue by the number of messages, whatever their size, and that limit
must be high (`node/workers/peer_links.py`). It does not say how full the queue is, and cannot be
told to stop reading. But Linux says how much a connection has received, and a connection can be
closed.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import structlog

from tiercluster.cluster.net.listener import shut

MOST_BYTES = 2**30  # of all connections; above it, the one with the most is closed
LOOKS = 128  # connections in one `look`
FRAME_BYTES = 48  # on the wire around a frame, with encryption, at most
HEARTBEAT_BYTES_PER_S = 1024  # at most; they never reach the shard
_RECEIVED = slice(128, 136)  # tcpi_bytes_received, in Linux's struct tcp_info

log = structlog.get_logger("tiercluster.clients")


@dataclass(slots=True)
class _Queue:
    """``received``: the system's count at ``looked_at``."""

    looked_at: float
    received: int = 0
    size_bytes: int = 0


class UnreadRequests:
    """Connections go by their descriptors: those that are ``open``, and the ``identities`` of those
    that were heard. ``dropped``: closed connections, whose requests are to be thrown away."""

    def __init__(
        self, open_: Iterable[int], identities: Mapping[int, bytes], counters: Counter[str]
    ) -> None:
        self._open = open_
        self._identities = identities
        self._counters = counters
        self._queues: dict[int, _Queue] = {}
        self._round: list[int] = []  # yet to be looked at
        self._read = defaultdict[int, int](int)  # bytes since the last look
        self.dropped: set[bytes] = set()

    def read(self, descriptor: int, frames: list[bytes]) -> None:
        self._read[descriptor] += sum(map(len, frames)) + FRAME_BYTES * len(frames)

    def look(self, now: float) -> None:
        """Count anew for the next few connections."""
        if not self._round:
            self._round = list(self._open)
            self._queues = {fd: self._queues.get(fd) or _Queue(now) for fd in self._round}
        for _ in range(min(LOOKS, len(self._round))):
            self._count(self._round.pop(), now)
        queues = self._queues
        if not self._round and sum([one.size_bytes for one in queues.values()]) > MOST_BYTES:
            self._hang_up(max(queues, key=lambda fd: queues[fd].size_bytes))

    def _count(self, descriptor: int, now: float) -> None:
        queue, received = self._queues[descriptor], _received_bytes(descriptor)
        if received < queue.received:  # another connection has the descriptor now
            queue = self._queues[descriptor] = _Queue(now)
        gone = self._read.pop(descriptor, 0) + int(HEARTBEAT_BYTES_PER_S * (now - queue.looked_at))
        queue.size_bytes = max(0, queue.size_bytes + received - queue.received - gone)
        queue.received, queue.looked_at = received, now

    def _hang_up(self, descriptor: int) -> None:
        queue = self._queues[descriptor]
        self._counters["clients_dropped_memory"] += 1
        log.warning("client_dropped", reason="memory", held_bytes=queue.size_bytes)
        queue.size_bytes = 0
        self.dropped.add(self._identities.get(descriptor, b""))
        shut(descriptor)


def _received_bytes(descriptor: int) -> int:
    """Since the connection began; 0 if it is closed, or the system does not say."""
    info = b""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, descriptor)
            try:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.stop)
            finally:
                connection.detach()  # ZeroMQ closes the descriptor
    return int.from_bytes(info[_RECEIVED], sys.byteorder)
