"""The wire codec: converts messages to frames and back.

A message is ``[header, body]``, or ``[header]`` if the body is empty. The header is one cbor2
array. The body is all values of the message back to back, so that a hundred values cost one frame.
A request's header is

    [version, kind, rid, map_version, deadline_ms, client, retry, fields, node, founded]

in which ``retry`` may also be [prior, began_ms], or [retry, prior, began_ms, *Slow]. The last two
items name the recipient, and are left out if any member may answer. A reply's header (kind + REPLY)
is

    [version, kind, rid, map_version, clock_ms, status, fields]

In every version of the protocol the header begins with the version number, so that each side can
say which one must be upgraded.

The fields are encoded as their class says (`messages`); those with a default are left out if all
of them hold it. The decoders treat bytes as hostile: they check sizes and counts first, and raise
nothing but WireError.
"""

from __future__ import annotations

from collections.abc import Sequence
from io import BytesIO
from typing import Any, NoReturn

import cbor2

from tiercluster.common.codec import ENCODERS, PROTOCOL, parse, record, scan

from .messages import (
    CLIENT_ID_BYTES,
    KINDS,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    MAX_KEYS,
    OK,
    REPLY,
    Kind,
    MapUpdate,
    OtherProtocol,
    Refusal,
    Reply,
    Request,
    Slow,
    Status,
    WireError,
)

# The valid lengths of a header.
_OF_REQUEST = 10, 8  # with a recipient, and without
_OF_REPLY = (7,)
_DEPTH = 3  # header, fields, list
_MAX_ITEMS = 2 * MAX_KEYS + 100  # of a header: a key and a time to live for each, and the fields
_SMALL_HEADER_BYTES = 2**17  # such a header decodes in milliseconds, whatever it holds

_CLASSES: set[type] = {Refusal, *(k.reply for k in Kind), *(s.request for s in KINDS.values())}
_FORMS = {cls: record(cls, omits_defaults=True) for cls in _CLASSES}
_PACK: dict[type, Any] = {cls: form.pack for cls, form in _FORMS.items()}
# By their numbers on the wire, each with the function that unpacks its fields.
_REQUESTS = {int(kind): (kind, _FORMS[spec.request].unpack) for kind, spec in KINDS.items()}
_REPLIES = {kind + REPLY: (kind, _FORMS[kind.reply].unpack) for kind in Kind}
_STATUSES = {
    int(status): (status, _FORMS[MapUpdate if status is Status.STALE_MAP else Refusal].unpack)
    for status in Status
}


def encode_request(r: Request) -> list[bytes]:
    fields = _PACK[type(r.fields)](r.fields)
    retry: Any = (r.prior, r.began_ms) if r.prior else r.retry
    if r.slow:
        retry = (int(r.retry), r.prior, r.began_ms, *r.slow)
    head = (PROTOCOL, int(r.kind), r.rid, r.map_version, r.deadline_ms, r.client, retry, fields)
    header = cbor2.dumps(head + r.to, encoders=ENCODERS)
    return [header, r.body] if r.body else [header]


def decode_request(frames: Sequence[bytes]) -> Request:
    _, number, rid, version, deadline, client, retry, plain, *named = _header(frames, _OF_REQUEST)
    to: Any = tuple(named)  # only ever compared, so items of other types match no node
    if type(client) is not bytes or len(client) != CLIENT_ID_BYTES:
        raise WireError("invalid client id")
    kind, unpack = _REQUESTS.get(number) or _unknown_kind(number)
    try:
        fields = unpack(plain)
    except ValueError as error:
        raise WireError(str(error)) from None
    body = frames[1] if len(frames) == 2 else b""
    if type(retry) is bool:
        fields.check(len(body))
        return Request(kind, rid, version, deadline, client, retry, fields, body, to)
    is_retry, prior, began_ms, slow = _history(retry)
    fields.check(_body_bytes(kind, slow, body) if slow else len(body))
    head = kind, rid, version, deadline, client, is_retry
    return Request(*head, fields, body, to, prior, began_ms, slow)


def _body_bytes(kind: Kind, slow: Slow, body: bytes) -> int:
    """Return the size of the body that a request's fields describe, even if it is left out."""
    if slow.body_of:
        if body or kind is not Kind.STORE:
            raise WireError("only a store without a body can take that of another")
        return slow.body_bytes
    if slow.asked_bytes:
        if body or slow.asked_bytes > MAX_BODY_BYTES:
            raise WireError("a request can only ask for room for a body that it could bring")
        return slow.asked_bytes
    return len(body)


def _history(retry: Any) -> tuple[bool, int, int, Slow | None]:
    """Parse the header field in which a request describes its earlier attempts.

    Return whether it is a retry, the id of an earlier request for the same write, when the first
    attempt began, and the extra fields for a slow link.
    """
    if type(retry) is tuple and all(type(item) is int and not item >> 63 for item in retry):
        match retry:
            case prior, began_ms if prior:
                return True, prior, began_ms, None
            case is_retry, prior, began_ms, *slow if len(slow) == len(Slow._fields):
                return bool(is_retry or prior), prior, began_ms, Slow(*slow)
    raise WireError("invalid retry field")


def encode_reply(r: Reply) -> list[bytes]:
    fields = _PACK[type(r.fields)](r.fields)
    head = (PROTOCOL, r.kind + REPLY, r.rid, r.map_version, r.clock_ms, int(r.status), fields)
    return [cbor2.dumps(head), r.body] if r.body else [cbor2.dumps(head)]


def decode_reply(frames: Sequence[bytes]) -> Reply:
    _, number, rid, version, clock, status_number, plain = _header(frames, _OF_REPLY)
    kind, unpack_result = _REPLIES.get(number) or _unknown_kind(number)
    if type(status_number) is not int or status_number not in _STATUSES:
        raise WireError(f"unknown status {status_number!r:.20}")
    status, unpack_refusal = _STATUSES[status_number]
    try:
        fields = unpack_result(plain) if status is OK else unpack_refusal(plain)
    except ValueError as error:
        raise WireError(str(error)) from None
    return Reply(kind, rid, version, clock, status, fields, frames[1] if len(frames) == 2 else b"")


def values_of(body: bytes, sizes: Sequence[int]) -> list[bytes]:
    """Split a body into its values; their sizes have been checked."""
    return [body] if len(sizes) == 1 else list(map(BytesIO(body).read, sizes))


def decode_plain(data: bytes) -> Any:
    """Decode the arrays, maps and plain values of a Report."""
    try:
        return parse(data, has_maps=True)
    except ValueError as error:
        raise WireError(str(error)) from None


def _header(frames: Sequence[bytes], lengths: tuple[int, ...]) -> tuple[Any, ...]:
    """Decode the header of a request or a reply, and validate the fields common to both."""
    if not 0 < len(frames) <= 2:
        raise WireError(f"{len(frames)} frames instead of 1 or 2")
    data = frames[0]
    if len(data) > MAX_HEADER_BYTES or len(frames[-1]) > MAX_BODY_BYTES:
        raise WireError("a frame exceeds the size limit")
    try:
        if len(data) > _SMALL_HEADER_BYTES:
            scan(data, _MAX_ITEMS)
        header = parse(data, _DEPTH)
    except ValueError as error:
        raise WireError(f"invalid header: {error}") from None
    if type(header) is tuple and len(header) in lengths:
        protocol, kind, rid, version, clock = header[:5]
        if (
            type(protocol) is type(kind) is type(rid) is type(version) is type(clock) is int
            and protocol == PROTOCOL
            and not (rid | version | clock) >> 63
        ):
            return header
    raise _invalid(header, lengths)


def _invalid(header: Any, lengths: tuple[int, ...]) -> WireError:
    if type(header) is not tuple or not header or type(header[0]) is not int or header[0] < 1:
        return WireError("not a header of this protocol")
    if header[0] != PROTOCOL:
        if lengths == _OF_REQUEST:
            return OtherProtocol("the client", header[0], "this node")
        return OtherProtocol("the node", header[0], "this client")
    if len(header) not in lengths:
        return WireError(f"a header of {len(header)} fields")
    return WireError("a header field is not an integer in range")


def _unknown_kind(number: int) -> NoReturn:
    raise WireError(f"unknown message kind {number}")
