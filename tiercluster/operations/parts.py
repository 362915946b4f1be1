"""The format of a large value: immutable files (parts), and a manifest that describes them.

    the user's key    an entry: envelope | flags of the value | size | bytes in a part | id,
                      and then the size before compression if the value is compressed
    part 0, 1, ...    files (`part_files.py`); each belongs to a slot, by its id and number
    PREFIX, scope, id an empty entry: the writer's lease, until the manifest is stored

The id is random, and new for each write, so no part ever fits another manifest. A part can
therefore never be stale, and any copy of it may be read. A manifest is always in an envelope, so
only code that opens envelopes meets one. The reasons are in docs/design/large-values.md.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.values.encodings import COMPRESSED, ENVELOPE
from tiercluster.values.envelopes import inner_size, is_manifest, unseal
from tiercluster.values.keys import (
    MAX_USER_NAMESPACE_BYTES,
    UPLOADS,
    namespace_of,
    namespaced_key,
    scope_prefix,
)
from tiercluster.values.limits import MAX_KEY_BYTES

from .compression import Header, read_header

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
_ORIGINAL_SIZE = Struct(">Q")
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
        return _PART.pack(self.id, self.number, self.offset, self.size_bytes) + self.key

    def has_range(self, start: int, end: int) -> bool:
        """Return whether this byte range is within the file, and consists of whole 1 MiB pieces.

        The last piece of the file may be shorter.
        """
        is_start_aligned = start % PIECE_BYTES == 0
        is_end_aligned = end % PIECE_BYTES == 0 or end == self.size_bytes
        return is_start_aligned and is_end_aligned and 0 <= start <= end <= self.size_bytes


class Manifest(NamedTuple):
    """The small record under a large value's key, by which its parts are found.

    Attributes:
        flags: The encoding of the value.
        size_bytes: The size of all parts together.
        part_bytes: The size of each part but the last.
        original_bytes: The size of the value before compression; None if it is not compressed.
    """

    flags: int
    size_bytes: int
    part_bytes: int
    id: bytes
    original_bytes: int | None = None

    @property
    def value_bytes(self) -> int:
        """The size of the encoded value, as its reader gets it."""
        return self.size_bytes if self.original_bytes is None else self.original_bytes

    @property
    def header(self) -> Header | None:
        """The header that belongs before the parts of a compressed value; otherwise None."""
        return None if self.original_bytes is None else Header(self.flags, self.original_bytes)

    @property
    def numbers(self) -> range:
        """The indices of the value's parts, from 0."""
        part_count = (self.size_bytes + self.part_bytes - 1) // self.part_bytes  # rounded up
        return range(part_count)

    def is_inlined(self, inline_bytes: int) -> bool:
        """Return whether a read with this `GetOp.inline_bytes` asks for the value itself."""
        has_one_part = self.size_bytes <= self.part_bytes
        return has_one_part and max(self.size_bytes, self.value_bytes) <= inline_bytes

    def part(self, encoded_key: bytes, number: int) -> Part:
        """Describe the part with this number, of the value that is stored under this key."""
        offset = number * self.part_bytes
        size_bytes = min(self.part_bytes, self.size_bytes - offset)
        return Part(self.id, number, offset, size_bytes, encoded_key)

    def pack(self) -> bytes:
        packed = _MANIFEST.pack(self.flags, self.size_bytes, self.part_bytes, self.id)
        if self.original_bytes is None:
            return packed
        return packed + _ORIGINAL_SIZE.pack(self.original_bytes)


def read_manifest(data: bytes | memoryview) -> Manifest:
    """Parse the result of `Manifest.pack`. Raise SerializationError if the bytes are invalid."""
    if len(data) in (_MANIFEST.size, _MANIFEST.size + _ORIGINAL_SIZE.size):
        manifest = Manifest(*_MANIFEST.unpack_from(data))
        if len(data) > _MANIFEST.size:
            (original_bytes,) = _ORIGINAL_SIZE.unpack_from(data, _MANIFEST.size)
            manifest = manifest._replace(original_bytes=original_bytes)

        max_bytes = min(MAX_BYTES, MAX_PARTS * manifest.part_bytes)
        has_valid_size = 0 < manifest.size_bytes <= max_bytes and manifest.value_bytes <= MAX_BYTES
        has_whole_pieces = manifest.part_bytes % PIECE_BYTES == 0
        header = manifest.header
        if has_valid_size and has_whole_pieces and (not header or header.fits(manifest.size_bytes)):
            return manifest

    raise SerializationError(
        "the stored list of a large value's parts is damaged: delete or overwrite its key"
    )


def manifest_in(data: bytes, flags: int) -> Manifest | None:
    """Return the manifest in a large value's entry, or None for any other or a corrupt entry.

    ``data`` may be the whole entry, or just its leading metadata (`head_of`).
    """
    try:
        if not is_manifest(data, flags):
            return None
        return read_manifest(unseal(data).data)
    except SerializationError:
        return None


class Sizes(NamedTuple):
    """The size of a value without its metadata: as it was encoded, and as it is sent and stored."""

    value_bytes: int
    stored_bytes: int

    @property
    def saved_bytes(self) -> int:
        return self.value_bytes - self.stored_bytes


def value_sizes(head: bytes, entry_bytes: int) -> Sizes:
    """Return the sizes of a stored value, or zeros if they are unknown.

    For a large value, these are the sizes of the data in its files.

    Args:
        head: The metadata at the start of the value's entry. Empty if the entry has none.
        entry_bytes: The size of the whole entry.
    """
    if not head:
        return Sizes(entry_bytes, entry_bytes)

    manifest = manifest_in(head, ENVELOPE)
    if manifest is not None:
        return Sizes(manifest.value_bytes, manifest.size_bytes)

    try:
        stored_bytes = inner_size(head, entry_bytes)
        if head[0] == COMPRESSED:
            return Sizes(read_header(unseal(head).data).size_bytes, stored_bytes)
    except IndexError, SerializationError:  # The head is cut off.
        return Sizes(0, 0)
    return Sizes(stored_bytes, stored_bytes)


def read_part(data: bytes) -> Part:
    """Parse the result of `Part.pack`. Raise SerializationError if the bytes are invalid."""
    key = data[_PART.size :]  # The key follows the fields of fixed size.
    if _is_valid_user_key(key):
        id, number, offset, size_bytes = _PART.unpack_from(data)
        if size_bytes > 0 and offset + size_bytes <= MAX_BYTES:
            return Part(id, number, offset, size_bytes, key)

    raise SerializationError(
        "the stored description of a large value's part is damaged: delete or overwrite its key"
    )


def _is_valid_user_key(encoded_key: bytes) -> bool:
    """Return whether the bytes are a length, a namespace of that length, and a non-empty key."""
    if not encoded_key:
        return False
    namespace_bytes = encoded_key[0]
    key_bytes = len(encoded_key) - 1 - namespace_bytes
    return namespace_bytes <= MAX_USER_NAMESPACE_BYTES and 0 < key_bytes <= MAX_KEY_BYTES


def value_id(encoded_key: bytes, random: bytes) -> bytes:
    """Return an id for a large value that is bound to its key.

    One half comes from ``random``, and the other is a hash of that half and the key. So a node can
    tell that a writer has not taken the id of another key's value.
    """
    random_half = random[: ID_BYTES // 2]
    hashed_half = blake2b(random_half + encoded_key, digest_size=ID_BYTES // 2).digest()
    return random_half + hashed_half


def lease_key(id: bytes, encoded_key: bytes) -> bytes:
    """Return the key of the expiring entry that keeps an unfinished upload's files from cleanup."""
    scope = scope_prefix(namespace_of(encoded_key))
    return PREFIX + (scope + id.hex()).encode()


def pieces(start: int, end: int) -> range:
    """Return the offsets at which the 1 MiB pieces between ``start`` and ``end`` begin."""
    return range(start, end, PIECE_BYTES)


def bytes_of(piece_count: int) -> int:
    """Return the size of this many 1 MiB pieces.

    Other modules should use this instead of importing PIECE_BYTES, which tests make smaller.
    """
    return piece_count * PIECE_BYTES


def out_of_memory(size_bytes: int) -> SerializationError:
    return SerializationError(
        f"this process does not have enough memory for a value of {size_bytes} bytes"
    )
