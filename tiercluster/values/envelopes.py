"""Wraps an encoded value with its metadata, and unwraps it again.

A value that has metadata, such as tags or a computing time, is stored in an envelope:

    flags of the value | number of tags | computing time | tag, token | ... | value

The result of a cached function may also have a trace, the record of the inputs that it has read
(see `memoize/inputs`). The number of tags then has the bit `_HAS_TRACE`, and the envelope ends:

    ... | size of the value | value | trace

The encoding of such an entry is `ENVELOPE`. Only the package `procedures` opens envelopes. Other
code cannot read them, and so cannot serve a value whose tags were invalidated.

A value that does not fit one entry is `Large`, and is stored in files (`operations/parts.py`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from xxhash import xxh3_128_digest

from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import SerializationError

from .encodings import COMPRESSED, ENCODING, ENVELOPE, IN_SECTIONS, MANIFEST, RAW
from .keys import Key, encode_key
from .limits import MAX_COST_S, MAX_VALUE_BYTES
from .pieces import Piece, joined

MAX_TAGS = 32  # for one entry
TOKEN_BYTES = 8
MAX_HEAD_BYTES = 1024  # see `head_of`; enough for a manifest with all its tags

_FIXED_HEADER = struct.Struct(">BBf")  # the value's flags, the number of tags, the computing time
_TAG_AND_TOKEN = struct.Struct(f">16s{TOKEN_BYTES}s")
_VALUE_SIZE = struct.Struct(">I")
# Begins a COMPRESSED value: the flags and the size of the original (`operations/compression.py`).
COMPRESSION_HEADER: Final = struct.Struct(">BQ")
_TAG_COUNT_OFFSET = 1
_HAS_TRACE = 0x80  # a bit in the byte that holds the number of tags
_MANIFEST_FLAGS = bytes((MANIFEST,))
_first_byte = itemgetter(slice(1))
_INVALID_ENVELOPE_MESSAGE = (
    "the stored value is damaged (not a valid cache entry): delete or overwrite its key"
)

# The tag of every claim. It never has a token, so all reads treat a claim as an invalidated value.
_CLAIM_TAG_ID = bytes(16)
_CLAIM_PREFIX = _FIXED_HEADER.pack(RAW, 1, 0.0) + _CLAIM_TAG_ID

Tokens = tuple[tuple[bytes, bytes], ...]  # the id of each tag, and the token it had


class Metadata(NamedTuple):
    """The tags, computing time and inputs stored with a value, and options for writing it.

    Attributes:
        tokens: The id of each of the value's tags, with the random token that the tag had. The
            value is valid while these tokens are current.
        cost_s: How long the value took to compute; 0 if unknown.
        keeps_cost: Store the exact ``cost_s`` even without other metadata, as an import does if the
            exported value had it. Otherwise the cost only guides eviction.
        is_optional: The writer can do without caching the value, so a full disk may refuse it.
        persist: The ``persist`` argument of the call or the cached function.
        has_persistent_tokens: All of ``tokens`` are known to be persistent.
        trace: The encoded record of the inputs that a cached function read to compute the value.
        busy_s: How long a cached function would have taken on an idle machine, if that is known. It
            is not stored in the envelope, but in the catalog of the function's results.
        splits_floats: The value may be compressed as floats, which older clients cannot read. Only
            a cached function with default keys sets this, since its older clients simply miss.
    """

    tokens: Tokens = ()
    cost_s: float = 0.0
    keeps_cost: bool = False
    is_optional: bool = False
    persist: bool | None = None
    has_persistent_tokens: bool = False
    trace: bytes = b""
    busy_s: float | None = None
    splits_floats: bool = False


NO_METADATA = Metadata()


class Envelope(NamedTuple):
    """A stored entry, split into its metadata (such as tags) and the value's bytes and flags."""

    metadata: Metadata
    data: bytes | memoryview
    flags: int


class Large(NamedTuple):
    """An encoded value that is to be stored in files.

    Attributes:
        buffers: The value's bytes, which may be the memory of its arrays, or deferred `pieces`.
        may_be_entry: A file was chosen only for speed, so it is not worth waiting for a slow disk.
        id: The id for the value's manifest, if it had to be chosen before the upload.
    """

    buffers: Sequence[Piece]
    flags: int
    metadata: Metadata = NO_METADATA
    may_be_entry: bool = False
    id: bytes | None = None

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.buffers))


def as_entry(buffers: Sequence[Piece], flags: int, max_bytes: int) -> tuple[bytes | Large, int]:
    """Join the buffers into an entry's bytes and flags, or wrap them as `Large` if too big."""
    size_bytes = sum(map(len, buffers))
    if size_bytes > max_bytes:
        return Large(buffers, flags), ENVELOPE
    return joined(buffers), flags


def checked_tags(tags: Iterable[Key]) -> tuple[Key, ...]:
    """Validate the ``tags`` argument of a call, and return it as a tuple.

    Raises:
        ValueError: There are more than MAX_TAGS tags.
        InvalidKey: A tag is not a valid key.
        TypeError: A single string was given instead of a list.
    """
    if isinstance(tags, str | bytes):
        raise TypeError(f"tags must be a list of tags, not {tags!r}")

    tags = tuple(tags)
    if len(tags) > MAX_TAGS:
        raise ValueError(f"an entry can have at most {MAX_TAGS} tags, not {len(tags)}")

    for tag in tags:
        encode_key(tag)  # Tags follow the same rules as keys.
    return tags


def tag_ids(tags: Iterable[Key]) -> tuple[bytes, ...]:
    """Validate the tags like `checked_tags`, and return their distinct 16-byte ids."""
    ids = [xxh3_128_digest(encode_key(tag)) for tag in checked_tags(tags)]
    return tuple(dict.fromkeys(ids))  # Unlike a set, this keeps the order.


def seal(data: bytes | Large, flags: int, metadata: Metadata) -> tuple[bytes | Large, int]:
    """Attach metadata to an encoded value, and return the data and the flags of its entry.

    The value is wrapped in an envelope only if it is compressed, or there are tags, recorded inputs
    or a computing time to keep. If it then no longer fits one entry, it becomes `Large`.
    """
    if isinstance(data, Large):
        return data._replace(metadata=metadata), flags

    needs_envelope = metadata.tokens or metadata.trace or (metadata.cost_s and metadata.keeps_cost)
    if not needs_envelope and flags != COMPRESSED:
        return data, flags

    envelope = in_envelope(data, flags, metadata)
    if len(envelope) > MAX_VALUE_BYTES:
        return Large(buffers=(data,), flags=flags, metadata=metadata), ENVELOPE
    return envelope, ENVELOPE


def metadata_in(data: bytes | Large, flags: int) -> Metadata:
    """Return the metadata that `seal` has attached to an entry."""
    if isinstance(data, Large):
        return data.metadata
    return unseal(data).metadata if flags & ENCODING == ENVELOPE else NO_METADATA


def with_tokens(data: bytes | Large, flags: int, tokens: Tokens) -> tuple[bytes | Large, int]:
    """Return the data and the flags of an entry from `seal`, with other tokens for its tags."""
    metadata = metadata_in(data, flags)._replace(tokens=tokens)
    encoding = flags & ENCODING
    if encoding == ENVELOPE and not isinstance(data, Large):
        envelope = unseal(data)
        data = bytes(envelope.data)
        encoding = envelope.flags

    data, encoding = seal(data, encoding, metadata)
    return data, flags & ~ENCODING | encoding


def in_envelope(data: bytes, flags: int, metadata: Metadata) -> bytes:
    """Return an encoded value, wrapped in an envelope with its metadata."""
    return envelope_head(flags, metadata, len(data)) + data + metadata.trace


def envelope_head(flags: int, metadata: Metadata, size_bytes: int) -> bytes:
    """Return the metadata that precedes a value of ``size_bytes`` in its cache entry.

    That is a fixed header and the value's tags. The trace, which lists the inputs that a cached
    function has read, is not included: it goes after the value.
    """
    tag_count = len(metadata.tokens)
    tags = b"".join([_TAG_AND_TOKEN.pack(tag_id, token) for tag_id, token in metadata.tokens])
    if not metadata.trace:
        return _FIXED_HEADER.pack(flags, tag_count, metadata.cost_s) + tags

    # The trace follows the value, so a reader has to know where the value ends.
    fixed_header = _FIXED_HEADER.pack(flags, tag_count | _HAS_TRACE, metadata.cost_s)
    return fixed_header + tags + _VALUE_SIZE.pack(size_bytes)


def in_one_entry(value: Large) -> bytes | None:
    """Join a value that was meant for files, and its metadata, into the bytes of one entry.

    Return None if that would exceed MAX_VALUE_BYTES.
    """
    if value.size_bytes > MAX_VALUE_BYTES:
        return None

    head = envelope_head(value.flags, value.metadata, value.size_bytes)
    entry = joined([head, *value.buffers, value.metadata.trace])
    return entry if len(entry) <= MAX_VALUE_BYTES else None


def with_cost(cost: Duration) -> Metadata:
    """Convert a write's ``cost`` argument to metadata; TypeError or ValueError if it is invalid."""
    cost_s = duration_argument("cost", cost)
    if not cost_s >= 0:  # Written this way, the test rejects NaN too.
        raise ValueError(f"cost must be 0 or more seconds, not {cost!r}")
    return Metadata(cost_s=float(min(cost_s, MAX_COST_S)))


def checked_persist(persist: object) -> bool | None:
    """Return the ``persist`` argument, raising TypeError unless it is True, False or None."""
    if persist is None or isinstance(persist, bool):
        return persist
    raise TypeError(f"persist must be True, False or None, not {persist!r}")


def is_manifest(data: bytes, flags: int) -> bool:
    """Return whether this entry only describes a large value whose bytes are in separate files."""
    return flags & ENCODING == ENVELOPE and data[:1] == _MANIFEST_FLAGS


def find_manifests(datas: Sequence[bytes], flags: Sequence[int]) -> list[int]:
    """Return the indexes of those entries for which `is_manifest` is true."""
    # Hot path: most batches have none, which the entries' first bytes show.
    if _MANIFEST_FLAGS not in map(_first_byte, datas):
        return []
    return [index for index, data in enumerate(datas) if is_manifest(data, flags[index])]


def _value_start(count_byte: int) -> int:
    """Return where an envelope's value begins, given the byte that has the number of its tags."""
    tag_count = min(count_byte & ~_HAS_TRACE, MAX_TAGS)
    size_field_bytes = _VALUE_SIZE.size if count_byte & _HAS_TRACE else 0
    return _FIXED_HEADER.size + tag_count * _TAG_AND_TOKEN.size + size_field_bytes


_VALUE_STARTS = tuple(map(_value_start, range(256)))


def head_of(data: bytes, flags: int) -> bytes:
    """Return the leading bytes of an entry, which are enough to check whether it is still valid.

    An entry with metadata (an envelope) has this layout, where the trace lists the inputs that a
    cached function has read, and both parts in brackets are present only if there is a trace:

        fixed header | tags | [size of the value] | value | [trace]

    The *head* is all that precedes the value. For a large value, the entry holds only a manifest of
    its files, and the head includes that too. For a compressed value, it includes the
    COMPRESSION_HEADER. Given a head, this returns it unchanged.
    """
    if flags & ENCODING != ENVELOPE:
        return b""  # The entry has no metadata.
    if len(data) < _FIXED_HEADER.size:
        return data  # The envelope is malformed, which `unseal` will report.

    count_byte = data[_TAG_COUNT_OFFSET]  # It also has the flag for a trace.
    value_start = _VALUE_STARTS[count_byte]
    if data[0] == COMPRESSED:
        return data[: value_start + COMPRESSION_HEADER.size]
    if data[0] != MANIFEST:
        return data[:value_start]

    # The value is the manifest. It ends where the trace begins, or else with the entry.
    if count_byte & _HAS_TRACE:
        size_field = data[value_start - _VALUE_SIZE.size : value_start]
        manifest_end = value_start + int.from_bytes(size_field)
    else:
        manifest_end = len(data)
    return data[: min(manifest_end, MAX_HEAD_BYTES)]


def inner_size(head: bytes, entry_bytes: int) -> int:
    """Return the stored size of the value inside an entry, without the metadata around it.

    Args:
        head: The entry's leading metadata from `head_of`, which must be well formed.
        entry_bytes: The size of the whole entry.
    """
    if head and head[0] == COMPRESSED:  # The head ends with the first bytes of the value.
        head = head[: -COMPRESSION_HEADER.size]

    has_trace = head and head[_TAG_COUNT_OFFSET] & _HAS_TRACE
    if has_trace:
        # More metadata follows the value, so the head ends with the size of the value.
        return int.from_bytes(head[-_VALUE_SIZE.size :])
    return max(entry_bytes - len(head), 0)


def encode_claim(token: int) -> bytes:
    """Build the entry that marks an absent key as being computed, with a 64-bit ``token``."""
    return _CLAIM_PREFIX + token.to_bytes(TOKEN_BYTES, signed=True)


def is_claim(data: bytes, flags: int) -> bool:
    """Return whether this entry is a claim, which only says that a result is being computed."""
    return flags & ENCODING == ENVELOPE and data.startswith(_CLAIM_PREFIX)


def unseal(sealed: bytes) -> Envelope:
    """Split an envelope into its metadata and the encoded value inside.

    An envelope has this layout, where the trace lists the inputs that a cached function has read,
    and both parts in brackets are present only if there is a trace:

        fixed header | tags | [size of the value] | value | [trace]

    Raises:
        SerializationError: The envelope is truncated or otherwise invalid.
    """
    try:
        flags, count_byte, cost_s = _FIXED_HEADER.unpack_from(sealed)
        has_trace = count_byte & _HAS_TRACE
        tag_count = count_byte & ~_HAS_TRACE

        tags_end = _FIXED_HEADER.size + tag_count * _TAG_AND_TOKEN.size
        tokens = tuple(_TAG_AND_TOKEN.iter_unpack(sealed[_FIXED_HEADER.size : tags_end]))
        if has_trace:
            (value_bytes,) = _VALUE_SIZE.unpack_from(sealed, tags_end)
    except struct.error:
        raise SerializationError(_INVALID_ENVELOPE_MESSAGE) from None

    # Envelopes cannot be nested, and the cost can be neither negative nor NaN.
    if len(tokens) != tag_count or tag_count > MAX_TAGS or flags == ENVELOPE or not cost_s >= 0:
        raise SerializationError(_INVALID_ENVELOPE_MESSAGE)

    # Slicing a view avoids copying arrays here, which decoding will copy anyway.
    data = memoryview(sealed) if flags in IN_SECTIONS or flags == COMPRESSED else sealed
    if not has_trace:
        return Envelope(Metadata(tokens, cost_s), data[tags_end:], flags)

    value_start = tags_end + _VALUE_SIZE.size
    value_end = value_start + value_bytes
    metadata = Metadata(tokens, cost_s, trace=sealed[value_end:])
    return Envelope(metadata, data[value_start:value_end], flags)
