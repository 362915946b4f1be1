"""Copies of values that this client has read, and how long they may be served. A pure core.

    read --watched by its node--> copy --invalidated, or written here--> dropped
                                    |
                                    +--- served only while its node's lease runs

A node numbers the messages of a subscription. All copies from one node share a `NodeLease`. If a
message is missing, or the subscription is a different one, the lease ends and all its copies with
it. A copy that may be served is at most one lease behind: it includes every write that was
acknowledged when this client sent the request for the lease.

Not thread-safe, except for `find`: it changes nothing that other calls rely on.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, Protocol

from tiercluster.errors import SerializationError
from tiercluster.store.interface import ABSENT
from tiercluster.values.serialization import ENVELOPE, INT, RAW, Encoding

MAX_COPY_BYTES = 256 * 1024  # a larger value is not kept
MAX_DECODED_BYTES = 4096  # a larger value is decoded at each hit
MAX_SPARED = 8  # recently used copies skipped per eviction
RECENT_KEYS = 4096  # invalidated or locally written keys that are tracked individually
FOREVER = float("inf")
# A copy is made within the timeout of a read, so pickle and custom serializers must not run then.
_DECODED_EARLY = frozenset((INT, RAW, int(Encoding.CBOR), int(Encoding.JSON)))
_IMMUTABLE = frozenset((bytes, str, int, float, bool, type(None)))


class Decoder(Protocol):
    """Turns stored bytes back into a value, as a `ValueCodec` does."""

    def decode(self, data: bytes, flags: int, encoded_key: bytes) -> Any: ...


class Read(NamedTuple):
    """One value that a node has returned, as a candidate for the near cache.

    Attributes:
        expires: In monotonic seconds; never later than the entry's own expiry.
        ticket: The number of this client's own writes before the request was sent.
    """

    node: str
    subscription: int
    seq: int
    key: bytes
    data: bytes
    flags: int
    version: int
    expires: float
    ticket: int


class NodeLease:
    """A node's time-limited permission to serve its values from the in-process cache.

    It belongs to one subscription to the node's invalidations, and tracks the recent ones.

    Attributes:
        seq: The sequence number of the last message received from the node.
        until: The end of the lease, in monotonic seconds.
    """

    __slots__ = ("_forgotten", "_recent", "node", "seq", "subscription", "until")

    def __init__(self, node: str, subscription: int, seq: int, until: float) -> None:
        self.node = node
        self.subscription = subscription
        self.seq = seq
        self.until = until
        # The last message that invalidated each key.
        self._recent: OrderedDict[bytes, int] = OrderedDict()
        self._forgotten = seq  # earlier reads are void; later invalidations are in `_recent`

    def note(self, key: bytes) -> None:
        """Record that the current message invalidates this key."""
        self._recent[key] = self.seq
        self._recent.move_to_end(key)
        while len(self._recent) > RECENT_KEYS:
            self._forgotten = self._recent.popitem(last=False)[1]

    def vouches_for(self, key: bytes, seq: int) -> bool:
        """Return whether the node has surely reported no change of the key since message ``seq``.

        The node numbers its invalidation messages. Only recent ones are remembered, so the result
        is also False if ``seq`` is too old to tell.
        """
        if seq >= self.seq:
            return True
        return seq >= self._forgotten and self._recent.get(key, 0) <= seq


class Copy:
    """One value in the near cache.

    Attributes:
        value: The object that callers get if ``is_decoded``. Otherwise the encoded bytes, which are
            decoded for each caller.
    """

    __slots__ = ("expires", "flags", "is_decoded", "is_used", "lease", "seq", "value", "version")

    def __init__(self, lease: NodeLease, read: Read, value: Any, is_decoded: bool) -> None:
        self.lease = lease
        self.seq = read.seq
        self.version = read.version
        self.expires = read.expires
        self.flags = read.flags
        self.value = value
        self.is_decoded = is_decoded
        self.is_used = False


class Copies:
    """The contents of a near cache: at most ``limit`` copies, and the leases of their nodes.

    Attributes:
        hits: The number of reads served from a copy.
        invalidations: The number of copies that their node has invalidated.
        resets: How often all copies from one node were dropped.
    """

    def __init__(self, limit: int, decoder: Decoder) -> None:
        self._limit = limit
        self._decoder = decoder
        self._copies: OrderedDict[bytes, Copy] = OrderedDict()
        self._leases: dict[str, NodeLease] = {}
        self._clock = 0  # counts our own writes
        # `_clock` at our last write of each key.
        self._wrote: OrderedDict[bytes, int] = OrderedDict()
        self._forgotten = 0  # all later writes are in `_wrote`
        self.hits = self.invalidations = self.resets = 0

    def __len__(self) -> int:
        return len(self._copies)

    def has(self, key: bytes, version: int, node: str, now: float) -> bool:
        """Return whether a servable copy of the key has this version and is from this node."""
        copy = self._copies.get(key)
        return (
            copy is not None
            and copy.version == version
            and copy.lease.node == node
            and now < min(copy.lease.until, copy.expires)
        )

    # --- reads ----------------------------------------------------------------------------------

    def find(self, key: bytes, now: float) -> Any:
        """Return the key's value, or ABSENT if there is no copy that may be served now."""
        copy = self._copies.get(key)
        if copy is None or now >= copy.lease.until or now >= copy.expires:
            return ABSENT
        copy.is_used = True
        if not copy.is_decoded:
            return self._decoded(copy, key)
        self.hits += 1
        return copy.value

    def _decoded(self, copy: Copy, key: bytes) -> Any:
        try:
            value = self._decoder.decode(copy.value, copy.flags, key)
        except SerializationError:
            return ABSENT  # the caller then asks the node, and gets the error there
        self.hits += 1
        return value

    def begin_read(self) -> int:
        """Return the count of this client's writes so far, to be taken before sending a read.

        `keep` uses the count to reject an answer that a later write of ours may have outdated.
        """
        return self._clock

    def keep(self, read: Read) -> bool:
        """Cache a value from a node, unless it may be outdated, has metadata or is too large.

        Return whether the value was cached.
        """
        # An answer may be outdated when it arrives, and no invalidation would follow it:
        # 1. The node answers our read with version 1, on the connection of the call.
        # 2. Version 2 is written. The invalidation comes first, on the connection of the feed,
        #    and finds no copy to drop.
        # 3. The answer arrives. As a copy it would be served until the key is written again.
        # So the lease remembers recent invalidations (`vouches_for`). Our own writes are
        # remembered likewise (``ticket``): their invalidation may come after they have returned.
        lease = self._leases.get(read.node)
        if (
            lease is None
            or lease.subscription != read.subscription
            or read.flags == ENVELOPE  # its tags may be invalidated any time
            or len(read.data) > MAX_COPY_BYTES
            or not lease.vouches_for(read.key, read.seq)
            or read.ticket < self._forgotten
            or self._wrote.get(read.key, 0) > read.ticket
        ):
            return False
        known = self._copies.get(read.key)
        if known is not None and known.lease.until and known.version > read.version:
            return False  # a later read was answered first
        self._put(read, lease)
        return True

    def _put(self, read: Read, lease: NodeLease) -> None:
        value, is_decoded = self._kept_as(read)
        if self._copies.pop(read.key, None) is None:
            self._make_room()
        self._copies[read.key] = Copy(lease, read, value, is_decoded)

    def _kept_as(self, read: Read) -> tuple[Any, bool]:
        """Return the form in which to keep a value, and whether that form is decoded.

        Mutable objects stay encoded, because callers must not share them.
        """
        is_long = len(read.data) > MAX_DECODED_BYTES and read.flags != RAW
        if is_long or read.flags not in _DECODED_EARLY:
            return read.data, False
        try:
            value = self._decoder.decode(read.data, read.flags, read.key)
        except SerializationError:
            return read.data, False
        return (value, True) if type(value) in _IMMUTABLE else (read.data, False)

    def _make_room(self) -> None:
        spared = 0
        while len(self._copies) >= self._limit:
            key, copy = self._copies.popitem(last=False)
            if copy.is_used and copy.lease.until and spared < MAX_SPARED:
                spared += 1
                copy.is_used = False
                self._copies[key] = copy

    # --- our own writes -------------------------------------------------------------------------

    def begin_write(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._copies.pop(key, None)

    def wrote(self, keys: Iterable[bytes]) -> None:
        """Record that our own write of these keys was answered or abandoned.

        Their copies are dropped, and answers to reads sent before now will not be kept.
        """
        self._clock += 1
        for key in keys:
            self._copies.pop(key, None)
            self._wrote[key] = self._clock
            self._wrote.move_to_end(key)
        while len(self._wrote) > RECENT_KEYS:
            self._forgotten = self._wrote.popitem(last=False)[1]

    def wrote_all(self) -> None:
        """Drop all cached values after a write whose keys are unknown, such as a prefix delete.

        Answers to reads that were sent before now will not be cached either.
        """
        self._clock += 1
        self._forgotten = self._clock
        self._wrote.clear()
        self._copies.clear()

    def saw(self, key: bytes, version: int) -> None:
        """Drop the key's copy if a read that bypassed the near cache has seen another version."""
        copy = self._copies.get(key)
        if copy is not None and copy.version != version:
            del self._copies[key]

    # --- messages from nodes --------------------------------------------------------------------

    def subscription(self, node: str) -> int:
        """Return the number of our subscription to the node's invalidations; 0 if none."""
        lease = self._leases.get(node)
        return 0 if lease is None else lease.subscription

    def granted(self, node: str, subscription: int, seq: int, until: float) -> bool:
        """Record a node's permission to serve its values from this cache until the time ``until``.

        ``subscription`` numbers our subscription to the node's invalidation messages, and ``seq``
        is the number of the last such message that the node has sent.

        Returns:
            False if a message from the node was lost, so that a new subscription is needed.
        """
        lease = self._leases.get(node)
        if lease is None or lease.subscription != subscription:
            self.lost(node)
            if subscription:
                self._leases[node] = NodeLease(node, subscription, seq, until)
            return True
        if seq != lease.seq:
            self.lost(node)
            return False
        lease.until = max(lease.until, until)
        return True

    def invalidated(
        self, node: str, subscription: int, seq: int, keys: Iterable[bytes], everything: bool
    ) -> bool:
        """Apply an invalidation from the node. Returns False if an earlier message was lost."""
        lease = self._leases.get(node)
        if lease is None or lease.subscription != subscription:
            return True  # from an earlier subscription
        if seq != lease.seq + 1:
            self.lost(node)
            return False
        if everything:
            self._leases[node] = NodeLease(node, subscription, seq, lease.until)
            lease.until = 0.0
            self.resets += 1
            return True
        lease.seq = seq
        for key in keys:
            self._invalidate(lease, key)
        return True

    def _invalidate(self, lease: NodeLease, key: bytes) -> None:
        lease.note(key)
        copy = self._copies.get(key)
        # A copy under another lease is from an earlier owner, whose own message is still to come.
        if copy is not None and (copy.lease is not lease or copy.seq < lease.seq):
            del self._copies[key]
            self.invalidations += 1

    def lost(self, node: str) -> None:
        """Stop serving a node's copies, after losing a connection, message or subscription."""
        lease = self._leases.pop(node, None)
        if lease is not None:
            lease.until = 0.0
            self.resets += 1

    def lost_all(self) -> None:
        for node in tuple(self._leases):
            self.lost(node)

    # --- inspection -----------------------------------------------------------------------------

    def copies(self, now: float) -> Iterator[tuple[bytes, int, str]]:
        """Yield the key, version and node of each copy that may be served now."""
        for key, copy in list(self._copies.items()):
            if now < copy.lease.until and now < copy.expires:
                yield key, copy.version, copy.lease.node
