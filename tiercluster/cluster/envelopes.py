"""A stored value wrapped with its metadata: its tags and the time it took to compute.

    flags of the value | number of tags | seconds to make it | tag, token | ... | value

The flags byte of such an entry is `ENVELOPE`. Only `calls` opens envelopes; other code, such as the
near cache, cannot read them and so cannot serve a value whose tags were invalidated.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from xxhash import xxh3_128_digest

from .errors import SerializationError, ValueTooLarge
from .keys import Key, encode_key
from .serialization import ENVELOPE
from .wire import MAX_VALUE_BYTES

MAX_TAGS = 32  # of one entry
TOKEN_BYTES = 8
_HEAD = struct.Struct(">BBf")
_TAG = struct.Struct(f">16s{TOKEN_BYTES}s")

Tokens = tuple[tuple[bytes, bytes], ...]  # the id of each tag, and the token it had


class Notes(NamedTuple):
    """``cost_s``: how long it took to make the value, 0 if unknown."""

    tokens: Tokens = ()
    cost_s: float = 0.0


NO_NOTES = Notes()


class Envelope(NamedTuple):
    notes: Notes
    data: bytes
    flags: int


def checked_tags(tags: Iterable[Key]) -> tuple[Key, ...]:
    """ValueError for too many tags, InvalidKey for a tag that is not a valid key, TypeError for a
    string instead of a list."""
    if isinstance(tags, str | bytes):
        raise TypeError(f"tags must be a list of tags, not {tags!r}")
    known = tuple(tags)
    if len(known) > MAX_TAGS:
        raise ValueError(f"an entry has at most {MAX_TAGS} tags, not {len(known)}")
    for tag in known:
        encode_key(tag)
    return known


def tag_ids(tags: Iterable[Key]) -> tuple[bytes, ...]:
    """The distinct ids of the tags. Raises like `checked_tags`."""
    return tuple(dict.fromkeys(xxh3_128_digest(encode_key(tag)) for tag in checked_tags(tags)))


def seal(data: bytes, flags: int, notes: Notes) -> tuple[bytes, int]:
    """The bytes and flags to store. ValueTooLarge if there is no room for the notes."""
    if notes == NO_NOTES:
        return data, flags
    tokens = b"".join([_TAG.pack(*one) for one in notes.tokens])
    sealed = _HEAD.pack(flags, len(notes.tokens), notes.cost_s) + tokens + data
    if len(sealed) > MAX_VALUE_BYTES:
        raise ValueTooLarge(f"{len(sealed)} bytes with its tags; the limit is {MAX_VALUE_BYTES}")
    return sealed, ENVELOPE


def unseal(sealed: bytes) -> Envelope:
    """SerializationError if the bytes are not a valid envelope."""
    try:
        flags, count, cost_s = _HEAD.unpack_from(sealed)
        start = _HEAD.size
        end = start + count * _TAG.size
        tokens = tuple(_TAG.iter_unpack(sealed[start:end]))
    except struct.error:
        raise SerializationError("stored bytes are not a valid envelope") from None
    if len(tokens) != count or count > MAX_TAGS or flags == ENVELOPE or not cost_s >= 0:
        raise SerializationError("stored bytes are not a valid envelope")
    return Envelope(Notes(tokens, cost_s), sealed[end:], flags)
