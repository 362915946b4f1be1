"""Remembers the admin requests that wait for a decision of the control worker."""

from __future__ import annotations

from typing import NamedTuple

from tiercluster.node.common.effects import (
    Origin,
)

ADMIN_TIMEOUT_S = 10.0  # by then the caller of an admin request has given up
MAX_ADMIN_REQUESTS = 256  # waiting at one time


class _AdminRequest(NamedTuple):
    origin: Origin
    received_at: float


class PendingAdmin:
    """Admin requests that wait for a decision of the control worker, and their callers."""

    def __init__(self) -> None:
        self._requests: dict[int, _AdminRequest] = {}  # by id, the oldest first
        self._last_id = 0

    def add(self, origin: Origin, now: float) -> int | None:
        """Add a request and return a new id for it; None if too many are waiting."""
        if len(self._requests) >= MAX_ADMIN_REQUESTS:
            return None

        self._last_id += 1
        self._requests[self._last_id] = _AdminRequest(origin, received_at=now)
        return self._last_id

    def pop(self, request_id: int) -> Origin | None:
        """Remove a request and return its origin; None if it has expired."""
        request = self._requests.pop(request_id, None)
        return None if request is None else request.origin

    def expire(self, now: float) -> None:
        """Drop old requests: a full inbox may have lost the request or its answer."""
        for request_id, request in list(self._requests.items()):
            if now < request.received_at + ADMIN_TIMEOUT_S:
                return
            del self._requests[request_id]
