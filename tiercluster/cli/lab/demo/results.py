"""The sample values of the demo: a few expensive results, and cheap results that fill the disks."""

from __future__ import annotations

import hashlib

from tiercluster.client.client import Client

DISK_BYTES = 16 * 2**20
RESULT_BYTES = 100_000
COSTLY = 45
COST_S = 3600.0
CHEAP = 400  # with their replicas, 1.6 times what the three disks hold


def fill(client: Client) -> None:
    """Store results marked as expensive to compute, and then overfill the disks with cheap ones.

    The expensive results are the oldest, so a cache that evicted by age would lose them.
    """
    for key in _keys("costly", COSTLY):
        client.set(key, _result(key), cost=COST_S)
    for key in _keys("cheap", CHEAP):
        client.set(key, _result(key), persist=True)


def count_costly(client: Client) -> int:
    """Count the demo's expensive-to-compute results that are still cached with the right value."""
    return sum(client.get(key) == _result(key) for key in _keys("costly", COSTLY))


def count_evicted(client: Client) -> int:
    """Count the cheap results that have been evicted."""
    return CHEAP - sum(1 for _ in client.scan("cheap"))


def _keys(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def _result(key: str) -> bytes:
    """Bytes that depend only on the key, and do not compress."""
    return hashlib.shake_128(key.encode()).digest(RESULT_BYTES)
