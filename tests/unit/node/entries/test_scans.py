"""SCAN and DELETE_PREFIX: pages, cursors and counts."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import World, key
from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import Count, DeletePrefix, Page, Scan, Status, Store, wire_key
from tiercluster.node.entries import scans
from tiercluster.node.entries.directory import BUCKET_SHIFT


def all_pages(world: World, prefix: bytes, limit: int) -> list[Page]:
    pages: list[Page] = []
    cursor = 0
    while cursor >= 0:
        page = world.ask(Scan(prefix, cursor, limit))
        assert isinstance(page, Page)
        pages.append(page)
        cursor = page.cursor
    return pages


def test_a_scan_gives_each_key_of_its_prefix_once() -> None:
    world = World()
    for number in range(500):
        world.store(number, b"v")
    other = wire_key(b"ns", b"1")
    world.ask(Store(0, (other,), (1,), b"\0", (None,)), b"v")
    pages = all_pages(world, b"\0", 50)
    keys = [k for page in pages for k in page.keys]
    assert sorted(keys) == sorted(key(number) for number in range(500))
    assert len(pages) >= 9
    assert [k for p in all_pages(world, wire_key(b"ns", b""), 50) for k in p.keys] == [other]


def test_a_bucket_with_very_many_keys_is_given_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    directory = world.shard._store.directory
    names = [n for n in range(40_000) if _bucket(n) == 0]
    monkeypatch.setattr(scans, "ENTRIES_A_CALL", len(names) - 1)
    for name in names:
        world.store(name, b"")
    assert len(directory.buckets[0]) > scans.ENTRIES_A_CALL
    pages = all_pages(world, b"\0", 1)
    assert sorted(k for p in pages for k in p.keys) == sorted(key(n) for n in names)
    assert max(len(p.keys) for p in pages) < len(names) // 4


def _bucket(name: int) -> int:
    return slot_of(key(name)) >> BUCKET_SHIFT


@pytest.mark.parametrize("cursor", [-2, 256 * 64 + 2, 2**62])
def test_a_cursor_that_was_never_given_is_refused(cursor: int) -> None:
    world = World()
    assert world.answers[world.send(Scan(b"", cursor, 10))][0] is Status.BAD_REQUEST
    assert world.answers[world.send(DeletePrefix(b"", cursor))][0] is Status.BAD_REQUEST


def test_deleting_a_prefix_counts_what_could_be_read() -> None:
    world = World()
    for number in range(300):
        world.store(number, b"v", ttl=1.0 if number < 100 else None)
    world.now += 2
    count, cursor = 0, 0
    while cursor >= 0:
        counted = world.ask(DeletePrefix(b"\0", cursor))
        assert isinstance(counted, Count)
        count, cursor = count + counted.count, counted.cursor
    assert count == 200
    assert world.shard._store.directory.count == 0
