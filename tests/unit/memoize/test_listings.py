"""A listing reads few records, and still has the figures that all of them would give."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tests.harness.records import put_record
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.catalog import entries as catalog_entries
from tiercluster.memoize.catalog import listings
from tiercluster.memoize.catalog import stored as catalog_stored
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.memoize.catalog.records import unverified_stored_at

COUNT = 8


def zeros(size_bytes: int) -> bytes:
    return bytes(size_bytes + 1)


def rare() -> int:
    return 1


@pytest.fixture(autouse=True)
def _short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.procedures.scans.PAGE_KEYS", 3)
    monkeypatch.setattr(listings, "MAX_BUFFERED_KEYS", 4)
    monkeypatch.setattr(catalog_entries, "BATCH_SIZE", 3)


@pytest.fixture
def records_read(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    class Noted(catalog_entries.ShortGetOp):
        def __init__(self, keys: list[bytes]) -> None:
            super().__init__(keys)
            found.extend(key for key in keys if b":r{" in key)

    found: list[bytes] = []
    monkeypatch.setattr(catalog_entries, "ShortGetOp", Noted)
    return found


@pytest.mark.parametrize("tags", [[], ["t"]])
def test_one_record_is_enough(cache: Client, records_read: list[bytes], tags: list[str]) -> None:
    results = list(map(cache.cached(tags=tags)(zeros), range(COUNT)))
    records_read.clear()
    (stats,) = cache.functions()
    assert (stats.results, stats.size_bytes) == (COUNT, sum(map(len, results)))
    assert len(records_read) == 1


def test_the_size_of_a_result_is_without_its_trace(cache: Client, tmp_path: Path) -> None:
    (tmp_path / "input").write_bytes(b"12345")
    cache.cached(lambda folder: Path(folder, "input").read_bytes())(str(tmp_path))
    assert cache.functions()[0].size_bytes == 5


@pytest.mark.parametrize("has_sizes", [True, False])
@pytest.mark.parametrize("key", [None, "k:{size_bytes}"])
def test_what_has_gone_does_not_count(
    cache: Client, monkeypatch: pytest.MonkeyPatch, key: Any, has_sizes: bool
) -> None:
    if not has_sizes:
        monkeypatch.setattr(catalog_stored, "value_sizes", lambda *_: catalog_stored.Sizes(0, 0))
    cached = cache.cached(key=key, tags=["t{size_bytes}"])(zeros)
    results = list(map(cached, range(COUNT)))
    cached.invalidate(0)
    cache.delete(cached.key_for(1))
    cache.invalidate_tag("t2")
    (stats,) = cache.functions()
    assert (stats.results, stats.size_bytes) == (COUNT - 3, sum(map(len, results[3:])))


@pytest.mark.slow
def test_any_single_record_can_make_its_version_the_current_one(cache: Client) -> None:
    run = runner_of(cache)
    api = api_of(cache)
    for version in 1, 2:
        list(map(cache.cached(version=version)(zeros), range(4)))
    (function,) = run(Listing(api).functions())
    records = run(function.catalog.read_records())
    for newest in records:
        rival = next(record for record in reversed(records) if record.version != newest.version)
        for record in records:
            later_s = {newest: 2000, rival: 1000}.get(record, 0)
            run(
                put_record(
                    api, function.name, replace(record, stored_at=record.stored_at + later_s)
                )
            )
        listing = Listing(api)
        (function,) = run(listing.functions())
        run(listing.find_current_versions([function]))
        assert function.current_versions == {newest.version}


def test_a_listing_holds_a_limited_number_of_keys(cache: Client) -> None:
    def visit(function: listings.ListedFunction, keys: Any) -> Any:
        portions.append(len(keys))
        return function.identify(keys)

    portions: list[int] = []
    list(map(cache.cached(zeros), range(COUNT)))
    runner_of(cache)(Listing(api_of(cache)).functions(visit))
    assert max(portions) < COUNT <= sum(portions)


@pytest.mark.parametrize("data", [None, b"", b"\x01", b"\x81\x01", b"\xa0", b"\x671234567"])
def test_what_is_no_record_has_no_time(data: bytes | None) -> None:
    assert unverified_stored_at(data) == 0


@pytest.mark.parametrize("is_local", [False, True])
def test_finding_the_names_skips_the_records_of_a_busy_function(
    cache: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    monkeypatch.setattr(listings, "MIN_SKIPPED_KEYS", 5)
    with tiercluster.local(tmp_path) if is_local else nullcontext(cache) as store:
        list(map(store.cached(zeros), range(60)))
        store.cached(rare)()

        page_sizes: list[int] = []
        listing = Listing(api_of(store), on_keys=page_sizes.append)
        names = [function.name for function in runner_of(store)(listing.names())]

    assert sorted(name.rpartition(".")[2] for name in names) == ["rare", "zeros"]
    assert sum(page_sizes) < 20
