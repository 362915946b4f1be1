"""A large batch of quick rows has records for only a few of them, and everything still works."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy
import pytest

import tiercluster
from tests.harness.cluster import wait_until
from tests.harness.memory_node import Going, Memory
from tiercluster import Client
from tiercluster.client import background
from tiercluster.embedded.background_sync import BackgroundSync
from tiercluster.memoize.calls import batches, item_results
from tiercluster.memoize.catalog.records import (
    MAX_UNSAMPLED_ITEM_RESULTS,
    QUICK_ITEM_RESULT_S,
    SAMPLE_ITEM_RESULTS,
)
from tiercluster.operations.operations import OnceStoreOp, PeekOp
from tiercluster.values.encodings import COSTLY_S
from tiercluster.values.envelopes import is_claim

from .batched import Batched

ITEMS = list(range(MAX_UNSAMPLED_ITEM_RESULTS + 8))
UNRECORDED = ITEMS[-1]
FACTOR = [2]
ROW_COST_S = QUICK_ITEM_RESULT_S / 2


class Clock:
    """Advances by the time of one batch whenever it is read."""

    def __init__(self) -> None:
        self.now = 0.0
        self.step_s = ROW_COST_S * len(ITEMS)

    def __call__(self) -> float:
        self.now += self.step_s
        return self.now


def scale(items: list[int]) -> Any:
    return numpy.array([[item * FACTOR[0]] * 3 for item in items], dtype="f4")


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    clock = Clock()
    monkeypatch.setattr(batches, "monotonic", clock)
    yield clock
    FACTOR[0] = 2


@pytest.fixture(params=["cluster", "local"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Client]:
    if request.param == "cluster":
        yield request.getfixturevalue("cache")
    else:
        with tiercluster.local(tmp_path / "cache") as local:
            yield local


def count_records(batched: Batched) -> int:
    return sum(len(write.attachments) for write in batched.sent(OnceStoreOp))


def test_only_a_sample_of_quick_rows_gets_records(memory: Memory) -> None:
    batched = Batched(memory, scale, size=100)
    batched(ITEMS)
    assert count_records(batched) == SAMPLE_ITEM_RESULTS

    assert batched(ITEMS).tolist() == scale(ITEMS).tolist()
    assert batched.batches == []


def test_5000_quick_misses_take_few_round_trips(memory: Memory) -> None:
    batched = Batched(memory, scale, size=256)
    items = list(range(5000))
    batched(items)
    assert len(batched.sent()) <= 50
    assert count_records(batched) == SAMPLE_ITEM_RESULTS

    assert batched(items).tolist() == scale(items).tolist()
    assert batched.batches == []


def test_hits_among_many_misses_are_found(memory: Memory) -> None:
    batched = Batched(memory, scale, size=256)
    known = [*range(100, 200), 1500]
    batched(known)
    batched(list(range(1600)))
    computed = [item for batch in batched.batches for item in batch]
    assert computed == [item for item in range(1600) if item not in known]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("verb", ["invalidate", "refresh", "clear"])
@pytest.mark.parametrize("item", [4, 9])
def test_an_invalidation_wins_over_a_key_that_was_claimed_ahead(
    memory: Memory, verb: str, item: int
) -> None:
    def look_up(items: list[int], price: list[int], seen: list[int]) -> list[int]:
        seen += items
        return price * len(items)

    price = [1]
    seen: list[int] = []
    batched = Batched(memory, look_up, 2, ignore=["price", "seen"], shared=["price", "seen"])
    going = Going(memory, batched.calls.call((list(range(10)), price, seen), {}))
    while item not in seen:  # Stop when the item has been computed, but not yet stored.
        going.step()

    price[0] = 2
    if verb == "clear":
        memory.run(batched.calls.clear())
    else:
        batched([item], price, [], verb=verb)
    while not going.is_done:
        going.step()
    assert batched([item], price, []) == [2]


@pytest.mark.parametrize("trouble", ["error", "slow batch", "other keys"])
def test_no_claim_that_was_taken_ahead_is_left_behind(
    memory: Memory, clock: Clock, trouble: str
) -> None:
    def meanwhile(arguments: Any) -> None:
        if arguments[0] == [4, 5]:
            if trouble == "error":
                raise ZeroDivisionError
            if trouble == "other keys":
                FACTOR[0] = 3
            clock.step_s = 1.0 if trouble == "slow batch" else clock.step_s

    batched = Batched(memory, scale, size=2)
    batched.meanwhile = meanwhile
    with suppress(ZeroDivisionError):
        batched(list(range(12)))

    claimed_keys = [key for write in batched.sent(OnceStoreOp) for key in write.keys]
    assert max(len(write.keys) for write in batched.sent(OnceStoreOp)) == 10
    peek = PeekOp(claimed_keys, with_heads=True)
    memory.carry_out(peek)
    assert not any(map(is_claim, peek.heads, peek.flags))


def test_slow_rows_all_get_records(memory: Memory, clock: Clock) -> None:
    clock.step_s *= 4
    batched = Batched(memory, scale, size=100)
    batched(ITEMS)
    assert count_records(batched) == len(ITEMS)


def test_rows_with_custom_keys_all_get_records(memory: Memory) -> None:
    batched = Batched(memory, scale, size=100, key="row:{items}")
    batched(ITEMS)
    assert count_records(batched) == len(ITEMS)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["invalidate", "refresh"])
def test_no_step_undoes_the_invalidation_of_a_row_without_a_record(verb: str) -> None:
    for step_count in range(16):
        memory = Memory()
        price = [1]
        batched = Batched(memory, lambda items, price: price * len(items), 100, ignore=["price"])
        going = Going(memory, batched.calls.call((ITEMS, price), {}))
        for _ in range(step_count):
            if not going.is_done:
                going.step()

        price[0] = 2
        batched([UNRECORDED], price, verb=verb)
        while not going.is_done:
            going.step()
        assert batched([UNRECORDED], price) == [2]


def test_listings_count_each_row_once(store: Client) -> None:
    cached = store.batched(tags=["item:{items}"])(scale)
    cached(ITEMS)
    cached.invalidate([ITEMS[0], ITEMS[-1]])
    store.invalidate_tag(f"item:{ITEMS[-2]}")

    results = cached.results()
    assert sorted(result.key for result in results) == sorted(
        cached.key_for([item]) for item in ITEMS[1:-2]
    )
    assert all(result.cost_s == pytest.approx(ROW_COST_S) for result in results)

    (function,) = store.functions()
    assert function.results == len(results)
    assert function.size_bytes == sum(result.size_bytes for result in results)


def test_one_remaining_record_is_enough_for_a_listing(store: Client) -> None:
    cached = store.batched()(scale)
    cached(ITEMS)
    recorded = sorted(
        ITEMS[:: len(ITEMS) // SAMPLE_ITEM_RESULTS], key=lambda item: cached.key_for([item])
    )
    cached.invalidate(recorded[:-1])
    FACTOR[0] = 3
    cached([-1])  # The listing learns the function's name from this other version.

    (function,) = store.functions()
    assert function.results == len(cached.results()) == len(ITEMS) - len(recorded[:-1]) + 1


def test_rows_are_found_after_their_whole_sample_was_invalidated(
    store: Client, tmp_path: Path
) -> None:
    cached = store.batched()(scale)
    cached(ITEMS)
    cached.clear()
    cached(ITEMS)
    cached.invalidate(ITEMS[:-1])

    (function,) = store.functions()
    assert function.results == len(cached.results()) == 1
    exported = tiercluster.export_archive(store, tmp_path / "rows.tca", functions=["scale"])
    assert exported.values == 1

    FACTOR[0] = 3
    cached([-1])
    assert cached.prune(older_than=0) == 1
    cached.clear()
    assert store.functions() == []


def test_rows_are_found_after_someone_else_has_cleared_the_function(store: Client) -> None:
    cached = store.batched()(scale)
    cached(ITEMS)
    store.batched()(scale).clear()  # as another process would, without `cached` knowing
    cached(ITEMS)
    cached.invalidate(ITEMS[:-1])

    assert [function.results for function in store.functions()] == [1]


def test_a_row_without_a_record_is_explained(store: Client) -> None:
    cached = store.batched(tags=["item:{items}"])(scale)
    cached(ITEMS)
    assert cached.explain([UNRECORDED]).reason == "hit"
    assert "no longer stored" in cached.explain([-1]).detail

    FACTOR[0] = 3
    explanation = cached.explain([UNRECORDED])
    assert explanation.reason == "changed"
    assert explanation.changed == cached.explain([ITEMS[0]]).changed
    FACTOR[0] = 2

    store.invalidate_tag(f"item:{UNRECORDED}")
    assert cached.explain([UNRECORDED]).reason == "invalidated"
    cached.invalidate([ITEMS[-2]])
    assert cached.explain([ITEMS[-2]]).reason == "invalidated"


def test_rows_without_records_are_pruned_and_cleared(store: Client) -> None:
    cached = store.batched()(scale)
    cached(ITEMS)
    FACTOR[0] = 3
    cached(ITEMS)

    (function,) = store.functions()
    assert function.earlier_bytes == function.size_bytes / 2
    assert cached.prune() == len(ITEMS)
    assert len(cached.results()) == len(ITEMS)

    cached.clear()
    assert f"{len(ITEMS)} of {len(ITEMS)} items miss" in cached.explain(ITEMS).detail


def test_rows_without_records_are_exported(store: Client, tmp_path: Path) -> None:
    store.batched()(scale)(ITEMS)
    tiercluster.export_archive(store, tmp_path / "rows.tca")

    with tiercluster.local(tmp_path / "other") as other:
        tiercluster.import_archive(other, tmp_path / "rows.tca", into="")
        cached = other.batched()(scale)
        assert cached.explain(ITEMS).reason == "hit"
        assert len(cached.results()) == len(ITEMS)


@pytest.mark.parametrize("is_invalidated_first", [False, True])
def test_imported_rows_are_listed_without_their_sample(
    store: Client, tmp_path: Path, is_invalidated_first: bool
) -> None:
    cached = store.batched()(scale)
    cached(ITEMS)
    if is_invalidated_first:
        cached.invalidate(ITEMS[:-1])
    tiercluster.export_archive(store, tmp_path / "rows.tca")

    with tiercluster.local(tmp_path / "other") as other:
        tiercluster.import_archive(other, tmp_path / "rows.tca", into="")
        other.batched()(scale).invalidate(ITEMS[:-1])
        assert [function.results for function in other.functions()] == [1]


def test_a_hit_on_a_row_without_a_record_saves_its_time(
    store: Client, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "HIT_REPORT_INTERVAL_S", 0.01)
    cached = store.batched()(scale)
    cached(ITEMS)
    clock.step_s = 0.0
    cached(ITEMS[-4:])

    wait_until(lambda: store.functions()[0].saved_s > 0, "the report of the hits")
    assert store.functions()[0].saved_s == pytest.approx(4 * ROW_COST_S, rel=0.01)


@pytest.mark.parametrize(("call_s", "is_synced"), [(COSTLY_S / 2, False), (COSTLY_S * 2, True)])
def test_a_local_cache_syncs_the_rows_only_of_a_costly_call(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, call_s: float, is_synced: bool
) -> None:
    clock.step_s = call_s / 10
    with tiercluster.local(tmp_path / "cache") as local:
        cached = local.batched(batch_size=len(ITEMS))(scale)
        cached([-1])
        local.set("first", 1, persist=True)  # leaves nothing that a later write would have to sync

        syncs = []
        monkeypatch.setattr(BackgroundSync, "add", lambda *args: syncs.append(args))
        cached(range(10 * len(ITEMS)))
        assert bool(syncs) is is_synced


def test_a_local_cache_syncs_a_large_batch_in_the_background_even_if_it_is_cheap(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock.step_s = COSTLY_S / 100
    syncs = []
    monkeypatch.setattr(BackgroundSync, "add", lambda *args: syncs.append(args))
    with tiercluster.local(tmp_path / "cache") as local:
        local.batched(batch_size=256)(scale)(range(2 * 256))
    assert len(syncs) == 2


@pytest.mark.parametrize("dtype", ["f2", "f4", "i8", "u1", "?", "c16", ">f4", "U3", "M8[s]"])
@pytest.mark.parametrize("shape", [(1,), (3,), (3, 10), (3, 2, 5), (3, 0)])
@pytest.mark.parametrize("order", ["C", "F"])
def test_an_array_comes_back_unchanged(dtype: str, shape: tuple[int, ...], order: Any) -> None:
    array = numpy.arange(numpy.prod(shape)).reshape(shape).astype(dtype, order=order)
    split_rows = item_results.split(array, range(len(array)), (), "f")
    stored_rows = list(item_results.select_item_results(dict(enumerate(split_rows))).values())

    numpy.testing.assert_array_equal(item_results.part_of(stored_rows[-1]), array[-1:], strict=True)
    joined = item_results.join(stored_rows)
    numpy.testing.assert_array_equal(joined, array, strict=True)
    assert joined.flags.writeable
    assert joined.flags.owndata


def test_packed_rows_of_different_dtypes_are_joined_like_arrays() -> None:
    parts = [numpy.ones((1, 2), "i4"), numpy.full((1, 2), 0.5, "f4")]
    joined = item_results.join([item_results.split(part, [0], (), "f")[0] for part in parts])
    numpy.testing.assert_array_equal(joined, numpy.concatenate(parts), strict=True)


def test_other_bytes_are_not_taken_for_a_row() -> None:
    (packed,) = item_results.split(numpy.ones((1, 2), "f8"), [0], (), "f")
    assert isinstance(packed, bytes)
    assert numpy.load(io.BytesIO(packed)).tolist() == [[1, 1]]

    of_objects = packed.replace(b"<f8", b"|O8")
    bad_syntax = packed.replace(b"'<f8'", b"[(((,")
    cut_header = packed[:8] + b"\n"
    for data in (b"", b"text\n", packed[:-1], packed + b"\0", of_objects, bad_syntax, cut_header):
        assert item_results.select_item_results({"row": packed, "other": data}) == {"row": packed}
