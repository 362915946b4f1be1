"""Defers requests to a later turn: bulk requests, and reads whose client does not read.

Sixteen requests of 2,000 keys take a second. A ping behind them would get this node voted out.
And a read of thirty bytes can have an answer of megabytes, which must not be built while earlier
ones are still here. To the protocol the delay looks like a slow network: deadline, lease and
owner are checked afterwards.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from tiercluster.cluster.protocol.messages import Kind, Request
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

from .requests import DATA, WHOLE_NODE, keys_of

TURN_S = 0.01  # after this much of a turn, bulk requests wait
BULK_KEYS = 64  # a request with more is a bulk request
BULK_BYTES = 2**18  # and so is one with a larger body
KEY_BYTES = 100  # memory overhead of a decoded key
REQUEST_BYTES = 500  # memory overhead of a request
_READS = frozenset({Kind.GET, Kind.REPLICA_GET, Kind.PEEK, Kind.INSPECT, Kind.SCAN})


class Backlog:
    """The queues of deferred requests.

    Args:
        serve: Handles a request, given its connection's id and the time from ``clock``.
        is_clogged: Tells whether a connection has too many unread answers.
        shed: Refuses a read for which there is no room.

    Attributes:
        waiting: The bulk requests, the oldest first.
        held: The reads of clogged connections.
    """

    def __init__(
        self,
        serve: Callable[[bytes, Request, float], None],
        clock: Callable[[], float],
        is_clogged: Callable[[bytes], bool],
        shed: Callable[[bytes, Request], None],
        memory: MemoryBudget = AMPLE,
    ) -> None:
        self._memory = memory
        self._serve = serve
        self._clock = clock
        self._is_clogged = is_clogged
        self._shed = shed
        self._size_bytes = self._held_bytes = 0
        self.waiting: OrderedDict[tuple[bytes, bytes, int], Request] = OrderedDict()
        self.held: dict[bytes, OrderedDict[tuple[bytes, int], Request]] = {}  # by connection

    def takes(self, identity: bytes, request: Request) -> bool:
        """Queue a bulk request if there is room, and return whether the request is queued.

        A duplicate of a queued request is dropped, as one answer serves both.
        """
        if not _is_bulk(request):
            return False
        name = (identity, request.client, request.rid)
        size = _size_of(request)
        if name not in self.waiting and self._size_bytes + size <= self._memory.backlog_bytes:
            self.waiting[name] = request
            self._size_bytes += size
        return name in self.waiting

    def holds(self, identity: bytes, request: Request) -> bool:
        """Defer a read whose client has too many unread responses, or refuse it if too many wait.

        Return False if the request is no such read, and so is left to the caller.
        """
        if request.kind not in _READS or not (identity in self.held or self._is_clogged(identity)):
            return False
        name = (request.client, request.rid)
        size = _size_of(request)
        if self._held_bytes + size > self._memory.delayed_read_bytes:
            self._shed(identity, request)
        elif self.held.setdefault(identity, OrderedDict()).setdefault(name, request) is request:
            self._held_bytes += size
        return True

    def serve_some(self) -> None:
        """Serve deferred bulk requests and deferred reads alternately, for about TURN_S."""
        until = self._clock() + TURN_S
        free = [identity for identity in self.held if not self._is_clogged(identity)]
        while (self.waiting or free) and self._clock() < until:
            if self.waiting:
                self._serve_oldest()
            if free and self._serve_held(identity := free.pop(0)):
                free.append(identity)

    def _serve_oldest(self) -> None:
        name, request = self.waiting.popitem(last=False)
        self._size_bytes -= _size_of(request)
        if not self.holds(name[0], request):
            self._serve(name[0], request, self._clock())

    def _serve_held(self, identity: bytes) -> bool:
        """Serve a connection's oldest deferred read, unless it has too many unread responses.

        The connection then goes to the back of the queue. Return whether a read was served and more
        are waiting.
        """
        if self._is_clogged(identity):
            return False
        reads = self.held.pop(identity)
        _, request = reads.popitem(last=False)
        self._held_bytes -= _size_of(request)
        if reads:
            self.held[identity] = reads
        self._serve(identity, request, self._clock())
        return bool(reads)


def _is_bulk(request: Request) -> bool:
    return request.kind in DATA and (
        request.kind in WHOLE_NODE
        or len(keys_of(request)) > BULK_KEYS
        or len(request.body) > BULK_BYTES
    )


def _size_of(request: Request) -> int:
    keys = keys_of(request)
    return REQUEST_BYTES + len(request.body) + sum(map(len, keys)) + KEY_BYTES * len(keys)
