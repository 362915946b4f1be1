"""The hashes of the index: what depends on the secret, and what disks rely on."""

from __future__ import annotations

import pytest

from tiercluster.node.store.tables.key_hashes import (
    IN_NAMESPACE_BITS,
    MAX_NAMESPACES,
    SHARED_PREFIXES,
    KeyHashes,
)
from tiercluster.values.keys import namespaced_key

KEYS = b"\0k", b"\2cik", *(prefix + b"6369:k" for prefix in SHARED_PREFIXES)


def keyed(secret: bytes) -> KeyHashes:
    hashes = KeyHashes()
    hashes.hash_of(KEYS[0])  # must not be remembered
    hashes.use_secret(secret)
    return hashes


@pytest.mark.parametrize("key", KEYS)
def test_each_part_of_a_hash_depends_on_the_secret(key: bytes) -> None:
    found = [keyed(secret).hash_and_check(key) for secret in (b"", b"a", b"b")]
    parts = zip(
        *((*divmod(key_hash, 1 << IN_NAMESPACE_BITS), check) for key_hash, check in found),
        strict=True,
    )
    assert [len(set(part)) for part in parts] == [3, 3, 3]


def test_a_word_stays_in_its_range_among_more_namespaces_than_are_remembered() -> None:
    hashes = keyed(b"a")
    prefixes = [namespaced_key(b"%d" % number, b"") for number in range(2 * MAX_NAMESPACES)]
    ranges = {hashes.hash_range_of(prefix): prefix for prefix in prefixes}
    assert len(ranges) == len(prefixes)
    assert all(hashes.hash_of(prefix + b"k") in key_hashes for key_hashes, prefix in ranges.items())


def test_the_hashes_are_those_on_existing_disks() -> None:
    assert [keyed(b"a").hash_and_check(key) for key in KEYS[1:3]] == [
        (720194997455381696, 13151470),
        (4796490314880611710, 11637155),
    ]
