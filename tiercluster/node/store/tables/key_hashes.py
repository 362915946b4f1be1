"""Hashes keys for the index. All nodes use the same hashes, so they scan keys in the same order.

    key hash: hash of the namespace (39 bits) | hash of the key (24)
    check:    24 more bits of the key's hash
    position: slot | key hash

They are short, so they are keyed with a secret of the cluster. Otherwise a client could search for
a name or a key that shares the index entries of another's. See docs/design/storage.md#the-index.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from hashlib import blake2b

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.values.keys import CATALOG, UPLOADS, namespaced_key

KEY_HASH_BITS = 63
IN_NAMESPACE_BITS = 24
ALL_KEY_HASHES = range(1 << KEY_HASH_BITS)
MAX_NAMESPACES = 1024  # whose hashes are remembered

# All namespaces have entries in these, which the index cannot tell apart.
SHARED_PREFIXES = namespaced_key(CATALOG, b""), namespaced_key(UPLOADS, b"")

_TAG_MASK = (1 << IN_NAMESPACE_BITS) - 1
_TAG_SHIFT = 64 - IN_NAMESPACE_BITS


class KeyHashes:
    """Hashes keys for the index, keyed with the cluster's secret; plain XXH3 without a secret."""

    def __init__(self) -> None:
        self.use_secret(b"")

    def use_secret(self, secret: bytes) -> None:
        """Key the hashes with the cluster's secret.

        Call this before the first entry is stored: index entries hashed with another secret cannot
        be found.
        """
        self.secret = secret
        self._last_key: bytes | None = None
        self._last_hashes = 0, 0
        self._hashing_for_namespace = lru_cache(MAX_NAMESPACES)(
            partial(_hashing_for_namespace, secret)
        )

    def hash_and_check(self, key: bytes) -> tuple[int, int]:
        """Return the hash by which the index sorts the key, and 24 more bits to tell keys apart."""
        # Hot path: a persistent write asks for the same key five times in a row.
        if key is not self._last_key:
            first_hash, hash_key = self._hashing_for_namespace(key[: 1 + key[0]])
            digest = hash_key(key)
            self._last_hashes = first_hash | (digest >> _TAG_SHIFT), digest & _TAG_MASK
            self._last_key = key
        return self._last_hashes

    def hash_of(self, key: bytes) -> int:
        """Return the hash by which the index sorts the key."""
        return self.hash_and_check(key)[0]

    def fingerprint_of(self, key: bytes) -> int:
        """Return a 63-bit hash of the key that also includes its extra check bits."""
        return fingerprint(*self.hash_and_check(key))

    def position_of(self, key: bytes) -> int:
        """Return the key's position in the order of scans: by slot, and then by hash."""
        return slot_of(key) << KEY_HASH_BITS | self.hash_of(key)

    def namespace_hash(self, key: bytes) -> int:
        """Return the hash of the key's namespace: the high bits of the key's hash in the index."""
        first_hash, _ = self._hashing_for_namespace(key[: 1 + key[0]])
        return first_hash >> IN_NAMESPACE_BITS

    def hash_range_of(self, prefix: bytes) -> range:
        """Return the range of key hashes in the prefix's namespace; all for an empty prefix."""
        if not prefix:
            return ALL_KEY_HASHES
        first = self.namespace_hash(prefix) << IN_NAMESPACE_BITS
        return range(first, first + _TAG_MASK + 1)


def namespace_of(prefix: bytes) -> bytes:
    """Return the encoded namespace with which a key or a prefix begins."""
    if not prefix:
        return prefix
    return prefix[: 1 + prefix[0]]  # the first byte is the namespace's length


def fingerprint(key_hash: int, check: int) -> int:
    """Combine a key's hash and its extra hash bits into one 63-bit number."""
    return key_hash ^ (check << IN_NAMESPACE_BITS)


def _hashing_for_namespace(secret: bytes, prefix: bytes) -> tuple[int, Callable[[bytes], int]]:
    """Return the lowest index hash in a namespace, and the hash function for its keys.

    An index hash has a hash of the key's namespace in its high bits, so that each namespace is one
    range of hashes. ``prefix`` is the encoded namespace. The cluster's ``secret``, if there is one,
    keeps clients from constructing keys that collide.
    """

    def keyed_hash(data: bytes) -> int:
        return int.from_bytes(blake2b(data, digest_size=8, key=secret).digest())

    base_hash = keyed_hash if secret else xxh3_64_intdigest
    namespace_hash = base_hash(prefix) >> (IN_NAMESPACE_BITS + 1)  # 39 of the 64 bits
    first_hash = namespace_hash << IN_NAMESPACE_BITS

    # Keys are hashed often, so they usually get the much faster XXH3, with a secret seed. A client
    # could work out that seed from scan cursors. So each namespace has its own seed, and the
    # namespaces that all clients share keep the slower BLAKE2.
    if prefix in SHARED_PREFIXES or not secret:
        return first_hash, base_hash
    seed = base_hash(prefix + b"seed")
    return first_hash, lambda key: xxh3_64_intdigest(key, seed)
