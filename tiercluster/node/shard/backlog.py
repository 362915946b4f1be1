"""Defers bulk requests to a later turn, so that pings and small requests are not held up.

Sixteen requests of 2,000 keys take a second. A ping behind them would get this node voted out. To
the protocol the delay looks like a slow network: deadline, lease and owner are checked afterwards.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from tiercluster.cluster.wire import Request

from .gate import DATA
from .pipeline import keys_of

TURN_S = 0.01  # after this much of a turn, bulk requests wait
BULK_KEYS, BULK_BYTES = 64, 2**18  # a request with more is a bulk request
MOST_BYTES = 256 * 2**20  # total size of the backlog; above it the oldest are served at once
KEY_BYTES = 100  # memory overhead of a decoded key


class Backlog:
    """``serve`` gets the id of a connection, its request, and the time from ``clock``."""

    def __init__(
        self, serve: Callable[[bytes, Request, float], None], clock: Callable[[], float]
    ) -> None:
        self._serve = serve
        self._clock = clock
        self._size_bytes = 0
        self.waiting: OrderedDict[tuple[bytes, bytes, int], Request] = OrderedDict()

    def takes(self, identity: bytes, request: Request) -> bool:
        """Queue a bulk request; False for any other. A duplicate of a queued request is dropped, as
        one answer serves both."""
        if request.kind not in DATA:
            return False
        if len(keys_of(request)) <= BULK_KEYS and len(request.body) <= BULK_BYTES:
            return False
        if self.waiting.setdefault((identity, request.client, request.rid), request) is request:
            self._size_bytes += _size_of(request)
        while self._size_bytes > MOST_BYTES:
            self._serve_oldest()
        return True

    def serve_some(self) -> None:
        """Serve the oldest requests for about TURN_S."""
        until = self._clock() + TURN_S
        while self.waiting and self._clock() < until:
            self._serve_oldest()

    def _serve_oldest(self) -> None:
        (identity, _, _), request = self.waiting.popitem(last=False)
        self._size_bytes -= _size_of(request)
        self._serve(identity, request, self._clock())


def _size_of(request: Request) -> int:
    keys = keys_of(request)
    return len(request.body) + sum(map(len, keys)) + KEY_BYTES * len(keys)
