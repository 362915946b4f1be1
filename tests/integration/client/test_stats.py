"""`stats()` counts one hit or miss for each value that the user asks for, on both stores."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tiercluster import Client


def hits_and_misses(client: Any) -> tuple[int, int]:
    stats = client.stats()
    return stats.hits, stats.misses


def double(number: int) -> int:
    return 2 * number


async def double_later(number: int) -> int:
    return 2 * number


def double_all(numbers: list[int]) -> list[int]:
    return [2 * number for number in numbers]


def invert(number: int) -> float:
    return 1 / number


def test_the_tokens_of_tags_are_not_counted(client: Any) -> None:
    client.set("k", 1, tags=["a", "b"])
    assert hits_and_misses(client) == (0, 0)

    client.get("k")
    client.gets("k")
    client.get_many(["k", "missing"])
    assert hits_and_misses(client) == (3, 1)

    client.invalidate_tag("a")
    client.get("k")
    assert hits_and_misses(client) == (3, 2)


@pytest.mark.parametrize("lock", [None, True])
def test_get_or_set_counts_once(client: Any, lock: bool | None) -> None:
    client.get_or_set("k", 1, lock=lock, tags=["a"])
    assert hits_and_misses(client) == (0, 1)
    client.get_or_set("k", 1, lock=lock, tags=["a"])
    assert hits_and_misses(client) == (1, 1)


@pytest.mark.parametrize("options", [{}, {"lock": True, "tags": ["a"]}, {"ttl": 60, "stale": 60}])
def test_a_call_of_a_cached_function_counts_once(cache: Client, options: dict[str, Any]) -> None:
    function = cache.cached(double, **options)
    function(1)
    assert hits_and_misses(cache) == (0, 1)
    function(1)
    assert hits_and_misses(cache) == (1, 1)

    function.explain(1)
    function.results()
    function.refresh(1)
    cache.functions()
    assert hits_and_misses(cache) == (1, 1)


def test_a_call_of_a_cached_coroutine_function_counts_once(cache: Client) -> None:
    function = cache.cached(double_later)
    for _ in range(3):
        asyncio.run(function(1))
    assert hits_and_misses(cache) == (2, 1)


def test_a_call_that_raises_is_a_miss(cache: Client) -> None:
    with pytest.raises(ZeroDivisionError):
        cache.cached(invert)(0)
    assert hits_and_misses(cache) == (0, 1)


def test_a_batched_call_counts_its_items(cache: Client) -> None:
    function = cache.batched(double_all, batch_size=2)
    function([1, 2, 3])
    assert hits_and_misses(cache) == (0, 3)
    function([1, 2, 4, 4])
    assert hits_and_misses(cache) == (3, 4)


def test_a_result_for_an_outdated_file_is_a_miss(
    cache: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @cache.cached(ttl=60)
    def read(stem: str) -> str:
        return Path(f"{stem}.txt").read_text()

    monkeypatch.chdir(tmp_path)
    Path("data.txt").write_text("old")
    assert read("data") == "old"
    Path("data.txt").write_text("newer")
    assert read("data") == read("data") == "newer"
    assert hits_and_misses(cache) == (1, 2)


def test_files_mappings_and_other_namespaces_are_counted(cache: Client) -> None:
    cache.set("k", b"bytes")
    cache.open("k").close()
    assert cache.mapping()["k"] == b"bytes"
    cache.namespaced("other").get("missing")
    assert hits_and_misses(cache) == (2, 1)
