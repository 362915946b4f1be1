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
from operator import call
from typing import Any

import cbor2

from tiercluster.tiermap import PROTOCOL

from . import (
    CLIENT_ID_BYTES,
    KINDS,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    MAX_VALUE_BYTES,
    NAME_BYTES,
    REPLIES,
    REPLY,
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
    WireError,
)
from .field_codes import Check, check_of, flattener, required

_REQUEST_KINDS = {int(kind): (kind, spec.request) for kind, spec in KINDS.items()}
_REPLY_KINDS = {int(kind) + REPLY: (kind, cls) for kind, cls in REPLIES.items()}
_MESSAGES: set[type[Any]] = {
    Refusal, *REPLIES.values(), *(spec.request for spec in KINDS.values()),
}  # fmt: skip
_CHECKS: dict[type, tuple[Check, ...]] = {
    cls: tuple(map(check_of, cls.shape.split())) for cls in _MESSAGES
}
_REQUIRED = {cls: required(cls) for cls in _MESSAGES}
_FLATTEN = {cls: flattener(cls) for cls in _MESSAGES}
_STATUSES = {int(status): status for status in Status}
_LAST_OP_KIND = max(OpKind)
_new = tuple.__new__  # half the time of a named tuple's own constructor


def _build(cls: type[Any], values: Any) -> Any:
    checks = _CHECKS[cls]
    if type(values) is not tuple or not _REQUIRED[cls] <= len(values) <= len(checks):
        raise WireError(f"{cls.__name__} takes {len(checks)} fields")
    return cls(*map(call, checks, values))


def encode_request(r: Request) -> list[bytes]:
    """A request as frames."""
    asked = _FLATTEN[type(r.fields)](r.fields)
    retry = (r.prior, r.began_ms) if r.prior else r.retry
    head = (PROTOCOL, int(r.kind), r.rid, r.map_version, r.deadline_ms, r.client, retry, asked)
    return [cbor2.dumps(head), r.body] if r.body else [cbor2.dumps(head)]


def encode_reply(r: Reply) -> list[bytes]:
    """A reply as frames."""
    said = _FLATTEN[type(r.fields)](r.fields)
    kind, status = int(r.kind) + REPLY, int(r.status)
    head = (PROTOCOL, kind, r.rid, r.map_version, r.clock_ms, status, said)
    return [cbor2.dumps(head), r.body] if r.body else [cbor2.dumps(head)]


def _refuse(*_: object) -> Any:
    raise WireError("a header may contain only arrays, numbers, strings and bytes")


# Decoding these tags can cost seconds per kilobyte (regular expressions), unbounded memory (shared
# values), or an integer of megabytes. A header needs no tags, and no maps.
_TAGS = (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004,
         43000, 55799)  # fmt: skip
_DECODERS: dict[int, Callable[..., Any]] = dict.fromkeys(_TAGS, _refuse)
_NO_INTEGER = 2**63
_DEPTH = 3  # header, fields, list
_PLAIN_DEPTH = 8


def values_of(body: bytes, sizes: Sequence[int]) -> list[bytes]:
    """Split a body into its values; their sizes have been checked."""
    return [body] if len(sizes) == 1 else list(map(BytesIO(body).read, sizes))


def _header(frames: Sequence[bytes], length: int, them: str, us: str) -> tuple[Any, ...]:
    if not 0 < len(frames) <= 2:
        raise WireError(f"{len(frames)} frames instead of 1 or 2")
    if len(frames[0]) > MAX_HEADER_BYTES or len(frames[-1]) > MAX_BODY_BYTES:
        raise WireError("a frame exceeds the size limit")
    try:
        header = cbor2.loads(
            frames[0], tag_hook=_refuse, object_hook=_refuse, semantic_decoders=_DECODERS,
            max_depth=_DEPTH, allow_indefinite=False, immutable=True,
        )  # fmt: skip
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError) as error:
        raise WireError(f"invalid header: {error}") from None
    if type(header) is not tuple or not header or type(header[0]) is not int or header[0] < 1:
        raise WireError("not a header of this protocol")
    if header[0] != PROTOCOL:
        raise OtherProtocol(them, header[0], us)
    if len(header) != length:
        raise WireError(f"a header of {len(header)} fields")
    return header


def decode_plain(data: bytes) -> Any:
    """Decode arrays, maps and plain values from any source; WireError for anything else."""
    try:
        return cbor2.loads(
            data, tag_hook=_refuse, semantic_decoders=_DECODERS, max_depth=_PLAIN_DEPTH,
            allow_indefinite=False, strict_hashable_types=True,
        )  # fmt: skip
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError) as error:
        raise WireError(f"invalid plain data: {error}") from None


def _integers(*values: Any) -> None:
    for value in values:
        if type(value) is not int or not 0 <= value < _NO_INTEGER:
            raise WireError("a header field is not an integer in range")


def decode_request(frames: Sequence[bytes]) -> Request:
    """Decode frames to a Request; WireError for anything else."""
    _, code, rid, version, deadline, client, retry, values = _header(
        frames, 8, "the client", "this node"
    )
    _integers(code, rid, version, deadline)
    if type(client) is not bytes or len(client) != CLIENT_ID_BYTES:
        raise WireError("invalid client id")
    prior = began = 0
    if type(retry) is not bool:
        if type(retry) is not tuple or len(retry) != 2 or not retry[0]:
            raise WireError("invalid retry field")
        prior, began = retry
        _integers(prior, began)
    kind, cls = _REQUEST_KINDS.get(code) or _no_message(code)
    fields_ = _build(cls, values)
    body = frames[1] if len(frames) == 2 else b""
    if cls is Store:
        _check_store(fields_, len(body))
    elif cls is Replicate:
        _check_replicate(fields_, len(body))
    request = kind, rid, version, deadline, client, bool(retry), fields_, body, prior, began
    return _new(Request, request)


def _no_message(code: int) -> Any:
    raise WireError(f"unknown message kind {code}")


def _check_store(s: Store, body: int) -> None:
    n, sizes = len(s.keys), s.sizes
    if len(sizes) != n or len(s.flags) != n or not s.ttls or len(s.ttls) not in (1, n):
        raise WireError("a store whose lists differ in length")
    if sum(sizes) != body or (sizes and not 0 <= min(sizes) <= max(sizes) <= MAX_VALUE_BYTES):
        raise WireError("a store whose sizes do not match its body")
    if s.mode not in (0, 1, 2, 3) or len(s.versions) != (n if s.mode == Mode.CAS else 0):
        raise WireError("a store with an unknown mode or missing versions")


def _check_replicate(r: Replicate, body: int) -> None:
    n = len(r.keys)
    if not n == len(r.kinds) == len(r.versions) == len(r.sizes) == len(r.flags) == len(r.ttls):
        raise WireError("a replicate whose lists differ in length")
    if sum(r.sizes) != body or (n and not 0 <= min(r.sizes) <= max(r.sizes) <= MAX_VALUE_BYTES):
        raise WireError("a replicate whose sizes do not match its body")
    if n and (max(r.kinds) > _LAST_OP_KIND or min(r.versions) < 0):
        raise WireError("a replicate with an unknown kind or invalid version")
    if len(r.names) not in (0, n * NAME_BYTES):
        raise WireError("a replicate whose names do not match")


def decode_reply(frames: Sequence[bytes]) -> Reply:
    """Decode frames to a Reply; WireError for anything else."""
    _, code, rid, version, clock, status_code, values = _header(
        frames, 7, "the node", "this client"
    )
    _integers(code, rid, version, clock, status_code)
    kind, cls = _REPLY_KINDS.get(code) or _no_message(code)
    status = _STATUSES.get(status_code)
    if status is None:
        raise WireError(f"unknown status {status_code}")
    if status is Status.STALE_MAP:
        cls = MapUpdate
    elif status is not Status.OK:
        cls = Refusal
    body = frames[1] if len(frames) == 2 else b""
    return _new(Reply, (kind, rid, version, clock, status, _build(cls, values), body))
