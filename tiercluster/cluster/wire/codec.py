"""The wire codec: converts messages to frames and back.

A message is ``[header, body]``, or ``[header]`` if the body is empty. The header is one cbor2
array. The body is all values of the message back to back, so that a hundred values cost one frame.
A request's header is

    [version, kind, rid, map_version, deadline_ms, client, retry or [prior, began_ms], fields]

and a reply's (kind + REPLY)

    [version, kind, rid, map_version, clock_ms, status, fields]

In every version of the protocol the header begins with the version number, so that each side can
say which one must be upgraded.

Fields with a default are left out if all of them hold it; `field_codes` says how each is encoded.
All decoders treat bytes as hostile: they check sizes and counts first, and raise nothing but
WireError.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Any

import cbor2

from tiercluster.tiermap import PROTOCOL

from . import (
    CLIENT_ID_BYTES,
    KINDS,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    MAX_KEYS,
    MAX_REQUEST_KEYS,
    MAX_VALUE_BYTES,
    NAME_BYTES,
    OK,
    REPLIES,
    REPLY,
    Locks,
    MapUpdate,
    Mode,
    OpKind,
    OtherProtocol,
    Refusal,
    Replicate,
    Reply,
    Request,
    Status,
    Store,
    Touch,
    WireError,
)
from .field_codes import builder, flattener

_REQUEST_KINDS = {int(kind): (kind, builder(spec.request)) for kind, spec in KINDS.items()}
_REPLY_KINDS = {int(kind) + REPLY: (kind, builder(cls)) for kind, cls in REPLIES.items()}
# With the builder of its fields, unless they depend on the kind.
_STATUSES: dict[int, tuple[Status, Callable[[Any], Any] | None]] = {
    **{int(status): (status, builder(Refusal)) for status in Status},
    OK: (OK, None),
    Status.STALE_MAP: (Status.STALE_MAP, builder(MapUpdate)),
}
_MESSAGES: set[type[Any]] = {Refusal, *REPLIES.values(), *(spec.request for spec in KINDS.values())}
_FLATTEN = {cls: flattener(cls) for cls in _MESSAGES}
_LAST_OP_KIND = max(OpKind)
_CAS = int(Mode.CAS)


def encode_request(r: Request) -> list[bytes]:
    """A request as frames."""
    asked = _FLATTEN[type(r.fields)](r.fields)
    retry = (r.prior, r.began_ms) if r.prior else r.retry
    head = (PROTOCOL, int(r.kind), r.rid, r.map_version, r.deadline_ms, r.client, retry, asked)
    return [cbor2.dumps(head), r.body] if r.body else [cbor2.dumps(head)]


def encode_reply(r: Reply) -> list[bytes]:
    """A reply as frames."""
    said = _FLATTEN[type(r.fields)](r.fields)
    head = (PROTOCOL, r.kind + REPLY, r.rid, r.map_version, r.clock_ms, int(r.status), said)
    return [cbor2.dumps(head), r.body] if r.body else [cbor2.dumps(head)]


def _refuse(*_: object) -> Any:
    raise WireError("a header may contain only arrays, numbers, strings and bytes")


# Decoding these tags can cost seconds per kilobyte (regular expressions), unbounded memory (shared
# values), or an integer of megabytes. A header needs no tags, and no maps.
_TAGS = (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004,
         43000, 55799)  # fmt: skip
_DECODERS: dict[int, Callable[..., Any]] = dict.fromkeys(_TAGS, _refuse)
_REQUEST_FIELDS, _REPLY_FIELDS = 8, 7  # of a header
_DEPTH = 3  # header, fields, list
_PLAIN_DEPTH = 8
_MAX_ITEMS = 2 * MAX_KEYS + 100  # of a header: a key and a time to live for each, and the fields
_SMALL_HEADER_BYTES = 2**17  # it is decoded in a few milliseconds, whatever it holds


def values_of(body: bytes, sizes: Sequence[int]) -> list[bytes]:
    """Split a body into its values; their sizes have been checked."""
    return [body] if len(sizes) == 1 else list(map(BytesIO(body).read, sizes))


def _header(frames: Sequence[bytes], length: int) -> tuple[Any, ...]:
    """The header of a request or a reply, with its common fields checked."""
    if not 0 < len(frames) <= 2:
        raise WireError(f"{len(frames)} frames instead of 1 or 2")
    if len(frames[0]) > _SMALL_HEADER_BYTES or len(frames[-1]) > MAX_BODY_BYTES:
        if len(frames[0]) > MAX_HEADER_BYTES or len(frames[-1]) > MAX_BODY_BYTES:
            raise WireError("a frame exceeds the size limit")
        _count_items(frames[0])
    try:
        header = cbor2.loads(
            frames[0], tag_hook=_refuse, object_hook=_refuse, semantic_decoders=_DECODERS,
            max_depth=_DEPTH, allow_indefinite=False, immutable=True,
        )  # fmt: skip
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError) as error:
        raise WireError(f"invalid header: {error}") from None
    if type(header) is tuple and len(header) == length:
        protocol, kind, rid, version, clock = header[:5]
        if (
            type(protocol) is type(kind) is type(rid) is type(version) is type(clock) is int
            and protocol == PROTOCOL
            and not (rid | version | clock) >> 63
        ):
            return header
    raise _invalid(header, length)


def _count_items(header: bytes) -> None:
    """WireError if there are more than any message has. cbor2 would build four million of them."""
    at, end = 0, len(header)
    for _ in range(_MAX_ITEMS):
        if at >= end:
            return
        major, size = divmod(header[at], 32)  # RFC 8949, section 3
        more = 1 << (size - 24) if size >= 24 else 0
        at += 1 + more
        if major in (2, 3):  # a string, whose bytes follow
            at += int.from_bytes(header[at - more : at]) if more else size
    raise WireError("a header has too many items")


def _invalid(header: Any, length: int) -> WireError:
    if type(header) is not tuple or not header or type(header[0]) is not int or header[0] < 1:
        return WireError("not a header of this protocol")
    if header[0] != PROTOCOL:
        if length == _REQUEST_FIELDS:
            return OtherProtocol("the client", header[0], "this node")
        return OtherProtocol("the node", header[0], "this client")
    if len(header) != length:
        return WireError(f"a header of {len(header)} fields")
    return WireError("a header field is not an integer in range")


def decode_plain(data: bytes) -> Any:
    """Decode arrays, maps and plain values from any source; WireError for anything else."""
    try:
        return cbor2.loads(
            data, tag_hook=_refuse, semantic_decoders=_DECODERS, max_depth=_PLAIN_DEPTH,
            allow_indefinite=False, strict_hashable_types=True,
        )  # fmt: skip
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError) as error:
        raise WireError(f"invalid plain data: {error}") from None


def decode_request(frames: Sequence[bytes]) -> Request:
    """Decode frames to a Request; WireError for anything else."""
    _, code, rid, version, deadline, client, retry, values = _header(frames, _REQUEST_FIELDS)
    if type(client) is not bytes or len(client) != CLIENT_ID_BYTES:
        raise WireError("invalid client id")
    kind, build = _REQUEST_KINDS.get(code) or _no_message(code)
    asked, body = build(values), frames[1] if len(frames) == 2 else b""
    if len(frames[0]) > MAX_REQUEST_KEYS:  # else it has no room for too many
        _count_keys(asked)
    if type(asked) is Store:
        _check_store(asked, len(body))
    elif type(asked) is Replicate:
        _check_replicate(asked, len(body))
    elif type(asked) is Touch and len(asked.ttls) not in (0, len(asked.keys)):
        raise WireError("a touch whose lists differ in length")
    if type(retry) is bool:
        return Request(kind, rid, version, deadline, client, retry, asked, body)
    is_pair = type(retry) is tuple and len(retry) == 2 and retry[0]
    if not is_pair or any(type(number) is not int or number >> 63 for number in retry):
        raise WireError("invalid retry field")
    return Request(kind, rid, version, deadline, client, True, asked, body, *retry)


def _no_message(code: int) -> Any:
    raise WireError(f"unknown message kind {code}")


def _count_keys(asked: object) -> None:
    if type(asked) not in (Locks, Replicate) and len(getattr(asked, "keys", ())) > MAX_REQUEST_KEYS:
        raise WireError(f"a request has at most {MAX_REQUEST_KEYS} keys")


def _fill(sizes: tuple[int, ...], body: int) -> bool:
    """Whether values of these sizes are valid, and make up a body of this size."""
    if len(sizes) == 1:
        return sizes[0] == body <= MAX_VALUE_BYTES
    return sum(sizes) == body and (not sizes or 0 <= min(sizes) <= max(sizes) <= MAX_VALUE_BYTES)


def _check_store(s: Store, body: int) -> None:
    n, sizes = len(s.keys), s.sizes
    if len(sizes) != n or len(s.flags) != n or not s.ttls or len(s.ttls) not in (1, n):
        raise WireError("a store whose lists differ in length")
    if not _fill(sizes, body):
        raise WireError("a store whose sizes do not match its body")
    if body > MAX_VALUE_BYTES:
        raise WireError(f"a store has at most {MAX_VALUE_BYTES} bytes of values")
    if s.mode not in (0, 1, 2, 3) or len(s.versions) != (n if s.mode == _CAS else 0):
        raise WireError("a store with an unknown mode or missing versions")


def _check_replicate(r: Replicate, body: int) -> None:
    n = len(r.keys)
    if not n == len(r.kinds) == len(r.versions) == len(r.sizes) == len(r.flags) == len(r.ttls):
        raise WireError("a replicate whose lists differ in length")
    if not _fill(r.sizes, body):
        raise WireError("a replicate whose sizes do not match its body")
    if n and (max(r.kinds) > _LAST_OP_KIND or min(r.versions) < 0):
        raise WireError("a replicate with an unknown kind or invalid version")
    if len(r.names) not in (0, n * NAME_BYTES):
        raise WireError("a replicate whose names do not match")


def decode_reply(frames: Sequence[bytes]) -> Reply:
    """Decode frames to a Reply; WireError for anything else."""
    _, code, rid, version, clock, status_code, values = _header(frames, _REPLY_FIELDS)
    kind, build_result = _REPLY_KINDS.get(code) or _no_message(code)
    if type(status_code) is not int or status_code not in _STATUSES:
        raise WireError(f"unknown status {status_code!r:.20}")
    status, build = _STATUSES[status_code]
    body = frames[1] if len(frames) == 2 else b""
    return Reply(kind, rid, version, clock, status, (build or build_result)(values), body)
