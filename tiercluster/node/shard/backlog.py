"""Postpones very large requests, and the reads of clients that are not reading their answers.

A *bulk* request is a very large one. A connection is *clogged* while its client has too many unread
answers. ``identity`` identifies a connection.

A very large request is called *bulk*. Sixteen requests of 2,000 keys take a second, and a ping
behind them would get this node voted out. So bulk requests wait until the loop has time.

A connection is *clogged* while its client has too many unread answers. A read of thirty bytes can
have an answer of megabytes, so its reads are then *held* until the client has caught up.

To the protocol, either delay looks like a slow network: the deadline, the lease and the owner are
checked afterwards.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Kind, Request
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

from .requests import DATA_KINDS, WHOLE_NODE_KINDS, keys_of

TURN_S = 0.01  # after this much of a turn, bulk requests wait
BULK_KEYS = 64  # a request with more is a bulk request
BULK_BYTES = 2**18  # and so is one with a larger body
KEY_BYTES = 100  # memory overhead of a decoded key
REQUEST_BYTES = 500  # memory overhead of a request
_READS = frozenset({Kind.GET, Kind.REPLICA_GET, Kind.PEEK, Kind.INSPECT, Kind.SCAN})


class QueuedRequestId(NamedTuple):
    """Identifies a request by its connection, its client's id and its own id."""

    identity: bytes
    client: bytes
    rid: int


_RequestQueue = OrderedDict[QueuedRequestId, Request]  # the oldest first


class Backlog:
    """The queues of postponed requests.

    Args:
        serve: Handles a request, given its connection's id and the time from ``clock``.
        is_clogged: Tells whether a connection is clogged.
        shed: Refuses a read for which there is no room.

    Attributes:
        bulk_requests: The large requests that wait for the loop to have time.
        held_reads: By connection, the reads that wait for it to be no longer clogged.
    """

    def __init__(
        self,
        serve: Callable[[bytes, Request, float], None],
        clock: Callable[[], float],
        is_clogged: Callable[[bytes], bool],
        shed: Callable[[bytes, Request], None],
        memory: MemoryBudget = AMPLE,
    ) -> None:
        self._serve = serve
        self._clock = clock
        self._is_clogged = is_clogged
        self._shed = shed
        self._memory = memory

        self.bulk_requests: _RequestQueue = OrderedDict()
        self._bulk_bytes = 0
        self.held_reads: dict[bytes, _RequestQueue] = {}
        self._held_bytes = 0

    def queue_if_bulk(self, identity: bytes, request: Request) -> bool:
        """Queue a bulk request if there is room, and return whether the request is queued.

        A duplicate of a queued request is dropped, as one answer serves both.
        """
        if not _is_bulk(request):
            return False

        request_id = QueuedRequestId(identity, request.client, request.rid)
        if request_id in self.bulk_requests:
            return True

        size_bytes = _memory_of(request)
        if self._bulk_bytes + size_bytes > self._memory.backlog_bytes:
            return False

        self.bulk_requests[request_id] = request
        self._bulk_bytes += size_bytes
        return True

    def defer_if_client_is_behind(self, identity: bytes, request: Request) -> bool:
        """Postpone a read if its client has many answers that it has not received yet.

        Further answers would only use up this node's memory. If too many reads are already waiting,
        the read is refused. Return False if the caller should serve the request as usual.
        """
        if request.kind not in _READS:
            return False
        # Once a connection has postponed reads, later ones queue behind them, to keep their order.
        if identity not in self.held_reads and not self._is_clogged(identity):
            return False

        size_bytes = _memory_of(request)
        if self._held_bytes + size_bytes > self._memory.delayed_read_bytes:
            self._shed(identity, request)
            return True

        # A duplicate of a held read is dropped, as one answer serves both.
        reads = self.held_reads.setdefault(identity, OrderedDict())
        request_id = QueuedRequestId(identity, request.client, request.rid)
        if request_id not in reads:
            reads[request_id] = request
            self._held_bytes += size_bytes
        return True

    def serve_some(self) -> None:
        """Serve postponed requests for a short time, taking turns between the two kinds.

        Bulk requests were postponed because they are large. Held reads were postponed because their
        connections were clogged with unread answers.
        """
        deadline = self._clock() + TURN_S
        ready_connections = deque(
            identity for identity in self.held_reads if not self._is_clogged(identity)
        )

        while (self.bulk_requests or ready_connections) and self._clock() < deadline:
            if self.bulk_requests:
                request_id, request = self.bulk_requests.popitem(last=False)
                self._bulk_bytes -= _memory_of(request)
                # A read whose connection is clogged is held instead.
                if not self.defer_if_client_is_behind(request_id.identity, request):
                    self._serve(request_id.identity, request, self._clock())

            # The connections take turns, one read at a time.
            if ready_connections:
                identity = ready_connections.popleft()
                if self._is_clogged(identity):
                    continue

                # Removing the connection and adding it again moves it to the back of the queue.
                reads = self.held_reads.pop(identity)
                _, request = reads.popitem(last=False)
                self._held_bytes -= _memory_of(request)
                if reads:
                    self.held_reads[identity] = reads

                self._serve(identity, request, self._clock())
                if reads:
                    ready_connections.append(identity)


def _is_bulk(request: Request) -> bool:
    """Return whether a data request is so large that serving it could hold up the loop."""
    if request.kind not in DATA_KINDS:
        return False
    if request.kind in WHOLE_NODE_KINDS:
        return True
    return len(keys_of(request)) > BULK_KEYS or len(request.body) > BULK_BYTES


def _memory_of(request: Request) -> int:
    """Estimate how many bytes of memory a decoded request takes."""
    keys = keys_of(request)
    key_bytes = sum(map(len, keys)) + KEY_BYTES * len(keys)
    return REQUEST_BYTES + len(request.body) + key_bytes
