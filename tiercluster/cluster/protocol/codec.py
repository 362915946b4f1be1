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
from typing import Any, NamedTuple, NoReturn

import cbor2

from tiercluster.common.codec import ENCODERS, PROTOCOL, Form, parse, record, scan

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
_REQUEST_HEADER_LENGTHS = 10, 8  # with a recipient, and without
_REPLY_HEADER_LENGTHS = (7,)
_DEPTH = 3  # header, fields, list
_MAX_ITEMS = 2 * MAX_KEYS + 100  # of a header: a key and a time to live for each, and the fields
_SMALL_HEADER_BYTES = 2**17  # such a header decodes in milliseconds, whatever it holds


class _Forms(dict[type, Any]):
    """The form of each class of message, derived on first use, since a client needs only a few."""

    def __missing__(self, cls: type) -> Form:
        form = self[cls] = record(cls, omits_defaults=True)
        return form


_FORMS = _Forms()
# By their numbers on the wire, each with the class of its fields.
_REQUESTS = {int(kind): (kind, spec.request) for kind, spec in KINDS.items()}
_REPLIES = {kind + REPLY: (kind, kind.reply) for kind in Kind}
_STATUSES = {
    int(status): (status, MapUpdate if status is Status.STALE_MAP else Refusal) for status in Status
}


class _RetryField(NamedTuple):
    """What a request's header says about earlier attempts. `Request` explains the fields."""

    is_retry: bool
    prior: int
    began_ms: int
    slow: Slow | None


def encode_request(request: Request) -> list[bytes]:
    """Encode a request as a header frame, followed by a body frame if it has a body."""
    fields = _FORMS[type(request.fields)].pack(request.fields)

    # The header's retry field has three forms. Use the shortest that holds everything.
    retry: Any
    if request.slow:  # a large write, or one over a slow link, with its extra fields
        retry = (int(request.retry), request.prior, request.began_ms, *request.slow)
    elif request.prior:  # a retry under a new id, which names the id of the earlier request
        retry = (request.prior, request.began_ms)
    else:  # just a flag, for a first request or a resend under the same id
        retry = request.retry

    header_items = (
        PROTOCOL,
        int(request.kind),
        request.rid,
        request.map_version,
        request.deadline_ms,
        request.client,
        retry,
        fields,
    )
    header = cbor2.dumps(header_items + request.to, encoders=ENCODERS)
    return [header, request.body] if request.body else [header]


def decode_request(frames: Sequence[bytes]) -> Request:
    """Decode and validate a request, raising WireError if it is malformed."""
    header = _decode_header(frames, _REQUEST_HEADER_LENGTHS)
    _, kind_number, rid, map_version, deadline_ms, client, retry, raw_fields, *recipient = header
    # The recipient needs no validation: it is only compared, so wrong types match no node.
    to: Any = tuple(recipient)
    if type(client) is not bytes or len(client) != CLIENT_ID_BYTES:
        raise WireError("invalid client id")

    kind, request_class = _REQUESTS.get(kind_number) or _raise_unknown_kind(kind_number)
    try:
        fields = _FORMS[request_class].unpack(raw_fields)
    except ValueError as error:
        raise WireError(str(error)) from None
    body = frames[1] if len(frames) == 2 else b""

    if type(retry) is bool:
        fields.check(len(body))
        # Hot path: nearly every request ends here, and keyword arguments would slow it down.
        return Request(kind, rid, map_version, deadline_ms, client, retry, fields, body, to)

    # The retry field is an array, so this is a retry under a new id, or a large or slow write.
    history = _decode_retry_field(retry)
    body_bytes = _described_body_bytes(kind, history.slow, body) if history.slow else len(body)
    fields.check(body_bytes)
    return Request(
        kind=kind,
        rid=rid,
        map_version=map_version,
        deadline_ms=deadline_ms,
        client=client,
        retry=history.is_retry,
        fields=fields,
        body=body,
        to=to,
        prior=history.prior,
        began_ms=history.began_ms,
        slow=history.slow,
    )


def _described_body_bytes(kind: Kind, slow: Slow, body: bytes) -> int:
    """Return the size of the body that a request's fields describe, even if it is left out."""
    if slow.body_of:  # The request reuses the body of an earlier request.
        if body or kind is not Kind.STORE:
            raise WireError(
                "only a Store request without a body can reuse the body of another request"
            )
        return slow.body_bytes

    if slow.asked_bytes:  # The request only asks the node to reserve memory for its body.
        if body or slow.asked_bytes > MAX_BODY_BYTES:
            raise WireError(
                "a request to reserve memory has a body, or asks for more than the maximum body "
                "size"
            )
        return slow.asked_bytes
    return len(body)


def _decode_retry_field(retry: Any) -> _RetryField:
    """Decode the array in which a request's header describes its earlier attempts.

    The array is ``(prior, began_ms)``, or ``(retry flag, prior, began_ms, *fields of Slow)``.
    ``prior`` is the id of an earlier request that may have been applied, or 0 if there is none.
    """
    is_valid = type(retry) is tuple and all(
        type(item) is int and 0 <= item < 2**63 for item in retry
    )
    if is_valid:
        match retry:
            case prior, began_ms if prior:
                return _RetryField(is_retry=True, prior=prior, began_ms=began_ms, slow=None)
            case retry_flag, prior, began_ms, *slow_items if len(slow_items) == len(Slow._fields):
                is_retry = bool(retry_flag or prior)
                return _RetryField(is_retry, prior, began_ms, Slow(*slow_items))
    raise WireError("invalid retry field")


def encode_reply(reply: Reply) -> list[bytes]:
    """Encode a reply as a header frame, followed by a body frame if it has a body."""
    fields = _FORMS[type(reply.fields)].pack(reply.fields)
    header_items = (
        PROTOCOL,
        reply.kind + REPLY,
        reply.rid,
        reply.map_version,
        reply.clock_ms,
        int(reply.status),
        fields,
    )
    header = cbor2.dumps(header_items)
    return [header, reply.body] if reply.body else [header]


def decode_reply(frames: Sequence[bytes]) -> Reply:
    """Decode and validate a reply, raising WireError if it is malformed."""
    header = _decode_header(frames, _REPLY_HEADER_LENGTHS)
    _, kind_number, rid, map_version, clock_ms, status_number, raw_fields = header

    kind, result_class = _REPLIES.get(kind_number) or _raise_unknown_kind(kind_number)
    if type(status_number) is not int or status_number not in _STATUSES:
        raise WireError(f"unknown status {status_number!r:.20}")
    status, refusal_class = _STATUSES[status_number]

    try:
        fields = _FORMS[result_class if status is OK else refusal_class].unpack(raw_fields)
    except ValueError as error:
        raise WireError(str(error)) from None
    body = frames[1] if len(frames) == 2 else b""

    # Hot path: every reply passes here, and keyword arguments would slow it down.
    return Reply(kind, rid, map_version, clock_ms, status, fields, body)


def values_of(body: bytes, sizes: Sequence[int]) -> list[bytes]:
    """Split a body into its values; their sizes have been checked."""
    return [body] if len(sizes) == 1 else list(map(BytesIO(body).read, sizes))


def decode_plain(data: bytes) -> Any:
    """Decode the arrays, maps and plain values of a Report."""
    try:
        return parse(data, has_maps=True)
    except ValueError as error:
        raise WireError(str(error)) from None


def _decode_header(frames: Sequence[bytes], lengths: tuple[int, ...]) -> tuple[Any, ...]:
    """Decode the header of a request or a reply, and validate the fields common to both."""
    if not 0 < len(frames) <= 2:
        raise WireError(f"a message has {len(frames)} frames instead of 1 or 2")
    data = frames[0]
    if len(data) > MAX_HEADER_BYTES or len(frames[-1]) > MAX_BODY_BYTES:
        raise WireError("a frame exceeds the size limit")

    try:
        if len(data) > _SMALL_HEADER_BYTES:  # Count the items before spending time on decoding.
            scan(data, _MAX_ITEMS)
        header = parse(data, _DEPTH)
    except ValueError as error:
        raise WireError(f"invalid header: {error}") from None

    if type(header) is tuple and len(header) in lengths:
        protocol, kind, rid, map_version, time_ms = header[:5]
        # Hot path: the last line checks that three numbers are all from 0 to 2**63 - 1. Dropping
        # the low 63 bits leaves 0 of such a number, but not of a negative or a larger one.
        if (
            type(protocol) is type(kind) is type(rid) is type(map_version) is type(time_ms) is int
            and protocol == PROTOCOL
            and not (rid | map_version | time_ms) >> 63
        ):
            return header
    raise _header_error(header, lengths)


def _header_error(header: Any, lengths: tuple[int, ...]) -> WireError:
    """Build the error that says what is wrong with a header that has failed validation."""
    protocol = header[0] if type(header) is tuple and header else None
    if type(protocol) is not int or protocol < 1:
        return WireError("not a header of this protocol")

    if protocol != PROTOCOL:
        if lengths == _REQUEST_HEADER_LENGTHS:
            return OtherProtocol("the client", protocol, "this node")
        return OtherProtocol("the node", protocol, "this client")

    if len(header) not in lengths:
        return WireError(f"a header of {len(header)} fields")
    return WireError("a header field is not an integer, or is out of range")


def _raise_unknown_kind(number: int) -> NoReturn:
    raise WireError(f"unknown message kind {number}")
