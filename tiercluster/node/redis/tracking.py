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
from .values import bare_key

MAX_TRACKED = 100_000  # tracked values, over all connections
EXPIRED_PER_TURN = 500
RENEW_S = 0.25  # between lease renewals; without a lease, nothing may be cached


class Tracker:
    """``push`` sends a message to a connection after the answers to its earlier commands, so an
    invalidation never overtakes its value. ``subscription``: our subscription to the shard's
    invalidations; 0: none."""

    def __init__(self, push: Callable[[int, Push], None]) -> None:
        self._push = push
        self._clients_by_key: dict[bytes, set[int]] = {}
        self._count = 0
        self._expiries: list[tuple[float, bytes]] = []  # a heap
        self.overflows = 0  # times that all values were invalidated for lack of room
        self.renew_at = 0.0
        self.subscription = 0

    @property
    def due(self) -> float:
        """When `expire` or a new lease is due."""
        if not self._clients_by_key:
            return inf
        return min(self.renew_at, self._expiries[0][0]) if self._expiries else self.renew_at

    # --- reads ----------------------------------------------------------------------------------

    def read_started(self, client_id: int, keys: Sequence[bytes]) -> None:
        """Track these keys for a connection, before they are read."""
        # Tracking them only when the answer is handled would be too late:
        # 1. The core reads the key; the answer waits for the port's next turn.
        # 2. Another client writes the key. The core sends its one invalidation, which finds nobody.
        # 3. The connection gets the old value, and caches it for good.
        if self._count + len(keys) > MAX_TRACKED or len(self._expiries) > 2 * MAX_TRACKED:
            self.overflows += 1
            self.invalidate_everything()
        for key in keys:
            clients = self._clients_by_key.setdefault(key, set())
            self._count += client_id not in clients
            clients.add(client_id)

    def read_finished(self, client_id: int, get: Get, reply: Reply, now: float) -> Reply:
        """Finish a tracked read; return the reply without its tracking fields."""
        fields = reply.fields
        assert isinstance(fields, Watched)
        is_watched = fields.subscription == self.subscription != 0
        for key, size, flags, ttl in zip(
            get.keys, fields.sizes, fields.flags, fields.ttls, strict=True
        ):
            # No invalidation is sent when an absent key is stored, or when a tag is invalidated.
            if not is_watched or size == MISS or flags == ENVELOPE:
                self.invalidate(client_id, (key,))
            elif ttl is not None:
                heappush(self._expiries, (now + ttl, key))
        values = Values(fields.sizes, fields.flags)
        if get.meta:
            places = bytes(len(get.keys))
            values = Values(fields.sizes, fields.flags, fields.versions, fields.ttls, places)
        return replace(reply, fields=values)

    def invalidate(self, client_id: int, keys: Iterable[bytes]) -> None:
        """Send a connection an invalidation for each of these keys. One message for all would be
        valid, but redis-py fails on it if a cached answer depends on two of them."""
        for key in keys:
            self._push(client_id, Push((b"invalidate", [bare_key(key)])))

    # --- changes --------------------------------------------------------------------------------

    def lease_renewed(self, grant: NearGrant, now: float) -> None:
        """Handle a lease renewal; invalidate everything if the subscription changed or ended."""
        subscription = grant.subscription if grant.valid_ms else 0
        self.renew_at = now + RENEW_S
        if subscription != self.subscription:
            self.subscription = subscription
            self.invalidate_everything()

    def keys_changed(self, invalidated: Invalidated) -> None:
        if invalidated.everything:
            self.invalidate_everything()
        else:
            self._invalidate_for_all(invalidated.keys)

    def expire(self, now: float) -> None:
        """Invalidate values that have expired; `due` says if there are more."""
        expiries, keys = self._expiries, list[bytes]()
        while expiries and expiries[0][0] <= now and len(keys) < EXPIRED_PER_TURN:
            keys.append(heappop(expiries)[1])
        self._invalidate_for_all(keys)

    def _invalidate_for_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            clients = self._clients_by_key.pop(key, ())
            self._count -= len(clients)
            for client_id in clients:
                self.invalidate(client_id, (key,))

    def invalidate_everything(self) -> None:
        """Invalidate all cached values on all connections."""
        clients = set[int]().union(*self._clients_by_key.values())
        self._clients_by_key.clear()
        self._expiries.clear()
        self._count = 0
        for client_id in clients:
            self._push(client_id, Push((b"invalidate", None)))
