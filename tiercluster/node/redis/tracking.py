"""CLIENT TRACKING: tracks the values that each connection caches, and sends invalidations.

    read --the shard watches the key--> cached --written, expired, moved--> notified once, forgotten

It builds on the near-cache messages of our own clients. A watch is a request of its own, just
before the read, so it serves every kind of read. Only keys that this node owns are watched. What
was read from another node is invalidated at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Invalidated,
    NearGrant,
    Reply,
    Watched,
)
from tiercluster.store.operations import Operation
from tiercluster.values.serialization import ENVELOPE

from .changes import TransactOp
from .resp import Push
from .values import bare_key

MAX_TRACKED = 100_000  # tracked values, over all connections
EXPIRED_PER_TURN = 500
RENEW_S = 0.25  # between lease renewals; without a lease, nothing may be cached
WATCH_S = 1.0  # for the shard's answer to a watch


def keys_read(operation: Operation) -> Sequence[bytes]:
    """Return the encoded keys whose values a client may cache after this operation."""
    if isinstance(operation, TransactOp):
        return operation.read_keys
    return () if operation.is_write or operation.node else operation.keys


class _Watch(NamedTuple):
    client_id: int
    keys: Sequence[bytes]
    until: float


class Tracker:
    """Remembers which connections cache which keys, and sends them invalidations.

    Args:
        push: Sends a message to a connection after the answers to its earlier commands, so that an
            invalidation never overtakes its value.

    Attributes:
        subscription: The id of the port's subscription to the shard's invalidations; 0 if none.
        renew_at: When the lease of that subscription should be renewed.
    """

    def __init__(self, push: Callable[[int, Push], None]) -> None:
        self._push = push
        self._clients_by_key: dict[bytes, set[int]] = {}
        self._count = 0  # the total size of those sets
        self._expiries: list[tuple[float, bytes]] = []  # a heap
        self._expiry_by_key: dict[bytes, float] = {}  # others in the heap are of earlier values
        self._unanswered: dict[int, _Watch] = {}  # by request id, oldest first
        self.overflows = 0  # times that all values were invalidated for lack of room
        self.renew_at = 0.0
        self.subscription = 0

    @property
    def due(self) -> float:
        """The monotonic time when a tracked key next expires, or the subscription needs renewal."""
        if not (self._clients_by_key or self._unanswered):
            return inf
        return min(self.renew_at, self._expiries[0][0]) if self._expiries else self.renew_at

    # --- reads ----------------------------------------------------------------------------------

    def watch_started(self, rid: int, client_id: int, keys: Sequence[bytes], now: float) -> None:
        """Record that a connection may cache these keys, before subscribing to their changes."""
        # Tracking them only when the answer is handled would be too late:
        # 1. The core reads the key; the answer waits for the port's next turn.
        # 2. Another client writes the key. The core sends its one invalidation, which finds nobody.
        # 3. The connection gets the old value, and caches it for good.
        if self._count + len(keys) > MAX_TRACKED or len(self._expiries) > 2 * MAX_TRACKED:
            self.overflows += 1
            self.invalidate_everything()
        for key in keys:
            clients = self._clients_by_key.setdefault(key, set())
            if client_id not in clients:
                self._count += 1
                clients.add(client_id)
        self._unanswered[rid] = _Watch(client_id, keys, now + WATCH_S)

    def watch_answered(self, reply: Reply, now: float) -> None:
        """Handle the store's reply to a request to report changes of keys that a client caches.

        Keys whose next change would not be reported are invalidated at the client at once. For keys
        with a TTL, an invalidation is scheduled for their expiry.
        """
        watch = self._unanswered.pop(reply.rid, None)
        fields = reply.fields
        if watch is None:
            return
        if (
            not isinstance(fields, Watched)
            or not self.subscription
            or fields.subscription != self.subscription
        ):
            self.invalidate(watch.client_id, watch.keys)
            return
        for key, size, flags, ttl in zip(
            watch.keys, fields.sizes, fields.flags, fields.ttls, strict=True
        ):
            # No invalidation is sent when a tier comes back, or when a tag is invalidated.
            if size == LEFT_OUT or flags == ENVELOPE:
                self.invalidate(watch.client_id, (key,))
            elif ttl is not None and key in self._clients_by_key:
                self._expire_at(key, now + ttl)

    def _expire_at(self, key: bytes, at: float) -> None:
        if at < self._expiry_by_key.get(key, inf):
            self._expiry_by_key[key] = at
            heappush(self._expiries, (at, key))

    def invalidate(self, client_id: int, keys: Iterable[bytes]) -> None:
        """Send a connection a separate invalidation for each of these keys.

        One message for all keys would be valid, but redis-py fails on it if a cached answer depends
        on two of them.
        """
        for key in keys:
            self._push(client_id, Push((b"invalidate", [bare_key(key)])))

    # --- changes --------------------------------------------------------------------------------

    def lease_renewed(self, grant: NearGrant, now: float) -> None:
        """Handle the reply to renewing the Redis port's subscription to changes of keys.

        If the subscription has ended or was replaced, changes may have been missed, so all clients
        are told to drop their cached values.
        """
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
        """Tell clients to drop cached keys that expired, or whose change subscription timed out.

        The work of one call is limited; `due` says when to call again.
        """
        expiries = self._expiries
        unanswered = self._unanswered
        for _ in range(EXPIRED_PER_TURN):
            if not expiries or expiries[0][0] > now:
                break
            at, key = heappop(expiries)
            if self._expiry_by_key.get(key) == at:
                self._invalidate_for_all((key,))
        while unanswered and unanswered[rid := next(iter(unanswered))].until <= now:
            watch = unanswered.pop(rid)
            self.invalidate(watch.client_id, watch.keys)

    def _invalidate_for_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            clients = self._clients_by_key.pop(key, ())
            self._count -= len(clients)
            self._expiry_by_key.pop(key, None)
            for client_id in clients:
                self.invalidate(client_id, (key,))

    def invalidate_everything(self) -> None:
        """Invalidate all cached values on all connections."""
        clients = set[int]().union(*self._clients_by_key.values())
        self._clients_by_key.clear()
        self._expiries.clear()
        self._expiry_by_key.clear()
        self._count = 0
        for client_id in clients:
            self._push(client_id, Push((b"invalidate", None)))
