"""The operations: the requests of one call, and its results.

An operation knows its encoded keys, builds the request for any subset of them (`build_request`) and
reads the reply for that subset (`read_reply`). `Attempt` decides which node gets which subset, and
when.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any, ClassVar, NamedTuple, TypeVar, cast

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_REQUEST_KEYS,
    MISS,
    REPEATABLE_WRITES,
    WRITES,
    Count,
    Counter,
    Delete,
    DeletePrefix,
    Fields,
    Flags,
    Get,
    Incr,
    Kind,
    Mode,
    Page,
    Peek,
    Peeked,
    Reply,
    Result,
    Scan,
    Store,
    Stored,
    Touch,
    Values,
    Watched,
    WatchGet,
)
from tiercluster.cluster.protocol.round_trip import NEAR, Path
from tiercluster.cluster.protocol.routing import Router
from tiercluster.errors import ProtocolError, SerializationError, TierclusterError
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ENCODING, PERSISTENT, ValueCodec

T = TypeVar("T")
KeyIndices = tuple[int, ...]  # into the keys of an operation
_CAS = Mode.CAS


class UnixTime(float):
    """As the ``ttl`` of a StoreOp or a TouchOp: when the entry expires. Only the key's owner can
    turn that into a TTL without an error, as only it knows when that TTL begins."""

    __slots__ = ()


class Patience(IntEnum):
    """Whether a call waits until its deadline for members that are away, as they may restart."""

    NONE = 0
    ONCE = 1  # not if an earlier call has waited in vain
    ALWAYS = 2


class Operation:
    """One call. ``node``: the member to ask, None: the owner of each key. ``until`` (monotonic
    seconds): an upper bound on the deadline; once sent, the deadline itself, which a slow link
    postpones (`Attempt.allow`). ``is_write``: may have
    been applied even if no answer came. ``is_repeatable``: applying it again has the same effect.
    Both follow from ``kind``, unless the class says otherwise. ``bad_request``: the error raised
    for a node's BAD_REQUEST."""

    kind: ClassVar[Kind]
    is_write: ClassVar[bool] = False
    is_repeatable: ClassVar[bool] = True
    bad_request: ClassVar[type[TierclusterError]] = ProtocolError
    node: str | None = None
    ring_version = float("inf")  # set if ``node`` is asked as an owner, in a map of this ring
    until = float("inf")
    waived_s = 0.0  # of its duration, the part that a slow link took, and no timeout counts
    is_punctual = False  # nothing postpones its deadline, because the caller relies on that
    keys: Sequence[bytes] = ()
    path: Path = NEAR  # by which the last answer came
    answered_by: str = ""  # the node whose answer is being read
    router: Router | None = None  # in use when the last answer came
    calls: int = 1  # the number of user calls that it serves
    is_transfer = False  # of a large value: its call has no deadline for the whole from here on
    patience = Patience.NONE

    def __init_subclass__(cls) -> None:
        declared = vars(cls)
        if "kind" in declared:
            cls.is_write = declared.get("is_write", cls.kind in WRITES)
            is_repeatable = not cls.is_write or cls.kind in REPEATABLE_WRITES
            cls.is_repeatable = declared.get("is_repeatable", is_repeatable)

    @property
    def is_set(self) -> bool:
        """Whether it stores without a condition: applied again, it might undo a newer write."""
        return self.kind is Kind.STORE and self.is_repeatable

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        raise NotImplementedError

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        """Read the answer and return the keys that must be asked for again. ProtocolError if it
        does not answer this subset."""
        raise NotImplementedError

    def size(self, index: int) -> int:
        """Bytes that this key adds to the body of a request."""
        return 0

    def total_size(self) -> int:
        """The sum of `size` over all keys."""
        return 0

    def fits_one_message(self) -> bool:
        """Whether all keys, and so any subset of them, fit in one message."""
        return len(self.keys) <= MAX_REQUEST_KEYS and self.total_size() <= MAX_VALUE_BYTES

    def split(self, subset: KeyIndices) -> Iterator[KeyIndices]:
        """Split a subset into smaller ones that each fit in one message."""
        if self.total_size() <= MAX_VALUE_BYTES:  # only the number of keys matters
            for at in range(0, len(subset), MAX_REQUEST_KEYS):
                yield subset[at : at + MAX_REQUEST_KEYS]
            return
        start = body = 0
        for at, size in enumerate(map(self.size, subset)):
            if at - start >= MAX_REQUEST_KEYS or (body + size > MAX_VALUE_BYTES and at > start):
                yield subset[start:at]
                start, body = at, 0
            body += size
        yield subset[start:]

    def hits_and_misses(self) -> tuple[int, int]:
        """How many of the keys were found and how many not, if values were read."""
        return 0, 0


class MapOp(Operation):
    """Asks any member for the newest tier map; ``router`` is the answer. Only requests with an id
    above ``asked_after`` count: the answer to an earlier one may be older than the call."""

    kind = Kind.SUBSCRIBE
    keys = (b"",)
    asked_after = 0


class Fetched(NamedTuple):
    data: bytes
    flags: int
    version: int
    ttl: float | None
    place: int
    is_persistent: bool
    node: str  # the one that answered


class GetOp(Operation):
    """``datas``: the value of each key, or None; ``flags``: the flags of each value.

    A read of one key may have a ``claim``: see `Get`. ``claimed`` is then the version of its
    placeholder, or 0 if none was stored."""

    kind = Kind.GET
    claim = 0
    claimed = 0

    def __init__(self, keys: Sequence[bytes], meta: bool = False) -> None:
        self.keys = keys
        self.meta = meta
        self.datas: list[bytes | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))
        self._metas: dict[int, tuple[int, float | None, int, bool]] = {}
        self._nodes: dict[int, str] = {}

    def found(self, index: int) -> Fetched | None:
        """The value of one key, or None; more than data and flags only if ``meta``."""
        data = self.datas[index]
        if data is None:
            return None
        meta, node = self._metas.get(index, (0, None, 0, False)), self._nodes.get(index, "")
        return Fetched(data, self.flags[index], *meta, node)

    def value(self, codec: ValueCodec, default: Any) -> Any:
        """The decoded value that a read of one key has found, or ``default``."""
        data = self.datas[0]
        return default if data is None else codec.decode(data, self.flags[0], self.keys[0])

    def put(self, index: int, data: Buffer, flags: int) -> None:
        """Replace what was found by what it stands for, which only a codec may be given."""
        self.datas[index], self.flags[index] = cast(bytes, data), flags

    def take_over(self, index: int, later: GetOp, at: int = 0) -> None:
        """Replace what was found by the result of a later read, which has that key ``at``."""
        self.datas[index], self.flags[index] = later.datas[at], later.flags[at]
        if self.meta:
            self._metas[index], self._nodes[index] = later._metas[at], later._nodes[at]

    def hide(self, index: int) -> None:
        """Make a miss of what was found."""
        self.datas[index], self.flags[index] = None, 0
        self.claimed = 0

    def hits_and_misses(self) -> tuple[int, int]:
        misses = 0 if all(self.datas) else self.datas.count(None)
        return len(self.datas) - misses, misses

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        claims = (self.claim,) if self.claim else ()
        return Get(picked(self.keys, subset), self.meta, False, claims), b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        fields = reply.fields
        assert type(fields) is Values
        if fields.claimed:
            self.claimed = fields.claimed[0]
        if len(self.keys) == len(fields.flags) == 1 and not self.meta:
            if fields.sizes == (len(reply.body),):
                self.datas[0], self.flags[0] = reply.body, fields.flags[0]
                return ()
            if fields.sizes == (MISS,) and not reply.body:
                return ()
        n = len(subset)
        metas = n if self.meta else 0
        lengths = [*map(len, (fields.sizes, fields.flags, fields.versions, fields.ttls))]
        check(lengths == [n, n, metas, metas] and len(fields.places) == metas, "sizes of values")
        datas, is_whole = cut(reply.body, fields.sizes), LEFT_OUT not in fields.sizes
        if not is_whole:
            check(max(fields.sizes) > LEFT_OUT, "nothing")
        if n == len(self.keys):
            self.datas, self.flags = datas, bytearray(fields.flags)
        else:
            for i, data, flag in zip(subset, datas, fields.flags, strict=True):
                self.datas[i], self.flags[i] = data, flag
        if self.meta:
            for i in subset:
                self.flags[i] &= ENCODING
            persistent = [bool(flags & PERSISTENT) for flags in fields.flags]
            columns = zip(fields.versions, fields.ttls, fields.places, persistent, strict=True)
            self._metas.update(zip(subset, columns, strict=True))
            self._nodes.update(dict.fromkeys(subset, self.answered_by))
        if is_whole:
            return ()
        return tuple(i for i, size in zip(subset, fields.sizes, strict=True) if size == LEFT_OUT)


class Kept(NamedTuple):
    """A node's metadata for a key that it watches for us."""

    at: int  # index of the key
    node: str
    subscription: int
    seq: int
    version: int
    ttl: float | None


class WatchOp(GetOp):
    """A read whose values go into the near cache: the nodes tell ``watcher`` when they change.
    ``began`` and ``ticket`` date from just before it is sent."""

    kind = Kind.WATCH_GET

    def __init__(self, keys: Sequence[bytes], watcher: bytes, began: float, ticket: int) -> None:
        super().__init__(keys)
        self.watcher = watcher
        self.began = began
        self.ticket = ticket
        self.kept: list[Kept] = []

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return WatchGet(picked(self.keys, subset), self.watcher), b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        fields = reply.fields
        assert isinstance(fields, Watched)
        columns = zip(subset, fields.versions, fields.ttls, strict=False)
        check(len(fields.versions) == len(fields.ttls) == len(subset), "meta")
        left = super().read_reply(subset, replace(reply, fields=Values(fields.sizes, fields.flags)))
        node, datas = self.answered_by, self.datas
        subscription, seq = fields.subscription, fields.seq
        if subscription:
            self.kept += [
                Kept(index, node, subscription, seq, version, ttl)
                for index, version, ttl in columns
                if datas[index] is not None
            ]
        return left


class Attachment(NamedTuple):
    """An entry that is stored together with another: see `Store`."""

    key: bytes
    value: bytes
    ttl: float | None


class StoreOp(Operation):
    """``versions``: the version now stored for each key, 0 if the value was not stored. ``ttls``
    and ``each_expected``: one for each key, in place of ``ttl`` and ``expected``.
    ``attachments``: none, or one for each key."""

    kind = Kind.STORE
    is_repeatable = True
    ttls: Sequence[float | None] = ()
    each_expected: Sequence[int] = ()
    attachments: Sequence[Attachment] = ()

    def __init__(
        self,
        mode: Mode,
        keys: Sequence[bytes],
        datas: Sequence[bytes],
        flags: bytes,
        ttl: float | None,
        expected: int = 0,
    ) -> None:
        """``datas`` and ``flags``: one value and one byte per key; ``expected``: the version for
        CAS."""
        self.mode, self.keys, self.datas, self.flags, self.ttl = mode, keys, datas, flags, ttl
        self.expected = expected
        self.versions = [0] * len(keys)

    def size(self, index: int) -> int:
        return len(self.datas[index])

    def total_size(self) -> int:
        return sum(map(len, self.datas))

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        keys, datas, flags = tuple(self.keys), self.datas, self.flags
        if len(subset) != len(keys):
            keys = picked(keys, subset)
            datas = picked(datas, subset)
            flags = bytes(picked(flags, subset))
        expected = (
            picked(self.each_expected or (self.expected,), subset) if self.mode is _CAS else ()
        )
        ttls = picked(self.ttls, subset) if self.ttls else (self.ttl,)
        sizes, is_at = tuple(map(len, datas)), type(self.ttl) is UnixTime
        attached = zip(*picked(self.attachments, subset), strict=True) if self.attachments else ()
        fields = Store(self.mode, keys, sizes, flags, ttls, expected, is_at, *attached)
        return fields, datas[0] if len(datas) == 1 else b"".join(datas)

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        assert isinstance(reply.fields, Stored)
        versions = reply.fields.versions
        check(len(versions) == len(subset), "versions stored")
        if len(subset) == len(self.keys):
            self.versions = list(versions)
            return ()
        for i, version in zip(subset, versions, strict=True):
            self.versions[i] = version
        return ()


class OnceStoreOp(StoreOp):
    """Add, replace and compare-and-set: applied a second time, they would answer differently."""

    is_repeatable = False


class LockOp(Operation):
    """Takes, extends or renews locks, each with its CLAIM and TTL. ``answers``: the version of each
    lock, 0 if it is not ours, None if no answer came; ``sends``: how many requests were made.

    It does not count as a write: each request identifies the holder, so it may be sent to one owner
    after the other."""

    kind = Kind.STORE
    is_write = False

    def __init__(
        self,
        mode: Mode,
        keys: Sequence[bytes],
        claims: Sequence[bytes],
        ttls: Sequence[float],
        expected: int = 0,
    ) -> None:
        self.mode, self.keys, self.claims, self.ttls = mode, keys, claims, ttls
        self.expected = expected
        self.answers: list[int | None] = [None] * len(keys)
        self.sends = 0

    @property
    def is_set(self) -> bool:
        return False

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        self.sends += 1
        keys = picked(self.keys, subset)
        claims = picked(self.claims, subset)
        sizes = tuple(map(len, claims))
        ttls = picked(self.ttls, subset)
        expected = (self.expected,) if self.mode is _CAS else ()
        return Store(self.mode, keys, sizes, bytes(len(subset)), ttls, expected), b"".join(claims)

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        assert isinstance(reply.fields, Stored)
        check(len(reply.fields.versions) == len(subset), "versions of locks")
        for i, version in zip(subset, reply.fields.versions, strict=True):
            self.answers[i] = version
        return ()


class _FlagsOp(Operation):
    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.found = [False] * len(keys)

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        assert isinstance(reply.fields, Flags)
        check(len(reply.fields.found) == len(subset), "flags")
        for i, found in zip(subset, reply.fields.found, strict=True):
            self.found[i] = found
        return ()


class DeleteOp(_FlagsOp):
    kind = Kind.DELETE

    def __init__(self, keys: Sequence[bytes], version: int | None = None) -> None:
        super().__init__(keys)
        self.version = version

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return Delete(picked(self.keys, subset), self.version), b""


class TouchOp(_FlagsOp):
    """``ttls``: one for each key, in place of ``ttl``."""

    kind = Kind.TOUCH
    ttls: Sequence[float | None] = ()

    def __init__(self, keys: Sequence[bytes], ttl: float | None) -> None:
        super().__init__(keys)
        self.ttl = ttl

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        ttls = picked(self.ttls, subset) if self.ttls else ()
        return Touch(picked(self.keys, subset), self.ttl, ttls, type(self.ttl) is UnixTime), b""


class IncrOp(Operation):
    """``counter``: the owner's answer. Past 64 bits the owner answers BAD_REQUEST instead."""

    kind = Kind.INCR
    bad_request = SerializationError

    def __init__(self, fields: Incr) -> None:
        self.keys = (fields.key,)
        self.fields = fields
        self.counter: Counter | None = None

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return self.fields, b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        assert isinstance(reply.fields, Counter)
        self.counter = reply.fields
        return ()


class PeekOp(Operation):
    """``versions``: 0 if absent; ``ttls``: seconds left, or with ``is_at`` Unix times; None: never
    expires. ``heads``: with ``with_heads``, the `head_of` each value."""

    kind = Kind.PEEK

    def __init__(
        self, keys: Sequence[bytes], is_at: bool = False, *, with_heads: bool = False
    ) -> None:
        self.keys, self.is_at = keys, is_at
        self.with_heads = with_heads
        self.heads = [b""] * len(keys)
        self.versions = [0] * len(keys)
        self.ttls: list[float | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))

    def hide(self, index: int) -> None:
        """Make a miss of what was found."""
        self.versions[index], self.ttls[index], self.flags[index] = 0, None, 0
        self.heads[index] = b""

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return Peek(picked(self.keys, subset), self.is_at, self.with_heads), b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        fields = reply.fields
        assert isinstance(fields, Peeked)
        columns = fields.versions, fields.ttls, fields.flags
        check({*map(len, columns)} == {len(subset)}, "versions, TTLs and flags")
        for i, version, ttl, flags in zip(subset, *columns, strict=True):
            self.versions[i], self.ttls[i], self.flags[i] = version, ttl, flags
        if self.with_heads:
            check(len(fields.heads) == len(subset), "heads")
            for i, head in zip(subset, fields.heads, strict=True):
                self.heads[i] = head
        return ()


class NodeOp(Operation):
    """A request to a specific member; ``result``: the fields of its answer."""

    def __init__(self, kind: Kind, node: str, fields: Fields) -> None:
        self.kind = kind  # type: ignore[misc]
        self.node = node
        self.keys = (b"",)
        self.fields = fields
        self.result: Result | None = None

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return self.fields, b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        self.result = reply.fields
        return ()


class ScanOp(NodeOp):
    """One page of one member's keys."""

    def __init__(
        self, node: str, prefix: bytes, cursor: int, limit: int, to_delete: bool = False
    ) -> None:
        super().__init__(Kind.SCAN, node, Scan(prefix, cursor, limit, to_delete))
        self.to_delete = to_delete

    @property
    def page(self) -> Page:
        assert isinstance(self.result, Page)
        return self.result


class DeletePrefixOp(NodeOp):
    """One step of deleting the keys with a prefix from one member."""

    kind = Kind.DELETE_PREFIX

    def __init__(self, node: str, prefix: bytes, cursor: int) -> None:
        super().__init__(self.kind, node, DeletePrefix(prefix, cursor))

    @property
    def count(self) -> Count:
        assert isinstance(self.result, Count)
        return self.result


def picked(items: Sequence[T], subset: KeyIndices) -> tuple[T, ...]:
    """The items of a subset. Subsets are in order, so one of full length is all of them."""
    return tuple(items if len(subset) == len(items) else map(items.__getitem__, subset))


def check(good: bool, what: str) -> None:
    """Raise ProtocolError unless ``good``."""
    if not good:
        raise ProtocolError(f"the reply does not match the request: {what}")


def cut(body: bytes, sizes: Sequence[int]) -> list[bytes | None]:
    """Split a body into its values; None where a size is MISS or LEFT_OUT. ProtocolError if the
    sizes do not add up to the body."""
    least = min(sizes, default=0)
    total = sum(sizes) if least >= 0 else sum([size for size in sizes if size > 0])
    check(least >= LEFT_OUT and total == len(body), "sizes")
    if least >= 0:
        return [*values_of(body, sizes)]
    found = iter(values_of(body, [size for size in sizes if size >= 0]))
    return [next(found) if size >= 0 else None for size in sizes]
