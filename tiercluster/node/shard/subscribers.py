"""The connections that subscribed to map changes."""

from __future__ import annotations

EXPIRY_S = 15.0  # a subscriber renews every few seconds
LIMIT = 10_000


class Subscribers:
    """Identities of ROUTER connections, each with the time when its subscription ends."""

    def __init__(self, limit: int = LIMIT) -> None:
        self._limit = limit
        self._until: dict[bytes, float] = {}
        self.refused = 0

    def add(self, identity: bytes, now: float) -> bool:
        """Add or renew a subscription; False at the limit, where the client polls instead."""
        if identity not in self._until and len(self._until) >= self._limit:
            self.refused += 1
            return False
        self._until[identity] = now + EXPIRY_S
        return True

    def drop(self, identity: bytes) -> None:
        self._until.pop(identity, None)

    def expire(self, now: float) -> None:
        gone = [identity for identity, until in self._until.items() if until < now]
        for identity in gone:
            del self._until[identity]

    def identities(self) -> tuple[bytes, ...]:
        return tuple(self._until)
