"""Hashes of large buffers: computed once, and afterwards only checked.

Keys are shared among processes and may come from untrusted input, so they need a cryptographic
hash, BLAKE3. Whether memory holds what this process has hashed before is a cheaper question, which
XXH3 answers about four times as fast. Its seed is random, and its results never leave the process.

Hashes are remembered by content and not by object. So none can be outdated, no object is kept
alive, and a copy or a new view is recognized, too.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Final

from blake3 import blake3
from xxhash import xxh3_128

from tiercluster.common.recent import Recent

from .sections import Buffer

MIN_REMEMBERED_BYTES: Final = 32 * 1024  # fewer take only microseconds to hash again
MAX_REMEMBERED: Final = 16_384  # hashes, of about 200 bytes each with their checksums

_SEED = int.from_bytes(os.urandom(8))
_digests: Recent[bytes, bytes] = Recent(MAX_REMEMBERED)  # by checksum


def digest(buffers: Iterable[Buffer]) -> bytes:
    """Return the BLAKE3 hash of the joined buffers."""
    hashed = blake3()
    for buffer in buffers:
        hashed.update(buffer)
    return hashed.digest()


def checksum(buffers: Iterable[Buffer]) -> bytes:
    """Return the XXH3 hash of the joined buffers, which has a meaning only in this process."""
    hashed = xxh3_128(seed=_SEED)
    for buffer in buffers:
        hashed.update(buffer)
    return hashed.digest()


def remembered(
    memory: Callable[[], Iterable[Buffer]],
    compute: Callable[[], bytes],
    size_bytes: int = MIN_REMEMBERED_BYTES,
) -> bytes:
    """Return the hash from ``compute``, reusing an earlier result if the bytes are the same.

    The bytes are recognized by a checksum that is much quicker than the hash.

    Args:
        memory: Returns all that the hash depends on, in whatever form is cheapest to read. It must
            begin with the kind of the value, and say how the remaining bytes are laid out.
        compute: Returns the hash of the value, the same however it lies in memory.
        size_bytes: The approximate size of the value, if it may be too small to be remembered.
    """
    if size_bytes < MIN_REMEMBERED_BYTES:
        return compute()
    before = checksum(memory())
    found = _digests.get(before)
    if found is None:
        found = compute()
        if checksum(memory()) != before:  # another thread is writing
            return found
    _digests.put(before, found)
    return found
