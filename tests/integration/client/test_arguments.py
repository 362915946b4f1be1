"""Limits on keys, values and numbers: the same tests for Client and AsyncClient."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.harness.samples import noise
from tiercluster import errors

NAN = float("nan")


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda c: list(c.scan(limit=NAN)), "limit"),
        (lambda c: list(c.scan(limit="3")), "limit"),
        (lambda c: c.set("k", 1, ttl=NAN), "TTL"),
        (lambda c: c.add("k", 1, ttl=True), "TTL"),
        (lambda c: c.touch("k", "soon"), "TTL"),
        (lambda c: c.cached(ttl=NAN)(len), "TTL"),
        (lambda c: c.incr("k", 1.5), "delta"),
        (lambda c: c.incr("k", 2**63), "delta"),
        (lambda c: c.incr("k", initial="0"), "initial"),
        (lambda c: c.cas("k", 1, NAN), "version"),
        (lambda c: c.delete("k", version=-(2**64)), "version"),
    ],
)
def test_an_invalid_number_raises_at_once_and_is_named(
    client: Any, call: Callable[[Any], object], named: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=named):
        call(client)


@pytest.mark.parametrize("key", ["", b"", "x" * 1025, "ü" * 513, 5, None, "\ud800"])
def test_an_invalid_key_is_an_error(client: Any, key: Any) -> None:
    for call in (client.get, client.delete, client.exists, client.ttl, client.gets):
        with pytest.raises(errors.InvalidKey):
            call(key)
    with pytest.raises(errors.InvalidKey):
        client.set(key, 1)
    with pytest.raises(ValueError):
        client.get_many(["good", key])


def test_the_longest_key_works(client: Any) -> None:
    for key in ("x" * 1024, b"\x00" * 1024):
        client.set(key, 1)
        assert client.get(key) == 1
        assert client.get_or_set(key, 2, lock=True) == 1


@pytest.mark.slow
def test_the_largest_entry_and_the_smallest_large_value_come_back(client: Any) -> None:
    for size in (8 * 2**20, 8 * 2**20 + 1):
        assert client.set("k", noise(0, size)) is True
        assert len(client.get("k")) == size


@pytest.mark.slow
def test_more_bytes_than_one_message_takes_are_split(client: Any) -> None:
    items = {f"k{i}": noise(i, 3 * 2**20) for i in range(9)}
    assert client.set_many(items) == []
    assert sum(client.get(k) == v for k, v in items.items()) == 9


def test_a_value_that_cannot_be_written_is_an_error(client: Any) -> None:
    with pytest.raises(errors.SerializationError):
        client.set("k", object())
    with pytest.raises(TypeError):
        client.set_many({"a": 1, "k": object()})
