"""What the archived directories hold. Released archives depend on it, so only add to it."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal

import numpy

from tiercluster import Client

VALUES = {
    "bytes": b"\x00\xff",
    "text": "grüße",
    "number": 41,
    "nested": {"at": datetime(2026, 1, 2, tzinfo=UTC), "sum": (Decimal("1.50"), {None})},
    "large": bytes(range(251)) * 6_000,  # a file of two pieces, which compresses well
}
# Archives from version 0.2.0 on also have these.
COMPRESSED_VALUES = {"compressed entry": b"tea, " * 20_000, "compressed file": bytes(9 * 2**20)}
ARRAY = numpy.arange(12.0).reshape(3, 4)
CENTURY_S = 100 * 365 * 86_400


def store(cache: Client) -> None:
    cache.set_many(dict.fromkeys([*VALUES, "deleted", "cleared:1"], "old"))
    for key, value in VALUES.items():
        cache.set(key, value)
    cache.set_many(COMPRESSED_VALUES)
    cache.set("array", ARRAY)
    cache.set("tagged", 1, tags=["kept"])
    cache.set("invalidated", 1, tags=["ended"])
    cache.set("expiring", 1, ttl=CENTURY_S)
    cache.cached(key="result:{0}")(lambda n: "stored")(7)
    cache.delete("deleted")
    cache.delete_prefix("cleared:")
    cache.invalidate_tag("ended")


def verify(cache: Client, version: str = "0.1.0") -> None:
    if version != "0.1.0":
        assert cache.get_many(COMPRESSED_VALUES) == COMPRESSED_VALUES
    assert [key for key, value in VALUES.items() if cache.get(key) != value] == []
    assert numpy.array_equal(cache.get("array"), ARRAY)
    assert cache.cached(key="result:{0}")(lambda n: "computed again")(7) == "stored"
    assert cache.get_many(["deleted", "cleared:1", "invalidated", "tagged"]) == {"tagged": 1}
    assert 0 < (cache.ttl("expiring") or 0) < CENTURY_S
    assert cache.incr("number") == 42
    cache.invalidate_tag("kept")
    assert cache.get("tagged") is None
