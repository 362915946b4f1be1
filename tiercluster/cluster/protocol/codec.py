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

import struct
from collections.abc import Callable, Sequence
from dataclasses import MISSING, fields
from functools import partial
from io import BytesIO
from math import copysign, isfinite
from operator import attrgetter, call, itemgetter
from typing import Any

import cbor2

from tiercluster.tiermap import PROTOCOL

from .messages import (
    CLIENT_ID_BYTES,
    KINDS,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    MAX_KEY_BYTES,
    MAX_KEYS,
    MAX_NAMESPACE_BYTES,
    MAX_REQUEST_KEYS,
    MAX_TTL_S,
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

# --- Field codes ----------------------------------------------------------------------------------
# The encoding of message fields: their valid values, and the packing of long lists.
#
# The ``shape`` of a message names a code for each field (`messages`). Here a code becomes a
# function that packs the field, and another that checks what arrived.
#
# Long lists travel packed, as one byte string each, which costs a fifth of an array. Numbers are
# little endian. Keys are separated by 0xFF, a byte that UTF-8 never contains; keys that contain it
# travel as an array.

Check = Callable[[Any], Any]
_unchanged: Check = partial({}.get, None)  # the identity, without the cost of a Python call


def _check_of(code: str) -> Check:
    """The function that checks a field of this code: it returns the value, or raises WireError or
    TypeError."""
    check = _CHECKS[code[0]]
    if "?" in code:
        check = _optional(check)
    return _many(check, "?" in code) if "*" in code else check


def _optional(check: Check) -> Check:
    return lambda value: None if value is None else check(value)


def _many(check: Check, is_optional: bool) -> Check:
    def check_each(values: Any) -> tuple[Any, ...]:
        if type(values) is not tuple or len(values) > MAX_KEYS:
            raise WireError("a field is not a list, or is too long")
        if is_optional and values.count(None) == len(values):  # the usual times to live
            return values
        return tuple(map(check, values))

    return check_each


def _signed(value: Any) -> int:
    if type(value) is not int or value >> 63 not in (0, -1):
        raise WireError("a field is not an integer of 64 bits")
    return value


def _unsigned(value: Any) -> int:
    if type(value) is not int or value >> 63:
        raise WireError("invalid value in a field of code u")
    return value


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise WireError("a field is neither true nor false")
    return value


def _finite(value: Any) -> Any:
    if type(value) not in (float, int) or not isfinite(value):
        raise WireError("a field is not a finite number")
    return value


def _ttl(value: Any) -> Any:
    """A longer time is cut, not refused: what is left of the longest one may be rounded up on its
    way to a replica."""
    if type(value) not in (float, int) or value != value:
        raise WireError("a time to live is not a number")
    return value if -MAX_TTL_S <= value <= MAX_TTL_S else copysign(MAX_TTL_S, value)


def _key(value: Any, least_bytes: int = 1) -> bytes:
    """A whole namespace, and a key in it. A prefix of keys may have no bytes of its own."""
    if type(value) is not bytes or not value or value[0] > MAX_NAMESPACE_BYTES:
        raise WireError("a key or prefix has no valid namespace")
    if not least_bytes <= len(value) - 1 - value[0] <= MAX_KEY_BYTES:
        raise WireError("a key is empty, shorter than its namespace, or too long")
    return value


# --- packed lists -------------------------------------------------------------------------------

_BETWEEN_KEYS = b"\xff"
_BETWEEN = _BETWEEN_KEYS[0]
_BYTES = frozenset((bytes,))
_HEAD = itemgetter(slice(1))


def _pack_keys(keys: tuple[bytes, ...]) -> bytes | tuple[bytes, ...]:
    if len(keys) == 1:
        return keys[0] if _BETWEEN not in keys[0] else keys
    packed = _BETWEEN_KEYS.join(keys)
    return packed if packed.count(_BETWEEN_KEYS) + 1 == len(keys) else keys


def _unpack_keys(value: Any) -> tuple[bytes, ...]:
    if type(value) is bytes and _BETWEEN not in value:
        return (_key(value),)
    if type(value) is bytes:
        keys = tuple(value.split(_BETWEEN_KEYS, MAX_KEYS))
        if len(keys) > MAX_KEYS:
            raise WireError("too many keys")
        is_alike = value.count(_BETWEEN_KEYS + value[:1]) == len(keys) - 1
    elif type(value) is tuple and len(value) <= MAX_KEYS and _BYTES.issuperset(map(type, value)):
        keys = value
        is_alike = len(set(map(_HEAD, keys))) == 1
    else:
        raise WireError("invalid field of keys")
    # Among keys whose namespaces are equally long, the shortest and the longest stand for all.
    by_size = sorted(keys, key=len)
    for key in (by_size[0], by_size[-1]) if is_alike else keys:
        _key(key)
    return keys


def _packer(code: str) -> Callable[[tuple[int, ...]], bytes]:
    one = struct.Struct(f"<{code}")

    def pack(numbers: tuple[int, ...]) -> bytes:
        if len(numbers) == 1:
            return one.pack(numbers[0])
        return struct.pack(f"<{len(numbers)}{code}", *numbers) if numbers else b""

    return pack


def _unpacker(code: str) -> Check:
    one = struct.Struct(f"<{code}")
    width = one.size

    def unpack(value: Any) -> tuple[int, ...]:
        if type(value) is bytes and len(value) == width:
            return one.unpack(value)
        if type(value) is not bytes or len(value) % width or len(value) > MAX_KEYS * width:
            raise WireError("invalid field of packed numbers")
        return struct.unpack(f"<{len(value) // width}{code}", value) if value else ()

    return unpack


_PACK: dict[str, Check] = {"K": _pack_keys, "N": _packer("i"), "V": _packer("q")}
_CHECKS: dict[str, Check] = {
    "i": _signed,
    "u": _unsigned,
    "b": _boolean,
    "f": _finite,
    "t": _ttl,
    "s": str.__str__,  # this and the next raise TypeError for any other type
    "y": bytes.__bytes__,
    "p": partial(_key, least_bytes=0),
    "k": _key,
    "K": _unpack_keys,
    "N": _unpacker("i"),
    "V": _unpacker("q"),
}


# --- whole messages -----------------------------------------------------------------------------


def _required(cls: type[Any]) -> int:
    """How many fields of a message have no default; they come first."""
    return sum(f.default is MISSING for f in fields(cls))


def builder(cls: type[Any]) -> Callable[[Any], Any]:
    """The function that makes a message from its plain fields; it raises only WireError."""
    checks = tuple(map(_check_of, cls.shape.split()))
    counts = frozenset(range(_required(cls), len(checks) + 1))

    def build(values: Any) -> Any:
        if type(values) is not tuple or len(values) not in counts:
            raise WireError(f"{cls.__name__} takes {len(checks)} fields")
        try:
            return cls(*map(call, checks, values))
        except TypeError:
            raise WireError(f"a field of {cls.__name__} has the wrong type") from None

    return build


def flattener(cls: type[Any]) -> Callable[[Any], tuple[Any, ...]]:
    """The function that turns a message into its plain fields, in their order."""
    get, count = _plain_getter(tuple(f.name for f in fields(cls))), _required(cls)
    defaults = tuple(f.default for f in fields(cls)[count:])
    packs = tuple(_PACK.get(code, _unchanged) for code in cls.shape.split())
    required_packs = packs[:count]

    def flatten(message: Any) -> tuple[Any, ...]:
        values = get(message)
        return tuple(map(call, required_packs if values[count:] == defaults else packs, values))

    return flatten


def _plain_getter(names: tuple[str, ...]) -> Callable[[Any], tuple[Any, ...]]:
    """Like `attrgetter`, but always returns a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    if not names:
        return lambda value: ()
    get = attrgetter(names[0])
    return lambda value: (get(value),)


# --- Codec ----------------------------------------------------------------------------------------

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
_TAGS = (
    0,
    1,
    2,
    3,
    4,
    5,
    25,
    28,
    29,
    30,
    35,
    36,
    37,
    52,
    54,
    100,
    256,
    258,
    260,
    261,
    1004,
    43000,
    55799,
)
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
            frames[0],
            tag_hook=_refuse,
            object_hook=_refuse,
            semantic_decoders=_DECODERS,
            max_depth=_DEPTH,
            allow_indefinite=False,
            immutable=True,
        )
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
            data,
            tag_hook=_refuse,
            semantic_decoders=_DECODERS,
            max_depth=_PLAIN_DEPTH,
            allow_indefinite=False,
            strict_hashable_types=True,
        )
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
