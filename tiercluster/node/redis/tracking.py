"""CLIENT TRACKING: tracks the values that each connection caches, and sends invalidations.

    GET --the shard watches the key--> cached --written, expired, moved--> notified once, forgotten

It builds on the near-cache messages of our own clients. Only keys that this node owns are watched.
A value fetched from another node is invalidated at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from heapq import heappop, heappush
from math import inf

from tiercluster.cluster.protocol.messages import (
    MISS,
    Get,
    Invalidated,
    NearGrant,
    Reply,
    Values,
    Watched,
)
from tiercluster.cluster.protocol.serialization import ENVELOPE

from .resp import Push
from .values import PREFIX

MAX_KEPT = 100_000  # tracked values, over all connections
EXPIRED_A_TURN = 500
RENEW_S = 0.25  # between lease renewals; without a lease, nothing may be cached


class Tracker:
    """``tell`` sends a message to a connection after the answers to its earlier commands, so an
    invalidation never overtakes its value. ``subscription``: our subscription to the shard's
    invalidations; 0: none."""

    def __init__(self, tell: Callable[[int, Push], None]) -> None:
        self._tell = tell
        self._keepers: dict[bytes, set[int]] = {}  # connections by key
        self._count = 0
        self._ends: list[tuple[float, bytes]] = []  # a heap of expiries
        self.emptied = 0  # times that all values were taken back for lack of room
        self.renew_at = 0.0
        self.subscription = 0

    @property
    def due(self) -> float:
        """When `expire` or a new lease is due."""
        if not self._keepers:
            return inf
        return min(self.renew_at, self._ends[0][0]) if self._ends else self.renew_at

    # --- reads ----------------------------------------------------------------------------------

    def begin(self, number: int, keys: Sequence[bytes]) -> None:
        """Track these keys for a connection. Call this before reading them, or a concurrent change
        would be missed."""
        if self._count + len(keys) > MAX_KEPT or len(self._ends) > 2 * MAX_KEPT:
            self.emptied += 1
            self.forget_all()
        for key in keys:
            keepers = self._keepers.setdefault(key, set())
            self._count += number not in keepers
            keepers.add(number)

    def end(self, number: int, asked: Get, reply: Reply, now: float) -> Reply:
        """Finish a tracked read; return the reply without its tracking fields."""
        fields = reply.fields
        assert isinstance(fields, Watched)
        is_watched = fields.subscription == self.subscription != 0
        for key, size, flags, ttl in zip(
            asked.keys, fields.sizes, fields.flags, fields.ttls, strict=True
        ):
            # No invalidation is sent when an absent key is stored, or when a tag is invalidated.
            if not is_watched or size == MISS or flags == ENVELOPE:
                self.refuse(number, (key,))
            elif ttl is not None:
                heappush(self._ends, (now + ttl, key))
        values = Values(fields.sizes, fields.flags)
        if asked.meta:
            places = bytes(len(asked.keys))
            values = Values(fields.sizes, fields.flags, fields.versions, fields.ttls, places)
        return replace(reply, fields=values)

    def refuse(self, number: int, keys: Iterable[bytes]) -> None:
        """Send a connection an invalidation for each of these keys. One message for all would be
        valid, but redis-py fails on it if a cached answer depends on two of them."""
        for key in keys:
            self._tell(number, Push((b"invalidate", [key.removeprefix(PREFIX)])))

    # --- changes --------------------------------------------------------------------------------

    def granted(self, grant: NearGrant, now: float) -> None:
        """Handle a lease renewal; invalidate everything if the subscription changed or ended."""
        subscription = grant.subscription if grant.valid_ms else 0
        self.renew_at = now + RENEW_S
        if subscription != self.subscription:
            self.subscription = subscription
            self.forget_all()

    def changed(self, news: Invalidated) -> None:
        if news.everything:
            self.forget_all()
        else:
            self._take_back(news.keys)

    def expire(self, now: float) -> None:
        """Invalidate values that have expired; `due` says if there are more."""
        ends, keys = self._ends, list[bytes]()
        while ends and ends[0][0] <= now and len(keys) < EXPIRED_A_TURN:
            keys.append(heappop(ends)[1])
        self._take_back(keys)

    def _take_back(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            keepers = self._keepers.pop(key, ())
            self._count -= len(keepers)
            for number in keepers:
                self.refuse(number, (key,))

    def forget_all(self) -> None:
        """Invalidate all cached values on all connections."""
        keepers = set[int]().union(*self._keepers.values())
        self._keepers.clear()
        self._ends.clear()
        self._count = 0
        for number in keepers:
            self._tell(number, Push((b"invalidate", None)))
