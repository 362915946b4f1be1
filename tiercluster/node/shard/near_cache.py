"""The keys in each client's near cache, and the invalidations that are sent when they change.

    watch --the key is written--> notified once, forgotten
      ^---------read again-----------+

Messages to a client are numbered within a subscription; a new subscription begins without
watches. An evicted entry keeps its watch: the client's copy is still the newest value, until the
key is written.

A client's `keys` say what it watches. When it drops them all, they leave the buckets a few at a
time, so a bucket may name a client that no longer watches the key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.protocol.messages import (
    MISS,
    TRUSTED,
    Invalidated,
    Result,
    Values,
    Watched,
    WatchGet,
)
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.effects import Watching
from tiercluster.values.serialization import TO_ENCODINGS

# How long a near copy may be served after its client asked this node. Never longer than the node's
# own lease, so no copy is served once another node may own its key.
NEAR_LEASE_S = 0.4
_SUBSCRIPTION_BITS = 40

MAX_WATCHERS = 1000
MAX_A_WATCHER = 100_000  # keys; above it the client is told to drop everything
MAX_WATCHES = 200_000  # of all clients; above it one must drop everything (`_largest`)
MAX_INVALIDATED_KEYS = 1000  # per message
# If a prefix delete affects more cached keys than this, all clients must empty their caches.
MAX_PREFIX_KEYS = 5000
TIDY_KEYS = 2000  # dropped watches that leave the buckets in one `expire`
WATCHER_S = 15.0  # of silence, after which a client is forgotten


class InvalidationBatch(NamedTuple):
    """Invalidations for the near cache of the client on the connection ``identity``."""

    identity: bytes
    news: Invalidated


class Watcher:
    """A client with a local cache: its connection, its cached keys, and pending invalidations."""

    __slots__ = (
        "application",
        "changed",
        "everything",
        "identity",
        "keys",
        "seq",
        "subscription",
        "until",
    )

    def __init__(self, identity: bytes, subscription: int, application: int) -> None:
        self.application = application
        self.identity = identity
        self.subscription = subscription
        self.until = 0.0
        self.seq = 0  # of the last message
        # The cached keys, each with its slot number. References to the buckets instead would make
        # the garbage collector walk all of them at once.
        self.keys: dict[bytes, int] = {}
        self.changed: list[bytes] = []  # for the next message
        self.everything = False


class _Bucket(dict[bytes, Watcher | dict[Watcher, None]]):
    """For each key of one hash slot, the clients that cache it locally.

    It is a subclass so that the garbage collector tracks it from the start. A plain dict would
    enter the youngest generation with its first client, and a collection of that generation would
    then have to walk all its items.
    """

    __slots__ = ()


NOT_WATCHING = Watching(0, 0)


def _remove(watcher: Watcher, key: bytes, bucket: _Bucket) -> None:
    held = bucket.get(key)
    if isinstance(held, dict):
        held.pop(watcher, None)
    if held is watcher or held == {}:
        del bucket[key]


class InvalidationTable:
    """Tracks which clients cache which keys, and gathers the invalidations to send them.

    Attributes:
        count: The number of current watches.
        keys_invalidated: Counts the keys sent in invalidations.
        has_invalidations: Whether `pop_invalidations` has something to return.
    """

    def __init__(self, subscription: int = 0) -> None:
        """Start numbering subscriptions after ``subscription``, which should differ by process."""
        self.count = 0
        self.keys_invalidated = 0
        self.refused = 0  # renewals of clients beyond MAX_WATCHERS
        self.emptied = 0  # times that a client had to drop everything for lack of room
        self.has_invalidations = False
        self._subscription = subscription
        self._watchers: dict[bytes, Watcher] = {}
        self._counts = Counter[int]()  # of the watchers, by application
        # Most keys have one watcher, some have several. By slot, like the directory.
        self._buckets: tuple[_Bucket, ...] = tuple(_Bucket() for _ in range(SLOTS))
        # The clients that have pending invalidations.
        self._open: dict[Watcher, None] = {}
        self._sealed: list[InvalidationBatch] = []
        # Cancelled registrations that `_tidy` has yet to remove from the buckets.
        self._dropped: list[tuple[Watcher, dict[bytes, int]]] = []

    # --- clients --------------------------------------------------------------------------------

    def renew(
        self,
        client: bytes,
        identity: bytes,
        subscription: int,
        now: float,
        application: int = TRUSTED,
    ) -> Watching:
        """Renew a client's subscription, or start a new one.

        Returns:
            The subscription now in force and the number of its last message, or NOT_WATCHING if
            there are too many clients.
        """
        watcher = self._watchers.get(client)
        if watcher is None or watcher.subscription != subscription or watcher.identity != identity:
            self._leave(client)
            if not may_take(self._counts, application, MAX_WATCHERS):
                self.refused += 1
                return NOT_WATCHING
            self._subscription += 1
            watcher = self._watchers[client] = Watcher(identity, self._subscription, application)
            self._counts[application] += 1
        watcher.until = now + WATCHER_S
        self._seal(watcher)
        return Watching(watcher.subscription, watcher.seq)

    def expire(self, now: float) -> None:
        """Forget clients that have been silent for WATCHER_S."""
        for client in [c for c, w in self._watchers.items() if w.until < now]:
            self._leave(client)
        self._tidy(TIDY_KEYS)

    def keep_only(self, admitted: Admitted) -> None:
        """Forget the clients of revoked applications."""
        for client in [c for c, w in self._watchers.items() if not admitted.knows(w.application)]:
            self._leave(client)

    def _leave(self, client: bytes) -> None:
        watcher = self._watchers.pop(client, None)
        if watcher is not None:
            self._counts[watcher.application] -= 1
            self._unwatch_all(watcher)
            self._open.pop(watcher, None)

    # --- keys -----------------------------------------------------------------------------------

    def watch(self, client: bytes, keys: Sequence[bytes], slots: Sequence[int]) -> Watching:
        """Register that a client caches these keys, so that it is told when they change.

        Call this before they are read, so that no change is missed while a value is on its way.
        """
        watcher = self._watchers.get(client)
        if watcher is None or len(keys) > MAX_A_WATCHER:
            return NOT_WATCHING
        self._make_room(watcher, len(keys))
        self._tidy(len(keys))  # as many as may come, so the buckets stay within MAX_WATCHES
        self._seal(watcher)  # earlier changes concern earlier reads
        added = [k for k, s in zip(keys, slots, strict=True) if self._add(watcher, k, s)]
        return Watching(watcher.subscription, watcher.seq, frozenset(added))

    def _make_room(self, watcher: Watcher, more: int) -> None:
        if len(watcher.keys) + more > MAX_A_WATCHER:
            self.emptied += 1
            self._drop(watcher)
        while self.count + more > MAX_WATCHES and self.count:
            self.emptied += 1
            self._drop(self._largest())

    def _largest(self) -> Watcher:
        """Return the client that caches the most keys, in the application that caches the most."""
        held = Counter[int]()
        for watcher in self._watchers.values():
            held[watcher.application] += len(watcher.keys)
        return max(self._watchers.values(), key=lambda w: (held[w.application], len(w.keys)))

    def _add(self, watcher: Watcher, key: bytes, slot: int) -> bool:
        if key in watcher.keys:
            return False
        bucket = self._buckets[slot]
        held = bucket.get(key)
        if held is None:
            bucket[key] = watcher
        elif isinstance(held, dict):
            held[watcher] = None
        else:
            bucket[key] = {held: None, watcher: None}
        watcher.keys[key] = slot
        self.count += 1
        return True

    def unwatch_missing(self, args: WatchGet, watching: Watching, result: Result) -> None:
        """Undo the watches that a read has added for keys that it did not find.

        The client has nothing to cache for those. Call this only if the read was answered at once;
        otherwise a later read may need the watches.
        """
        if watching.added and isinstance(result, Values) and MISS in result.sizes:
            missing = [k for k, size in zip(args.keys, result.sizes, strict=True) if size == MISS]
            self.unwatch(args.watcher, [key for key in missing if key in watching.added])

    def unwatch(self, client: bytes, keys: Sequence[bytes]) -> None:
        watcher = self._watchers.get(client)
        for key in keys:
            if watcher is not None and key in watcher.keys:
                _remove(watcher, key, self._buckets[watcher.keys.pop(key)])
                self.count -= 1

    def _unwatch_all(self, watcher: Watcher) -> None:
        if watcher.keys:
            self._dropped.append((watcher, watcher.keys))
            self.count -= len(watcher.keys)
            watcher.keys = {}

    def _tidy(self, most: int) -> None:
        """Remove up to ``most`` cancelled key registrations from the index of who caches what.

        This is done gradually, because removing all of a client's keys at once could stall the
        shard.
        """
        while self._dropped and most:
            most -= 1
            watcher, keys = self._dropped[-1]
            key, slot = keys.popitem()
            if key not in watcher.keys:  # else it was read again
                _remove(watcher, key, self._buckets[slot])
            if not keys:
                self._dropped.pop()

    # --- changes --------------------------------------------------------------------------------

    def invalidate(self, key: bytes, slot: int) -> None:
        """Tell each client that watches the key that it has changed, and end those watches."""
        held = self._buckets[slot].pop(key, None)
        if held is None:
            return
        watchers = held if isinstance(held, dict) else (held,)
        for watcher in watchers:
            if watcher.keys.pop(key, None) is None:
                continue
            self.count -= 1
            watcher.changed.append(key)
            self._open[watcher] = None
            if len(watcher.changed) >= MAX_INVALIDATED_KEYS:
                self._seal(watcher)
            self.has_invalidations = True

    def invalidate_prefix(self, prefix: bytes, slots: Sequence[int]) -> None:
        """Invalidate all watched keys with this prefix in these slots, even evicted ones."""
        buckets = self._buckets
        found = ((k, slot) for slot in slots for k in buckets[slot] if k.startswith(prefix))
        watched = list(islice(found, MAX_PREFIX_KEYS + 1)) if self.count else []
        if len(watched) > MAX_PREFIX_KEYS:
            self.emptied += len(self._watchers)
            self.drop_all()
            return
        for key, slot in watched:
            self.invalidate(key, slot)

    def drop_all(self) -> None:
        """Tell all clients to empty their near caches, as when keys have changed owners."""
        for watcher in self._watchers.values():
            self._drop(watcher)

    def _drop(self, watcher: Watcher) -> None:
        self._unwatch_all(watcher)
        watcher.everything = self.has_invalidations = True
        self._open[watcher] = None

    # --- messages -------------------------------------------------------------------------------

    def pop_invalidations(self) -> list[InvalidationBatch]:
        """Remove and return the pending invalidation messages, in order, with their connections."""
        for watcher in tuple(self._open):
            self._seal(watcher)
        messages, self._sealed = self._sealed, []
        self.has_invalidations = False
        return messages

    def _seal(self, watcher: Watcher) -> None:
        """Turn a client's pending invalidations into a numbered message that is ready to send."""
        if watcher not in self._open:
            return
        del self._open[watcher]
        watcher.seq += 1
        keys = () if watcher.everything else tuple(watcher.changed)
        self.keys_invalidated += len(watcher.changed)
        message = Invalidated(watcher.subscription, watcher.seq, keys, watcher.everything)
        self._sealed.append(InvalidationBatch(watcher.identity, message))
        watcher.changed = []
        watcher.everything = False
        self.has_invalidations = True


def first_subscription(token: str) -> int:
    """Derive a process's first subscription number from the token that identifies it."""
    return xxh3_64_intdigest(token.encode()) >> (64 - _SUBSCRIPTION_BITS) << 20


def watched(fields: Result, watching: Watching) -> Result:
    """Stamp a read's response with its place in the client's stream of cache invalidations.

    The stamp is the subscription's id and a message number. Other responses are returned unchanged.
    """
    if not isinstance(fields, Values):
        return fields
    subscription = watching.subscription
    seq = watching.seq
    flags = fields.flags.translate(TO_ENCODINGS)
    return Watched(fields.sizes, flags, fields.versions, fields.ttls, subscription, seq)
