"""Turns a client's operations into request messages, and stores the replies' results in them.

A *subset* is a tuple of indices into an operation's keys. The module also defines the operations
that only a cluster has.

`build_request` makes the request for any subset of an operation's keys, and `read_reply` reads the
reply for that subset. `Attempt` decides which node gets which subset, and when.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Any, ClassVar, NamedTuple, cast

from tiercluster.cluster.protocol import messages
from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_REQUEST_KEYS,
    MISS,
    REPEATABLE_WRITES,
    WRITES,
    Count,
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
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.errors import protocol_error
from tiercluster.operations.operations import (
    Counter,
    DeleteOp,
    GetOp,
    IncrOp,
    Operation,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Procedure
from tiercluster.values.limits import MAX_VALUE_BYTES

KeyIndices = tuple[int, ...]  # into the keys of an operation
_CAS = Mode.CAS


def router_of(operation: Operation) -> Router | None:
    """Return the router that was in use when the operation's last answer came, if any came."""
    return cast("Router | None", operation.router)


class ClusterOp(Operation):
    """An operation that builds its own requests and reads its own replies.

    ``is_write`` and ``is_repeatable`` follow from ``kind``.
    """

    kind: ClassVar[Kind]
    router: Router | None

    def __init_subclass__(cls) -> None:
        if "kind" in vars(cls):
            cls.name = cls.kind.name
            cls.is_write = cls.kind in WRITES
            cls.is_repeatable = not cls.is_write or cls.kind in REPEATABLE_WRITES

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        raise NotImplementedError

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        """Store the reply's results, and return the indices of the keys to request again.

        Raises:
            ProtocolError: The reply does not match this subset.
        """
        raise NotImplementedError


def kind_of(operation: Operation) -> Kind:
    """Return the kind of the operation's messages."""
    return WIRE_FORMS[type(operation)].kind or cast(ClusterOp, operation).kind


def build_request(operation: Operation, subset: KeyIndices) -> tuple[Fields, bytes]:
    """Return the fields and the body of the request for these keys."""
    return WIRE_FORMS[type(operation)].build(operation, subset)


def read_reply(operation: Operation, subset: KeyIndices, reply: Reply) -> KeyIndices:
    """Store a reply's results in any operation; see `ClusterOp.read_reply`."""
    return WIRE_FORMS[type(operation)].read(operation, subset, reply)


def fits_one_message(operation: Operation) -> bool:
    """Whether all keys, and so any subset of them, fit in one message."""
    return len(operation.keys) <= MAX_REQUEST_KEYS and operation.total_size() <= MAX_VALUE_BYTES


def split(operation: Operation, subset: KeyIndices) -> Iterator[KeyIndices]:
    """Split ``subset``, indices of the operation's keys, into groups that each fit one message."""
    if operation.total_size() <= MAX_VALUE_BYTES:  # Only the number of keys matters.
        for start in range(0, len(subset), MAX_REQUEST_KEYS):
            yield subset[start : start + MAX_REQUEST_KEYS]
        return

    start = 0
    body_bytes = 0
    for position, key_index in enumerate(subset):
        value_bytes = operation.size(key_index)
        key_count = position - start
        is_too_large = key_count > 0 and body_bytes + value_bytes > MAX_VALUE_BYTES
        if key_count >= MAX_REQUEST_KEYS or is_too_large:
            yield subset[start:position]
            start = position
            body_bytes = 0
        body_bytes += value_bytes
    yield subset[start:]


# --- the operations of every store ----------------------------------------------------------------


def _build_get(operation: GetOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    claims = (operation.claim,) if operation.claim else ()
    keys = select_items(operation.keys, subset)
    # Hot path: every read passes here, and keyword arguments would slow it down.
    return Get(keys, operation.meta, False, claims, operation.inline_bytes), b""  # noqa: FBT003


def _read_get(operation: GetOp, subset: KeyIndices, reply: Reply) -> KeyIndices:
    """Store the values of a GET reply, and return the indices of the keys to request again."""
    fields = reply.fields
    assert type(fields) is Values
    if fields.claimed:
        operation.claimed = fields.claimed[0]

    # Hot path: a plain hit or miss of a single key needs none of the general handling.
    if len(operation.keys) == len(fields.flags) == 1 and not operation.meta:
        if fields.sizes == (len(reply.body),):  # A hit: the whole body is the value.
            operation.datas[0] = reply.body
            operation.flags[0] = fields.flags[0]
            return ()
        if fields.sizes == (MISS,) and not reply.body:
            return ()

    # A node may leave some keys out of its reply, and marks them with a special size.
    is_complete = LEFT_OUT not in fields.sizes
    _store_values(operation, subset, fields, reply.body, is_complete=is_complete)
    if is_complete:
        return ()

    omitted = tuple(i for i, size in zip(subset, fields.sizes, strict=True) if size == LEFT_OUT)
    if operation.is_short:  # The caller accepts an incomplete answer.
        operation.left_out.update(select_items(operation.keys, omitted))
        return ()
    return omitted


def _store_values(
    operation: GetOp, subset: KeyIndices, fields: Values, body: bytes, *, is_complete: bool
) -> None:
    """Validate a GET reply, and copy its values and their metadata into the operation."""
    values = split_values(fields, body, len(subset), has_meta=operation.meta)
    if not is_complete:
        check(max(fields.sizes) > LEFT_OUT, "nothing")  # At least one key must be answered.

    if len(subset) == len(operation.keys) and not operation.meta:
        operation.datas = values
        operation.flags = bytearray(fields.flags)
    else:
        for position, index in enumerate(subset):
            store_value(operation, index, values[position], fields, position)


def split_values(
    fields: Values, body: bytes, key_count: int, *, has_meta: bool
) -> list[bytes | None]:
    """Return the value of each key in a GET reply, as `split_body` does.

    Raises:
        ProtocolError: The reply does not match a request for ``key_count`` keys.
    """
    meta_count = key_count if has_meta else 0
    has_all_values = len(fields.sizes) == len(fields.flags) == key_count
    has_all_meta = len(fields.versions) == len(fields.ttls) == len(fields.found_in) == meta_count
    check(has_all_values and has_all_meta, "sizes of values")
    return split_body(body, fields.sizes)


def store_value(
    read: GetOp, index: int, value: bytes | None, fields: Values, position: int
) -> None:
    """Give the key at ``index`` of a read its value, which is at ``position`` in a GET reply."""
    if read.meta:
        read.fill(
            index,
            value,
            flags=fields.flags[position],
            version=fields.versions[position],
            ttl=fields.ttls[position],
            found_in=fields.found_in[position],
            node=read.answered_by,
        )
    else:
        read.datas[index] = value
        read.flags[index] = fields.flags[position]


def _build_store(operation: StoreOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    """Return the fields and the body of a STORE request for the keys in ``subset``."""
    keys = tuple(operation.keys)
    values = operation.datas
    flags = operation.flags
    if len(subset) != len(keys):
        keys = select_items(keys, subset)
        values = select_items(values, subset)
        flags = bytes(select_items(flags, subset))

    expected_versions: tuple[int, ...] = ()
    if operation.mode is _CAS:
        expected_versions = select_items(operation.each_expected or (operation.expected,), subset)

    ttls = select_items(operation.ttls, subset) if operation.ttls else (operation.ttl,)
    sizes = tuple(map(len, values))
    body = values[0] if len(values) == 1 else b"".join(values)

    # An attachment is an extra entry that is written along with a key. The message has separate
    # lists of the attachments' keys, values and TTLs, so transpose the rows into those columns.
    attachment_columns: Iterable[Any] = ()
    if operation.attachments:
        attachment_columns = zip(*select_items(operation.attachments, subset), strict=True)

    # Hot path: every write passes here, and keyword arguments would slow it down.
    fields = Store(
        operation.mode,
        keys,
        sizes,
        flags,
        ttls,
        expected_versions,
        operation.is_fill,
        *attachment_columns,
    )
    return fields, body


def _read_store(operation: StoreOp, subset: KeyIndices, reply: Reply) -> KeyIndices:
    """Store the versions that a STORE reply reports. No key has to be requested again."""
    assert isinstance(reply.fields, Stored)
    versions = reply.fields.versions
    check(len(versions) == len(subset), "versions stored")

    if len(subset) == len(operation.keys):
        operation.versions = list(versions)
    else:
        for index, version in zip(subset, versions, strict=True):
            operation.versions[index] = version
    return ()


def _build_incr(operation: IncrOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    return Incr(*operation.fields), b""


def _read_incr(operation: IncrOp, subset: KeyIndices, reply: Reply) -> KeyIndices:
    fields = reply.fields
    assert isinstance(fields, messages.Counter)
    operation.counter = Counter(fields.found, fields.integer, fields.value, fields.version)
    return ()


def _build_peek(operation: PeekOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    return Peek(select_items(operation.keys, subset), operation.with_heads), b""


def _read_peek(operation: PeekOp, subset: KeyIndices, reply: Reply) -> KeyIndices:
    """Store the metadata in a PEEK reply. No key has to be requested again."""
    fields = reply.fields
    assert isinstance(fields, Peeked)
    is_complete = len(fields.versions) == len(fields.ttls) == len(fields.flags) == len(subset)
    check(is_complete, "versions, TTLs and flags")

    for position, index in enumerate(subset):
        operation.versions[index] = fields.versions[position]
        operation.ttls[index] = fields.ttls[position]
        operation.flags[index] = fields.flags[position]

    if operation.with_heads:
        check(len(fields.heads) == len(subset), "heads")
        for index, head in zip(subset, fields.heads, strict=True):
            operation.heads[index] = head
        for index, size_bytes in zip(subset, fields.sizes, strict=False):
            operation.sizes[index] = size_bytes
    return ()


def _build_delete(operation: DeleteOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    return Delete(select_items(operation.keys, subset), operation.version), b""


def _build_touch(operation: TouchOp, subset: KeyIndices) -> tuple[Fields, bytes]:
    return Touch(select_items(operation.keys, subset), operation.ttl), b""


def _read_flags(operation: DeleteOp | TouchOp, subset: KeyIndices, reply: Reply) -> KeyIndices:
    """Store which keys a DELETE or TOUCH has found. No key has to be requested again."""
    assert isinstance(reply.fields, Flags)
    check(len(reply.fields.found) == len(subset), "flags")
    for i, found in zip(subset, reply.fields.found, strict=True):
        operation.found[i] = found
    return ()


class WireForm(NamedTuple):
    """The message kind, request builder and reply reader for one type of operation.

    If ``kind`` is None, each operation has its own.
    """

    kind: Kind | None
    build: Callable[[Any, KeyIndices], tuple[Fields, bytes]]
    read: Callable[[Any, KeyIndices, Reply], KeyIndices]


class _WireForms(dict[type, WireForm]):
    """The wire form of each operation class. A subclass inherits that of its first base class."""

    def __missing__(self, subclass: type) -> WireForm:
        self[subclass] = self[subclass.__bases__[0]]
        return self[subclass]


WIRE_FORMS = _WireForms(
    {
        GetOp: WireForm(Kind.GET, _build_get, _read_get),
        PeekOp: WireForm(Kind.PEEK, _build_peek, _read_peek),
        StoreOp: WireForm(Kind.STORE, _build_store, _read_store),
        DeleteOp: WireForm(Kind.DELETE, _build_delete, _read_flags),
        TouchOp: WireForm(Kind.TOUCH, _build_touch, _read_flags),
        IncrOp: WireForm(Kind.INCR, _build_incr, _read_incr),
        ClusterOp: WireForm(
            None,
            lambda operation, subset: operation.build_request(subset),
            lambda operation, subset, reply: operation.read_reply(subset, reply),
        ),
    }
)


# --- the operations of a cluster ------------------------------------------------------------------


class MapOp(ClusterOp):
    """Asks any member for the newest tier map, and leaves the answer in ``router``.

    Only requests with an id above ``asked_after`` count, because the answer to an earlier request
    may be older than the call.

    Args:
        unless_owner_of: An encoded key. If its owner is connected, nobody is asked: the answer is
            the map that the client has, with the ``path`` to that owner.
    """

    kind = Kind.SUBSCRIBE
    keys = (b"",)
    asked_after = 0

    def __init__(self, unless_owner_of: bytes = b"") -> None:
        self.unless_owner_of = unless_owner_of


class NodeOp(ClusterOp):
    """A request to a specific member; ``result``: the fields of its answer."""

    def __init__(self, kind: Kind, node: str, fields: Fields) -> None:
        self.kind = kind  # type: ignore[misc]
        self.name = kind.name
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
        self,
        node: str,
        prefix: bytes,
        cursor: int,
        limit: int,
        skipped_stems: tuple[bytes, ...] = (),
        *,
        with_replicas: bool = False,
    ) -> None:
        super().__init__(Kind.SCAN, node, Scan(prefix, cursor, limit, skipped_stems, with_replicas))

    @property
    def page(self) -> Page:
        assert isinstance(self.result, Page)
        return self.result


class DeletePrefixOp(NodeOp):
    """One step of deleting the selected keys from one member."""

    kind = Kind.DELETE_PREFIX

    def __init__(self, node: str, selector: bytes, cursor: int) -> None:
        super().__init__(self.kind, node, DeletePrefix(selector, cursor))

    @property
    def count(self) -> Count:
        assert isinstance(self.result, Count)
        return self.result


def select_items[T](items: Sequence[T], subset: KeyIndices) -> tuple[T, ...]:
    """Return the items at these indices, which must be distinct and ascending."""
    return tuple(items if len(subset) == len(items) else map(items.__getitem__, subset))


def check(condition: bool, what: str) -> None:
    """Raise ProtocolError unless ``condition``."""
    if not condition:
        raise protocol_error(f"the node's reply does not match the request ({what})")


def split_body(body: bytes, sizes: Sequence[int]) -> list[bytes | None]:
    """Split a reply's body into its values, with None for each key that is absent or unread.

    Raises:
        ProtocolError: The sizes do not add up to the body.
    """
    # A negative size (MISS or LEFT_OUT) means that the key has no value in the body.
    smallest_size = min(sizes, default=0)
    if smallest_size >= 0:
        check(sum(sizes) == len(body), "sizes")
        return [*values_of(body, sizes)]

    value_sizes = [size for size in sizes if size >= 0]
    check(smallest_size >= LEFT_OUT and sum(value_sizes) == len(body), "sizes")
    values = iter(values_of(body, value_sizes))
    return [next(values) if size >= 0 else None for size in sizes]


def fetch_map(until: float = inf) -> Procedure[Router]:
    """Fetch the newest tier map from any member, by the monotonic deadline ``until``."""
    operation = MapOp()
    operation.until = until
    yield operation
    assert operation.router is not None
    return operation.router
