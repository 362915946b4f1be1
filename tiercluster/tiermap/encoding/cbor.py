"""Decodes untrusted bytes to plain values: declared sizes are checked before anything is built.

Tier-map frames and Raft messages use a small part of CBOR (RFC 8949): arrays, texts and byte
strings of known length, integers below 2**64, floats, booleans and null. Everything else (tags,
maps, big numbers, items of unknown length) is refused, so the decoder's options and version do not
matter. Callers check the type of each value.
"""

from __future__ import annotations

from typing import Any

import cbor2

MAX_DEPTH = 8  # state, map, members, member, tiers, record, evidence, fact
MAX_ITEMS = 1 << 20

_INTEGERS, _STRINGS, _ARRAY = (0, 1), (2, 3), 4
# First byte of false, true, null and 16, 32 and 64-bit floats -> number of bytes that follow.
_SIMPLE = {0xF4: 0, 0xF5: 0, 0xF6: 0, 0xF9: 2, 0xFA: 4, 0xFB: 8}


def dumps(plain: object) -> bytes:
    """The canonical CBOR encoding of lists, texts, bytes, numbers, booleans and None."""
    try:
        return cbor2.dumps(plain, canonical=True)
    except cbor2.CBOREncodeError as error:
        raise ValueError(f"cannot be encoded: {error}") from error


def loads(frame: bytes, max_bytes: int) -> Any:
    """Decode one item; ValueError if it is too large or uses other parts of CBOR."""
    if len(frame) > max_bytes:
        raise ValueError(f"frame of {len(frame)} bytes; the limit is {max_bytes}")
    _check(frame)
    try:
        return cbor2.loads(frame)
    except cbor2.CBORDecodeError as error:  # a string that is not UTF-8
        raise ValueError(f"invalid CBOR: {error}") from error


def _check(frame: bytes) -> None:
    """ValueError unless the frame is exactly one complete item."""
    end, at, items = len(frame), 0, 0
    missing = [1]  # items still to come, for each open array
    while missing:
        if not missing[-1]:
            missing.pop()
            continue
        missing[-1] -= 1
        items += 1
        if at >= end or items > MAX_ITEMS:
            raise ValueError("frame cut short" if at >= end else f"more than {MAX_ITEMS} items")
        at, inner = _item(frame, at)
        if inner:
            missing.append(inner)
            if len(missing) > MAX_DEPTH + 1:
                raise ValueError(f"nested deeper than {MAX_DEPTH}")
    if at != end:
        raise ValueError("frame cut short" if at > end else f"{end - at} bytes after the end")


def _item(frame: bytes, at: int) -> tuple[int, int]:
    """Where the item's own bytes end, and how many items it holds."""
    head = frame[at]
    if head in _SIMPLE:
        return at + 1 + _SIMPLE[head], 0
    major, argument, at = head >> 5, head & 31, at + 1
    if 24 <= argument <= 27:
        size = 1 << (argument - 24)
        argument, at = int.from_bytes(frame[at : at + size], "big"), at + size
    elif argument > 27:
        raise ValueError("items of unknown length are not allowed")
    if major in _INTEGERS:
        return at, 0
    if major in _STRINGS:
        return at + argument, 0
    if major == _ARRAY:
        return at, argument
    raise ValueError(f"items of type {major} are not allowed")
