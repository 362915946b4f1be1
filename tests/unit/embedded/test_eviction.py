"""A full cache keeps its size, and the values that are worth the most."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tests.harness.locks import take_lock
from tiercluster import Client
from tiercluster.embedded import (
    directory,
    entries,
    eviction,
    handlers,
    markers,
    transfers,
    value_files,
)
from tiercluster.embedded.engine import get_engine
from tiercluster.errors import ValueTooLarge

from .places import size_of, store_of

SIZE_BYTES = 8 * 2**20


def flood(cache: Client, size: int = 300_000, times: float = 1.5) -> None:
    value = os.urandom(size)
    for _ in range(int(times * SIZE_BYTES / size)):
        assert cache.set(key := os.urandom(8).hex(), value)
    assert key in cache


def commits(place: Path) -> int:
    state = get_engine(place).run(lambda database: database.read_state(), timeout_s=1)
    return state.commit_number


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [300_000, 30_000, 8000])
def test_costly_tagged_and_much_read_values_outlast_cheap_ones(
    cache: Client, place: Path, size: int
) -> None:
    cache.set("cheap", os.urandom(size))
    cache.set("costly", os.urandom(size), cost=60, tags=["tag"])
    cache.set("read", os.urandom(size))
    for _ in range(20):
        cache.get("read")
    assert take_lock(cache, "held")
    flood(cache, size, times=4)
    assert not take_lock(cache, "held")
    assert set(cache.get_many(["cheap", "costly", "read"])) == {"costly", "read"}
    assert 0.75 * SIZE_BYTES < size_of(place) <= SIZE_BYTES


@pytest.mark.parametrize("has_dead_result", [False, True])
def test_a_claim_outlasts_a_flood(cache: Client, has_dead_result: bool) -> None:
    @cache.cached(key="result", tags=["tag"])
    def result(times: int) -> int:
        flood(cache, times=times)
        return times

    if has_dead_result:
        cache.set("result", 0, tags=["tag"])
        cache.invalidate_tag("tag")
    assert result(4) == result(0) == 4


def test_the_items_of_a_batch_are_worth_their_milliseconds(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.memoize.calls.batches.monotonic", count().__next__)
    embed = cache.batched(lambda texts: [os.urandom(1500) for _ in texts])
    rows = embed(texts := list(range(100)))
    flood(cache, times=3)
    assert embed(texts) == rows


def test_a_record_lasts_as_long_as_its_result(cache: Client) -> None:
    square = cache.cached(lambda number: number**2)
    for _ in range(30):
        square(3)
    flood(cache, times=3)
    assert len(square.results()) == 1


def test_large_results_are_remembered_long_after_their_eviction(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.memoize.calls.cached_calls.monotonic", count().__next__)
    monkeypatch.setattr("tiercluster.memoize.calls.call_loader.monotonic", count().__next__)
    train = cache.cached(lambda number: os.urandom(900_000))
    for number in range(30):
        train(number)
    assert {train.explain(number).reason for number in range(30)} == {"hit", "no longer stored"}


@pytest.mark.slow
def test_unused_tokens_do_not_crowd_out_the_values(cache: Client) -> None:
    cache.set("costly", 1, cost=60)
    for number in range(2000):
        cache.set(f"{number}", 1, tags=[f"{number} {tag}" for tag in range(32)])
    assert "costly" in cache


def test_a_huge_cheap_result_evicts_nothing_costly(cache: Client) -> None:
    for number in range(6):
        cache.set(f"costly {number}", os.urandom(2**20), cost=3600)
    huge = os.urandom(4 * 2**20)
    assert cache.cached(key="huge")(lambda: huge)() == huge
    assert len(list(cache.scan("costly"))) == 6
    with pytest.raises(ValueTooLarge, match="larger size"):
        cache.set("huge", huge * 2)


def test_a_result_that_is_not_worth_its_room_costs_no_other_hit(
    place: Path, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def noise(size: int) -> bytes:
        calls.append(size)
        return os.urandom(size)

    huge = SIZE_BYTES * 3 // 4
    # With on_error="raise", no circuit breaker could take the refusal for an outage.
    with tiercluster.local(place, size=SIZE_BYTES) as cache:
        cached = cache.cached(key="noise:{size}")(noise)
        for number in range(20):
            assert cache.set(f"costly {number}", os.urandom(200_000), cost=1000)
        for size in [1, huge, 1, 2, 2]:
            cached(size)
    assert calls == [1, huge, 2]
    assert transfers.NOT_WORTH_MESSAGE in caplog.text
    assert "cannot be used" not in caplog.text


@pytest.mark.parametrize("share", [0.79, 0.81, 1.5])
def test_the_smallest_cache_names_its_size_when_it_refuses_a_value(
    place: Path, share: float
) -> None:
    size_bytes = eviction.MIN_CACHE_BYTES
    with tiercluster.local(place, size=size_bytes) as cache:
        assert cache.set("fits", os.urandom(int(0.75 * size_bytes)))
        with pytest.raises(ValueTooLarge, match="larger size="):
            cache.set("huge", os.urandom(int(share * size_bytes)))
        assert "fits" in cache


@pytest.mark.parametrize("size_bytes", [4 * 2**20, 4608 * 2**10, 5 * 2**20, SIZE_BYTES])
def test_the_largest_value_that_a_cache_accepts_is_kept(place: Path, size_bytes: int) -> None:
    small = {f"small {number}": bytes(100) for number in range(20)}
    value = os.urandom(int(transfers.MAX_VALUE_SHARE * size_bytes))
    with tiercluster.local(place, size=size_bytes, on_error="raise") as cache:
        cache.set_many(small)
        while True:
            try:
                assert cache.set("largest", value)
                break
            except ValueTooLarge:
                value = value[:-4096]
        assert cache.get_many(["largest", *small]) == {"largest": value, **small}


def test_the_largest_value_that_the_disk_has_room_for_is_kept(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    capacity_bytes = eviction.MIN_CACHE_BYTES
    monkeypatch.setattr(eviction, "compute_capacity", lambda *_, **__: capacity_bytes)
    assert cache.set("small", 1)
    value = os.urandom(capacity_bytes)
    while value and not cache.set("largest", value):
        value = value[:-4096]
    assert len(value) > 0.95 * capacity_bytes
    assert cache.get_many(["largest", "small"]) == {"largest": value, "small": 1}


@pytest.mark.slow
def test_the_only_large_value_can_be_overwritten_on_a_nearly_full_disk(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size_bytes = 40 * 2**20
    with tiercluster.local(place, size="1GiB", on_error="raise") as cache:
        assert cache.set("large", os.urandom(size_bytes))
        disk_bytes = size_of(place) + 3 * 2**20
        monkeypatch.setattr(directory, "free_disk_bytes", lambda _: disk_bytes - size_of(place))

        for _ in range(2):
            value = os.urandom(size_bytes)
            assert cache.set("large", value)
            assert cache.set("small", 1)
            assert cache.get("large") == value
        assert not cache.set("large", value + bytes(2**20))


def test_a_value_evicts_only_for_what_it_takes_on_disk(cache: Client) -> None:
    cache.set_many({f"{number}": os.urandom(2**20 + 1) for number in range(5)})
    assert cache.set("text", "word " * 2**20)
    assert len(list(cache.scan())) == 6


def test_a_smaller_size_takes_effect_at_once_and_is_remembered(cache: Client, place: Path) -> None:
    flood(cache)
    tiercluster.local(place, size="4MiB", on_error="raise").close()
    assert size_of(place) <= SIZE_BYTES / 2
    flood(cache)
    assert size_of(place) <= SIZE_BYTES / 2
    with pytest.raises(ValueError, match="at least 4MiB"):
        tiercluster.local(place, size="3MiB")


@pytest.mark.parametrize("size", [50_000, 500_000, 3_000_000])
def test_text_is_compressed(cache: Client, place: Path, size: int) -> None:
    values = {f"{number}": f"word {number} " * (size // 7) for number in range(3_000_000 // size)}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert size_of(place) < 2**20


def test_a_batch_is_one_transaction_and_a_clear_takes_steps_and_frees_the_space(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eviction, "MAX_BATCH_ENTRIES", 100)
    monkeypatch.setattr(handlers, "MAX_KEYS_PER_TRANSACTION", 500)
    with tiercluster.local(place) as cache:
        cache.set_many({f"{number}": os.urandom(1000) for number in range(1000)})
        assert commits(place) == 2 + 2  # with one sweep, and one check of the size
        assert cache.clear() == 1000
        assert commits(place) > 12
        assert size_of(place) < 700_000


def test_files_without_an_entry_are_swept_unless_they_are_being_written(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tiercluster.local(place) as cache, cache.open("stream", "wb") as stream:
        cache.set("stored", bytes(2**21))
        stream.write(bytes(17 * 2**20))
        orphan = store_of(place) / "files" / f"{'a' * 32}-0.part"
        orphan.touch()

        get_engine(place).sweep_orphaned_files(timeout_s=1)

        assert not orphan.exists()
        stream.close()
        monkeypatch.setattr(transfers, "MAX_OPEN_PARTS", 1)
        assert len(cache.get_many(["stored", "stream"])) == 2


def test_a_sweep_spares_a_marker_that_is_made_again_meanwhile(
    cache: Client, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A writer has created its marker but has not locked it yet, so the sweep will remove it.
    path = store_of(place) / "files" / f"{'a' * 32}-writing"
    path.touch()
    held_markers: list[markers.Marker] = []
    find_possible_orphans = value_files.find_possible_orphans

    def find_orphans_then_recreate_marker(*arguments: Any) -> object:
        orphans = find_possible_orphans(*arguments)
        held_markers.append(markers.Marker(path))
        return orphans

    monkeypatch.setattr(value_files, "find_possible_orphans", find_orphans_then_recreate_marker)
    get_engine(place).sweep_orphaned_files(timeout_s=1)

    assert markers.is_marker_held(path)
    monkeypatch.setattr(markers, "MAX_LOCK_ATTEMPTS", 1)
    with pytest.raises(BlockingIOError):
        markers.Marker(path)


def test_reads_alone_report_their_hits(
    cache: Client, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entries, "MAX_PENDING_HITS", 3)
    monkeypatch.setattr(entries, "HIT_FLUSH_DELAY_S", 3600)
    cache.set_many(dict.fromkeys("abc", 1))
    before = commits(place)

    cache.get_many("ab")
    assert commits(place) == before

    cache.get("c")  # The third entry with a hit reaches the limit.
    assert commits(place) == before + 1
