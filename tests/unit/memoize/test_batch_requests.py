"""Invalidating a batch, and reading it after an input has changed, take few requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tiercluster import Client
from tiercluster.memoize.keys.trust import Trust
from tiercluster.procedures import scans

ITEMS = list(range(2 * scans.MIN_BULK_GROUPS))
FACTOR = [2]
COMPUTED: list[int] = []
PRICE = [1]
MEANWHILE: list[Any] = []
OPTIONS: dict[str, Any] = {"untracked": ["COMPUTED", "PRICE", "MEANWHILE"]}


def scale_by_file(items: list[int]) -> list[int]:
    COMPUTED.extend(items)
    with open("offset") as file:
        offset = int(file.read())
    rows = [item * FACTOR[0] * PRICE[0] + offset for item in items]
    while MEANWHILE:
        MEANWHILE.pop()()
    return rows


@pytest.fixture(params=["cluster", "local"])
def store(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Client]:
    monkeypatch.chdir(tmp_path)
    set_offset(0)
    FACTOR[0] = 2
    PRICE[0] = 1
    if request.param == "cluster":
        yield request.getfixturevalue("cache")
    else:
        with tiercluster.local(tmp_path / "cache") as local:
            yield local


def set_offset(offset: int) -> None:
    Path("offset").write_text(str(offset))


def computed_by(function: Any, items: list[int]) -> list[int]:
    """Call the function, check its result, and return the items that it had to compute."""
    COMPUTED.clear()
    rows = function(items)
    computed = COMPUTED.copy()
    assert rows == scale_by_file(items)
    return computed


@pytest.mark.parametrize("verb", ["invalidate", "refresh"])
def test_500_items_are_invalidated_with_a_few_requests(store: Client, verb: str) -> None:
    items = list(range(500))
    cached = store.batched(batch_size=256, **OPTIONS)(scale_by_file)
    cached([*items, 500])

    calls_before = store.stats().calls
    getattr(cached, verb)(items)
    assert store.stats().calls - calls_before <= 40
    assert computed_by(cached, [*items, 500]) == (items if verb == "invalidate" else [])


def test_all_versions_and_variants_of_many_items_are_invalidated(store: Client) -> None:
    cached = store.batched(**OPTIONS)(scale_by_file)
    states = [(factor, offset) for factor in (2, 3) for offset in (0, 10)]
    for FACTOR[0], offset in states:
        set_offset(offset)
        cached(ITEMS)

    assert cached.invalidate(ITEMS[1:])
    assert cached.explain(ITEMS[1:2]).reason == "invalidated"
    assert not cached.invalidate(ITEMS[1:])
    for FACTOR[0], offset in states:
        set_offset(offset)
        assert computed_by(cached, ITEMS) == ITEMS[1:]


def test_invalidating_many_items_wins_over_their_run(store: Client) -> None:
    cached = store.batched(**OPTIONS)(scale_by_file)
    other = store.batched(**OPTIONS)(scale_by_file)

    def change_price() -> None:
        PRICE[0] = 5
        other.invalidate(ITEMS)

    MEANWHILE.append(change_price)
    cached(ITEMS)
    assert computed_by(cached, ITEMS) == ITEMS


def test_invalidating_many_items_reaches_their_callers(store: Client) -> None:
    cached = store.batched(**OPTIONS)(scale_by_file)

    @store.cached(**OPTIONS)
    def total() -> int:
        return sum(cached([1, 2]))

    assert total() == 6
    PRICE[0] = 5
    cached.invalidate(ITEMS)
    assert total() == 30


def test_hits_check_a_changed_file_only_a_few_times(
    store: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = []
    accepts = Trust.accepts
    monkeypatch.setattr(Trust, "accepts", lambda *args: checks.append(1) or accepts(*args))
    cached = store.batched(batch_size=256, **OPTIONS)(scale_by_file)

    # Each state of the file also brings new items, whose results are in other variants.
    items: list[int] = []
    for offset in 0, 10, 200, 10, 3000, 40000, 500000:
        set_offset(offset)
        items += range(offset + len(items), offset + len(items) + 50)
        items.sort(key=lambda item: item % 7)
        computed_by(cached, items)
        assert computed_by(cached, items) == []

        checks.clear()
        assert computed_by(cached, items) == []
        assert len(checks) <= 40
