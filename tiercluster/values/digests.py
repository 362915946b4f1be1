"""Hashes large buffers, and caches each hash under a checksum that is much faster to compute.

Keys are shared among processes and may come from untrusted input, so they need a cryptographic
hash, BLAKE3. To recognize bytes that this process has hashed before, XXH3 is enough, and is about
four times as fast. Its seed is random, and its results never leave the process.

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

MIN_REMEMBERED_BYTES: Final = 32 * 1024  # Fewer bytes take only microseconds to hash again.
MAX_REMEMBERED: Final = 16_384  # hashes, of about 200 bytes each with their checksums

_SEED = int.from_bytes(os.urandom(8))
_digests: Recent[bytes, bytes] = Recent(MAX_REMEMBERED)  # by checksum


def digest(buffers: Iterable[Buffer]) -> bytes:
    """Return the BLAKE3 hash of the joined buffers."""
    hasher = blake3()
    for buffer in buffers:
        hasher.update(buffer)
    return hasher.digest()


def checksum(buffers: Iterable[Buffer]) -> bytes:
    """Return the XXH3 hash of the joined buffers, which has a meaning only in this process."""
    hasher = xxh3_128(seed=_SEED)
    for buffer in buffers:
        hasher.update(buffer)
    return hasher.digest()


def remembered(
    memory: Callable[[], Iterable[Buffer]],
    compute: Callable[[], bytes],
    size_bytes: int = MIN_REMEMBERED_BYTES,
) -> bytes:
    """Return the hash of a value, reusing an earlier result if its bytes have been hashed before.

    The bytes are recognized by a checksum that is much faster to compute than the hash.

    Args:
        memory: Returns the buffers that the hash depends on, in whatever form is cheapest to read.
            They must begin with the value's type, and say how the remaining bytes are laid out.
        compute: Computes the hash, which must not depend on the layout of the value in memory.
        size_bytes: The approximate size of the value. A small value is always hashed afresh.
    """
    if size_bytes < MIN_REMEMBERED_BYTES:
        return compute()

    cache_key = checksum(memory())
    result = _digests.get(cache_key)
    if result is None:
        result = compute()
        # Do not remember the hash if another thread changed the bytes while we were hashing them.
        if checksum(memory()) != cache_key:
            return result

    _digests.put(cache_key, result)  # This also marks an existing entry as recently used.
    return result
