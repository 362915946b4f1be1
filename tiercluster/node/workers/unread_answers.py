"""Sends answers on the ZeroMQ port, and counts those that have not left the node yet.

ZeroMQ limits a connection's queue by the number of messages, whatever their size, and does not say
how full it is. But it says when it is done with a buffer that it was lent. That costs as much as a
request, so only one answer is lent for every STEP_BYTES: when it has left, so have those before it.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field

import structlog
import zmq

from tiercluster.cluster.net.listener import shut
from tiercluster.cluster.net.sockets import NOBLOCK, Socket, send_frames

SMALL_BYTES = 2**10  # smaller answers are not counted: a connection's queue holds 256 KiB of them
STEP_BYTES = 2**19
CLOGGED_BYTES = 16 * 2**20  # of one connection; above it, its reads wait
CROWDED_BYTES = 256 * 2**20  # of all connections; above it, all reads wait
MOST_BYTES = (
    2 * CROWDED_BYTES
)  # above it, large answers to reads that had already begun are dropped
SLOW_S, CROWDED_SLOW_S = 30.0, 2.0  # time for a client to read one answer
_MORE = int(zmq.SNDMORE) | NOBLOCK

log = structlog.get_logger("tiercluster.clients")


@dataclass(slots=True)
class _Queue:
    """One connection's lent answers with the bytes that each stands for, oldest first.
    ``moved_at``: when the last one left."""

    moved_at: float
    answers: deque[tuple[zmq.MessageTracker, int]] = field(default_factory=deque)
    size_bytes: int = 0


class UnreadAnswers:
    """For the thread that owns ``router``. It enters each connection in ``identities``."""

    def __init__(self, router: Socket, counters: Counter[str]) -> None:
        router.router_mandatory = True  # else it drops an answer to a full queue in silence
        router.copy_threshold = 0
        self._router = router
        self._counters = counters
        self._queues: dict[bytes, _Queue] = {}
        self.identities: dict[int, bytes] = {}  # by descriptor, so that old ones are replaced
        self._uncounted: dict[bytes, int] = {}  # bytes since the last lent answer
        self.size_bytes = 0

    def send(self, identity: bytes, frames: list[bytes], now: float) -> bool:
        """False if there is no room for the answer."""
        size = sum(map(len, frames))
        try:
            if size < SMALL_BYTES:
                send_frames(self._router, [identity, *frames])
            elif self.size_bytes > MOST_BYTES and size >= STEP_BYTES:
                return False
            else:
                self._send_counted(identity, frames, size, now)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:  # the client has hung up
                raise
        return True

    def _send_counted(self, identity: bytes, frames: list[bytes], size: int, now: float) -> None:
        size += self._uncounted.get(identity, 0)
        if size < STEP_BYTES:
            send_frames(self._router, [identity, *frames])
        else:
            self._lend(identity, frames, size, now)
        self._uncounted[identity] = size if size < STEP_BYTES else 0
        if len(self._uncounted) > 2 * len(self.identities):  # most are of closed connections
            known = self.identities.values()
            self._uncounted = {one: self._uncounted.get(one, 0) for one in known}

    def _lend(self, identity: bytes, frames: list[bytes], size: int, now: float) -> None:
        for frame in (identity, *frames[:-1]):
            self._router.send(frame, _MORE)
        tracker = self._router.send(frames[-1], NOBLOCK, copy=False, track=True)
        queue = self._queues.setdefault(identity, _Queue(now))
        queue.answers.append((tracker, size))
        queue.size_bytes += size
        self.size_bytes += size

    def is_clogged(self, identity: bytes) -> bool:
        """Whether this connection's reads must wait, as of the last `look`."""
        queue = self._queues.get(identity)
        return self.size_bytes > CROWDED_BYTES or (
            queue is not None and queue.size_bytes > CLOGGED_BYTES
        )

    def look(self, now: float) -> None:
        """Forget the answers that have left, and hang up on clients that do not read."""
        patience_s = CROWDED_SLOW_S if self.size_bytes > CROWDED_BYTES else SLOW_S
        for identity, queue in tuple(self._queues.items()):
            while queue.answers and queue.answers[0][0].done:
                _, size = queue.answers.popleft()
                queue.size_bytes, queue.moved_at = queue.size_bytes - size, now
                self.size_bytes -= size
            if not queue.answers:
                del self._queues[identity]
            elif now > queue.moved_at + patience_s:
                queue.moved_at = now
                self._hang_up(identity, queue)

    def _hang_up(self, identity: bytes, queue: _Queue) -> None:
        for descriptor in [fd for fd, known in self.identities.items() if known == identity]:
            del self.identities[descriptor]
            self._counters["clients_dropped_not_reading"] += 1
            log.warning("client_dropped", reason="not_reading", held_bytes=queue.size_bytes)
            shut(descriptor)
