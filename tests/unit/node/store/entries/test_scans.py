"""SCAN and DELETE_PREFIX: pages, cursors and counts."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from tests.unit.node.shard_world import (
    ShardUnderTest,
    counter,
    fill,
    key,
    noise,
    only,
    put,
    settings,
)
from tiercluster.cluster.protocol.messages import (
    MAX_SCAN_PAGE,
    Count,
    DeletePrefix,
    Page,
    Scan,
    Status,
    Store,
    Touch,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdRead
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import clears, sweep, verbs
from tiercluster.node.store.entries.sweep import RESCAN_INTERVAL_S
from tiercluster.node.store.entries.walk import PAGE_ENTRIES
from tiercluster.node.store.tiers import hot
from tiercluster.operations.selectors import EVERYTHING, Selection
from tiercluster.tiermap import TIERS, AdminState, Tier
from tiercluster.values.keys import namespaced_key


def all_pages(world: ShardUnderTest, prefix: bytes, limit: int) -> list[Page]:
    pages: list[Page] = []
    cursor = 0
    while cursor >= 0:
        page = world.ask(Scan(prefix, cursor, limit))
        assert isinstance(page, Page)
        pages.append(page)
        cursor = page.cursor
    return pages


def test_a_page_is_cut_short_however_many_keys_are_asked_for() -> None:
    world = ShardUnderTest()
    key_count = MAX_SCAN_PAGE + 500
    for number in range(key_count):
        world.store(number, b"v")

    first, second = all_pages(world, b"\0", limit=10 * key_count)
    assert len(first.keys) == MAX_SCAN_PAGE
    assert len(first.keys) + len(second.keys) == key_count


def test_a_scan_gives_each_key_of_its_prefix_once() -> None:
    world = ShardUnderTest()
    for number in range(500):
        world.store(number, b"v")
    other = namespaced_key(b"ns", b"1")
    world.ask(Store(0, (other,), (1,), b"\0", (None,)), b"v")
    pages = all_pages(world, b"\0", 50)
    keys = [k for page in pages for k in page.keys]
    assert sorted(keys) == sorted(key(number) for number in range(500))
    assert len(pages) >= 9
    assert [k for p in all_pages(world, namespaced_key(b"ns", b""), 50) for k in p.keys] == [other]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("tier", TIERS)
def test_a_slot_with_very_many_keys_is_given_in_pages(tier: Tier) -> None:
    world = only(tier)
    keys = tuple(key(f"{{tag}}{number}") for number in range(2 * PAGE_ENTRIES + 10))
    world.ask(Store(0, keys, (0,) * len(keys), bytes(len(keys)), (None,)))
    pages = all_pages(world, b"\0", 1)
    assert sorted(k for p in pages for k in p.keys) == sorted(keys)
    assert max(len(p.keys) for p in pages) <= PAGE_ENTRIES + 1


@pytest.fixture
def crowd(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Names that crowd a slot."""
    for name, small in (("LARGE_SLOT_KEYS", 20), ("BUCKET_KEYS", 8), ("KEYS_SORTED_PER_STEP", 10)):
        monkeypatch.setattr(hot, name, small)
    return [f"{{tag}}{number}" for number in range(300)]


@pytest.mark.slow
def test_a_page_of_a_crowded_slot_hashes_few_keys_and_misses_none_that_moves(
    crowd: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = ShardUnderTest()
    store, slot = world.shard.store, slot_of(key("{tag}"))
    monkeypatch.setattr(store.hashes, "hash_of", hash_of := Mock(wraps=store.hashes.hash_of))
    for name in crowd:
        world.store(name, b"v")
    keys, cursor, random = list[bytes](), 0, Random(1)
    while cursor >= 0:
        hash_of.reset_mock()
        page = world.ask(Scan(b"\0", cursor, PAGE_ENTRIES))
        assert isinstance(page, Page)
        assert hash_of.call_count < 60
        keys, cursor = keys + list(page.keys), page.cursor
        for name in random.sample(crowd, 10):  # down, or up again
            if entry := store.hot_index.get(key(name), slot):
                world.shard.tiering.demote(entry, slot, world.now)
            else:
                world.store(name, b"v")
    assert sorted(keys) == sorted(map(key, crowd))


def test_a_prefix_of_a_crowded_slot_is_deleted_and_the_parts_are_freed(crowd: list[str]) -> None:
    world = ShardUnderTest()
    for name in crowd:
        world.store(name, b"v")
    world.tick()
    rows = world.shard.store.hot_index.positions[slot_of(key("{tag}"))]
    assert isinstance(rows, hot.LargeSlot)
    world.ask(DeletePrefix(key("{tag}1"), 0))
    world.tick(hot.KEPT_S, times=3)
    assert not world.shard.store.tombstones.count
    assert rows.keys() == {key(name) for name in crowd if name[5] != "1"}
    assert not rows._buckets  # noqa: SLF001 - only memory shows it


@pytest.mark.slow
def test_a_key_that_moves_between_tiers_during_a_scan_is_listed_once() -> None:
    world = ShardUnderTest(settings(cold=64 * MiB), is_alone=True)
    fill(world, 100)
    keys, cursor = list[bytes](), 0
    while cursor >= 0:
        page = world.ask(Scan(b"\0", cursor, 1))
        assert isinstance(page, Page)
        keys, cursor = keys + list(page.keys), page.cursor
        world.store(f"other {len(keys) % 20}", noise(0))
        for _ in range(2):
            world.get(len(keys) * 7 % 100)
    assert sorted(k for k in keys if b"other" not in k) == sorted(map(key, range(100)))


@pytest.mark.parametrize("what", ["drained", "touched and demoted"])
def test_a_key_that_leaves_hot_while_its_page_waits_for_the_disk_is_listed(what: str) -> None:
    world = only(Tier.COLD)
    world.store("on disk", b"v")
    for tier in (Tier.HOT, Tier.WARM):
        world.recover(tier)
    world.store("k", b"v", ttl=0.1)
    world.hold_cold = True
    rid = world.send(Scan(b"\0", 0, PAGE_ENTRIES))
    if what == "drained":
        world.set_tier(Tier.HOT, admin=AdminState.DRAINING)
        world.tick(times=3)
    else:
        world.ask(Touch((key("k"),), 60.0))
        entry = world.shard.store.hot_index.get(key("k"), slot := slot_of(key("k")))
        assert entry is not None
        world.shard.tiering.demote(entry, slot, world.now)
        world.now += 0.2
    assert (world.place("k"), rid in world.answers) == ("warm", False)
    world.release_cold()
    page = world.answers[rid][1]
    assert isinstance(page, Page)
    assert set(page.keys) == {key("k"), key("on disk")}


def test_a_scan_reads_nothing_of_other_namespaces() -> None:
    world = only(Tier.COLD)
    fill(world, 50)
    world.ask(put(mine := namespaced_key(b"ns", b"k")), b"v")
    assert [k for page in all_pages(world, mine[:-1], 100) for k in page.keys] == [mine]
    assert [len(c.numbers) for c in world.cold.log if isinstance(c, ColdRead)] == [1]


@pytest.mark.parametrize("tier", TIERS)
def test_a_key_that_a_scan_could_not_list_comes_back_with_its_tier(tier: Tier) -> None:
    world = only(tier)
    world.store("k", b"v")
    world.fail(tier)
    assert [page.keys for page in all_pages(world, b"\0", 100)] == [()]
    world.recover(tier, keep=True)
    assert world.get("k") == b"v"
    assert counter(world, "unreadable") == 0


@pytest.mark.parametrize(
    "asked",
    [
        Scan(b"\0", -2, 10),
        Scan(b"\0", 2**62, 10),
        DeletePrefix(b"\0", -2),
    ],
)
def test_an_impossible_cursor_is_refused(asked: Scan | DeletePrefix) -> None:
    world = ShardUnderTest()
    assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST


@pytest.mark.parametrize("tier", TIERS)
@pytest.mark.parametrize("prefix", [b"\0", b"\0user"], ids=["namespace", "prefix"])
def test_a_prefix_is_gone_before_anything_is_read_and_later_writes_stay(
    tier: Tier, prefix: bytes
) -> None:
    world = only(tier)
    for name in ("user 1", "user 2"):
        world.store(name, b"old")
    world.ask(put(other := namespaced_key(b"ns", b"user 1")), b"v")
    world.hold_cold = True
    first = world.ask(DeletePrefix(prefix, 0))
    world.hold_cold = False
    assert world.get("user 1") is None
    world.store("user 2", b"new")
    world.tick(times=3)
    assert (world.get("user 2"), counter(world, "prefix_marks")) == (b"new", 0)
    assert [k for page in all_pages(world, other, 10) for k in page.keys] == [other]
    assert isinstance(first, Count)
    assert world.ask(DeletePrefix(prefix, first.cursor)) == Count(2, -1)


def test_too_many_marks_slow_the_caller_and_lose_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clears, "MAX_TOMBSTONES", 4)
    world = only(Tier.COLD)
    fill(world, 10)
    world.hold_cold = True
    rids = [world.send(DeletePrefix(key(f"user {number}"), 0)) for number in range(5)]
    assert [world.answers[rid][0] for rid in rids] == [Status.OK] * 4 + [Status.RETRY]
    world.hold_cold = False
    world.run()
    assert counter(world, "prefix_marks") == 0
    assert all(world.get(number) == noise(number) for number in range(10))


def test_a_mark_outlasts_a_disk_that_is_out() -> None:
    world = only(Tier.COLD)
    fill(world, 3)
    world.fail(Tier.COLD)
    world.ask(DeletePrefix(key(1), 0))
    world.tick(RESCAN_INTERVAL_S, 2)
    assert counter(world, "prefix_marks") == 1
    world.recover(Tier.COLD, keep=True)
    assert [world.get(number) for number in range(3)] == [noise(0), None, noise(2)]
    world.tick(RESCAN_INTERVAL_S, 2)
    assert (counter(world, "prefix_marks"), world.get(1)) == (0, None)


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> ShardUnderTest:
    """A node with room for four marks, whose entries are on a disk that is out."""
    for module in (clears, sweep, verbs):
        monkeypatch.setattr(module, "MAX_TOMBSTONES", 4)
    world = only(Tier.COLD)
    fill(world, 3)
    world.fail(Tier.COLD)
    return world


def test_a_dead_disk_whose_entries_have_copies_does_not_stop_prefix_deletes(
    outage: ShardUnderTest,
) -> None:
    outage.shard.store.is_absent_data_replicated = True
    for number in range(10):
        outage.ask(DeletePrefix(key(f"user {number}"), 0))


@pytest.mark.parametrize(("glob", "taken"), [("*", 4), ("*x", 2)])
def test_deletes_are_refused_before_they_cost_a_last_copy(
    outage: ShardUnderTest, glob: str, taken: int
) -> None:
    selectors = [Selection(key(f"user {number}"), glob).encode() for number in range(taken + 1)]
    rids = [outage.send(DeletePrefix(selector, 0)) for selector in selectors]
    assert [outage.answers[rid][0] for rid in rids] == [Status.OK] * taken + [Status.RETRY]
    outage.recover(Tier.COLD, keep=True)
    assert all(outage.get(number) == noise(number) for number in range(3))


def use_up_marks(world: ShardUnderTest, namespace: bytes = b"") -> None:
    for number in range(4):
        world.ask(DeletePrefix(namespaced_key(namespace, b"user %d" % number), 0))


@pytest.mark.parametrize("selector", [namespaced_key(b"other", b""), EVERYTHING])
def test_marks_that_wait_for_a_disk_hold_up_only_their_namespace(
    outage: ShardUnderTest, selector: bytes
) -> None:
    use_up_marks(outage)
    outage.ask(DeletePrefix(selector, 0))


def test_the_waiting_marks_of_all_namespaces_have_a_limit(outage: ShardUnderTest) -> None:
    outage.recover(Tier.COLD, keep=True)
    outage.ask(Store(0, (namespaced_key(b"other", b"k"),), (1,), b"\0", (None,)), b"v")
    outage.fail(Tier.COLD)
    use_up_marks(outage)
    use_up_marks(outage, b"other")
    assert outage.answers[outage.send(DeletePrefix(EVERYTHING, 0))][0] is Status.RETRY


def test_repeated_deletes_and_those_of_readable_slots_use_up_no_marks(
    outage: ShardUnderTest,
) -> None:
    for number in range(10):
        outage.ask(DeletePrefix(key("user"), 0))
        outage.ask(DeletePrefix(key(f"{{group {number}}}"), 0))
    assert counter(outage, "prefix_marks") == 1


def test_a_prefix_delete_counts_only_entries_that_could_be_read() -> None:
    world = ShardUnderTest()
    for number in range(300):
        world.store(number, b"v", ttl=1.0 if number < 100 else None)
    world.now += 2
    count, cursor = 0, 0
    while cursor >= 0:
        counted = world.ask(DeletePrefix(b"\0", cursor))
        assert isinstance(counted, Count)
        count, cursor = count + counted.count, counted.cursor
    assert count == 200
    assert world.shard.store.hot_index.count == 0
