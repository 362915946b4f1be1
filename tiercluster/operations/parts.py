"""The form of a large value: a manifest under its key, and immutable parts on the nodes' disks.

    the user's key    an entry: envelope | flags of the value | size | bytes in a part | id
    part 0, 1, ...    files (`part_files.py`); each belongs to a slot, by its id and number
    PREFIX, scope, id an empty entry: the writer's lease, until the manifest is stored

The id is random, and new for each write, so no part ever fits another manifest. A part can
therefore never be stale, and any copy of it may be read. A manifest is always in an envelope, so
only code that opens envelopes meets one. The reasons are in docs/design/large-values.md.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.values.keys import (
    MAX_USER_NAMESPACE_BYTES,
    UPLOADS,
    namespace_of,
    namespaced_key,
    scope_prefix,
)
from tiercluster.values.limits import MAX_KEY_BYTES
from tiercluster.values.serialization import ENVELOPE, inner_size, is_manifest, unseal

PIECE_BYTES = 2**20  # the unit in which a part is checksummed, read and written
PART_PIECES = 32  # the most 1 MiB pieces in one part, except in a local cache
RELAYED_PIECES = 8  # the most 1 MiB pieces in one request or reply
# The limits that the formats put on one value.
MAX_BYTES = 2**60
MAX_PARTS = 2**32
ID_BYTES = 16
PREFIX = namespaced_key(UPLOADS, b"")
SUFFIX = ".part"

_MANIFEST = Struct(f">BQQ{ID_BYTES}s")
_PART = Struct(f">{ID_BYTES}sIQQ")


class Part(NamedTuple):
    """Describes one file of a large value: a range of ``size_bytes`` from ``offset`` on.

    Attributes:
        id: The random id of the value.
        key: The encoded key of the value's manifest. Nodes compare it, so a manifest that was
            copied to another key reads nothing.
    """

    id: bytes
    number: int
    offset: int
    size_bytes: int
    key: bytes

    @property
    def name(self) -> str:
        """The name of its file."""
        return f"{self.id.hex()}-{self.number}{SUFFIX}"

    def pack(self) -> bytes:
        return _PART.pack(*self[:-1]) + self.key

    def has_range(self, start: int, end: int) -> bool:
        """Return whether this byte range is within the file, and aligned to blocks of 1 MiB.

        The range may also end at the end of the file.
        """
        is_aligned = not start % PIECE_BYTES and (end == self.size_bytes or not end % PIECE_BYTES)
        return is_aligned and 0 <= start <= end <= self.size_bytes


class Manifest(NamedTuple):
    """The small record under a large value's key, by which its parts are found.

    Attributes:
        flags: The encoding of the value.
        part_bytes: The size of each part but the last.
    """

    flags: int
    size_bytes: int
    part_bytes: int
    id: bytes

    @property
    def numbers(self) -> range:
        """The indices of the value's parts, from 0."""
        return range(-(-self.size_bytes // self.part_bytes))

    def is_inlined(self, inline_bytes: int) -> bool:
        """Return whether a read with this `GetOp.inline_bytes` asks for the value itself."""
        return self.size_bytes <= min(self.part_bytes, inline_bytes)

    def part(self, encoded_key: bytes, number: int) -> Part:
        offset = number * self.part_bytes
        size_bytes = min(self.part_bytes, self.size_bytes - offset)
        return Part(self.id, number, offset, size_bytes, encoded_key)

    def pack(self) -> bytes:
        return _MANIFEST.pack(*self)


def read_manifest(data: bytes | memoryview) -> Manifest:
    """Parse a packed manifest. Raise SerializationError if the bytes are invalid."""
    if len(data) == _MANIFEST.size:
        manifest = Manifest(*_MANIFEST.unpack(data))
        max_bytes = min(MAX_BYTES, MAX_PARTS * manifest.part_bytes)
        if 0 < manifest.size_bytes <= max_bytes and not manifest.part_bytes % PIECE_BYTES:
            return manifest
    raise SerializationError("stored bytes are not a valid manifest")


def manifest_in(data: bytes, flags: int) -> Manifest | None:
    """Return the description of a large value's files from its entry; None for other entries.

    ``data`` may also be just the entry's leading metadata (`head_of`).
    """
    try:
        return read_manifest(unseal(data).data) if is_manifest(data, flags) else None
    except SerializationError:
        return None


def value_size(head: bytes, entry_bytes: int) -> int:
    """Return a value's size from its entry's leading metadata and total size; 0 if unknown.

    For a large value, this is the size of the data in its files.
    """
    if not head:
        return entry_bytes
    manifest = manifest_in(head, ENVELOPE)
    return manifest.size_bytes if manifest else inner_size(head, entry_bytes)


def read_part(data: bytes) -> Part:
    """Parse the result of `Part.pack`. Raise SerializationError if the bytes are invalid."""
    try:
        part = Part._make((*_PART.unpack_from(data), key := data[_PART.size :]))
        has_key = key[0] <= MAX_USER_NAMESPACE_BYTES and 0 < len(key) - 1 - key[0] <= MAX_KEY_BYTES
    except (StructError, IndexError):
        has_key = False
    if not has_key or not 0 < part.size_bytes <= MAX_BYTES - part.offset:
        raise SerializationError("not a valid description of a part")
    return part


def value_id(encoded_key: bytes, random: bytes) -> bytes:
    """Return an id for a large value that is bound to its key.

    One half comes from ``random``, and the other is a hash of that half and the key. So a node can
    tell that a writer has not taken the id of another key's value.
    """
    half = random[: ID_BYTES // 2]
    return half + blake2b(half + encoded_key, digest_size=ID_BYTES // 2).digest()


def lease_key(id: bytes, encoded_key: bytes) -> bytes:
    """Return the key of the expiring entry that keeps an unfinished upload's files from cleanup."""
    return PREFIX + (scope_prefix(namespace_of(encoded_key)) + id.hex()).encode()


def pieces(start: int, end: int) -> range:
    """Return the offsets at which the 1 MiB pieces between ``start`` and ``end`` begin."""
    return range(start, end, PIECE_BYTES)


def bytes_of(piece_count: int) -> int:
    return piece_count * PIECE_BYTES


def out_of_memory(size_bytes: int) -> SerializationError:
    return SerializationError(
        f"this process does not have enough memory for a value of {size_bytes} bytes"
    )
