"""The form of a large value: immutable chunks all over the cluster, and a manifest under its key.

    the user's key       envelope | flags of the value | size | bytes in a chunk | id
    NAMESPACE, id:0      length of the user's key | that key | the first bytes
    NAMESPACE, id:1      ...
    NAMESPACE, id        nothing: the writer's lease, until the manifest is stored

The id is random, and new for each write, so no chunk ever fits another manifest. A manifest is
always in an envelope, so only code that opens envelopes meets one. Who removes the chunks, and why:
docs/decisions/0035-large-values.md.
"""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.values.keys import namespaced_key
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES

CHUNK_BYTES = 2**20  # with its head
ID_BYTES = 16
PREFIX = namespaced_key(b"\0chunks", b"")

_MANIFEST = Struct(f">BQI{ID_BYTES}s")
_LEASE_BYTES = len(PREFIX) + 2 * ID_BYTES


class Manifest(NamedTuple):
    """What a large value's key holds in place of the value: enough to find all chunks.

    ``flags``: the encoding of the value; ``chunk_bytes``: how much of it each chunk holds."""

    flags: int
    size_bytes: int
    chunk_bytes: int
    id: bytes

    @property
    def lease(self) -> bytes:
        return lease_key(self.id)

    @property
    def numbers(self) -> range:
        """The numbers of the value's chunks."""
        return range(-(-self.size_bytes // self.chunk_bytes))

    def size_of(self, number: int) -> int:
        return min(self.chunk_bytes, self.size_bytes - number * self.chunk_bytes)

    def pack(self) -> bytes:
        return _MANIFEST.pack(*self)


def read_manifest(data: bytes) -> Manifest:
    """SerializationError if the bytes are not a valid manifest."""
    try:
        manifest = Manifest(*_MANIFEST.unpack(data))
    except StructError:
        manifest = Manifest(0, 0, 0, b"")
    if not (0 < manifest.chunk_bytes <= MAX_VALUE_BYTES and 0 < manifest.size_bytes < 2**62):
        raise SerializationError("stored bytes are not a valid manifest")
    return manifest


def lease_key(id: bytes) -> bytes:
    """The key of the writer's lease. The id is in hexadecimal, because raw bytes could contain a
    hash tag in braces, which would put all chunks into one slot."""
    return PREFIX + id.hex().encode()


def chunk_key(lease: bytes, number: int) -> bytes:
    return b"%b:%d" % (lease, number)


def lease_of(chunk: bytes) -> bytes:
    """The key of the lease, which also stands for the value that the chunk belongs to."""
    return chunk[:_LEASE_BYTES]


def number_of(chunk: bytes) -> int:
    """The number in the key of a chunk; 0 if no client of ours has made that key."""
    digits = chunk[_LEASE_BYTES + 1 :]
    return int(digits) if digits.isdigit() and len(digits) < 10 else 0


def is_chunk_key(key: bytes) -> bool:
    return len(key) > _LEASE_BYTES and key.startswith(PREFIX)


def head_for(encoded_key: bytes) -> bytes:
    """What each chunk of a value with this key begins with."""
    return len(encoded_key).to_bytes(2, "big") + encoded_key


def key_in(chunk: bytes) -> bytes:
    """The key of the chunk's manifest; empty if its head names no valid key."""
    encoded_key = chunk[2 : 2 + int.from_bytes(chunk[:2], "big")]
    is_valid = (
        encoded_key
        and encoded_key[0] <= MAX_NAMESPACE_BYTES
        and 0 < len(encoded_key) - 1 - encoded_key[0] <= MAX_KEY_BYTES
    )
    return encoded_key if is_valid else b""
