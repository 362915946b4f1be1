"""Scans and prefix deletes read only the entries that have the stem of their prefix."""

from __future__ import annotations

from random import Random

import pytest

from tests.harness.seeds import seeds
from tests.unit.node.shard_world import ShardUnderTest, key, only
from tiercluster.cluster.protocol.messages import Count, DeletePrefix, Page, Scan
from tiercluster.node.store.entries import walk
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.sweep import SLOTS_PER_FILTER_REBUILD, ExpirySweep
from tiercluster.node.store.tables import packed_index
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KeyHashes
from tiercluster.node.store.tables.packed_index import PackedIndex, has_stem
from tiercluster.node.store.tables.stem_filters import StemFilters
from tiercluster.node.store.tiers.warm import Numbers
from tiercluster.operations.key_slots import SLOTS
from tiercluster.operations.stems import stem_of
from tiercluster.tiermap import Tier
from tiercluster.values.keys import CATALOG, namespaced_key

RARE = [key(f"rare:{number}") for number in range(3)]


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The entries that were fetched from below the hot tier."""
    fetched: list[object] = []
    start = BlockReads.start

    def note_and_start(self: BlockReads, reading: Reading, now: float) -> None:
        fetched.extend(reading.locations)
        start(self, reading, now)

    monkeypatch.setattr(BlockReads, "start", note_and_start)
    return fetched


@pytest.fixture
def world() -> ShardUnderTest:
    world = only(Tier.WARM)
    for number in range(100):
        world.store(f"busy:{number}", b"v")
        world.store(f"plain {number}", b"v")
    for number in range(len(RARE)):
        world.store(f"rare:{number}", b"v")
    return world


def scan(world: ShardUnderTest, prefix: bytes, skipped: tuple[bytes, ...] = ()) -> list[bytes]:
    keys: list[bytes] = []
    cursor = 0
    while cursor >= 0:
        page = world.ask(Scan(prefix, cursor, 1000, skipped))
        assert isinstance(page, Page)
        keys += page.keys
        cursor = page.cursor
    return sorted(keys)


def test_a_scan_reads_no_entry_with_another_stem(
    world: ShardUnderTest, reads: list[object]
) -> None:
    assert scan(world, key("rare:")) == RARE
    assert len(reads) == len(RARE)
    assert scan(world, key("ra")) == RARE


def test_a_scan_reads_no_entry_with_a_skipped_stem(
    world: ShardUnderTest, reads: list[object]
) -> None:
    keys = scan(world, key(""), skipped=(key("busy:"),))
    assert len(keys) == len(reads) == 100 + len(RARE)


def test_a_prefix_delete_reads_no_entry_with_another_stem(
    world: ShardUnderTest, reads: list[object]
) -> None:
    deleted_count = 0
    cursor = 0
    while cursor >= 0:
        count = world.ask(DeletePrefix(key("rare:"), cursor))
        assert isinstance(count, Count)
        deleted_count += count.count
        cursor = count.cursor

    assert deleted_count == len(reads) == len(RARE)
    assert len(scan(world, key(""))) == 200


@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM])
def test_a_scan_takes_no_more_pages_beside_many_keys_with_another_stem(
    tier: Tier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(walk, "PAGE_CHECKS", 50)
    world = only(tier)
    for number in range(300):
        world.store(f"busy:{number}", b"v")
    world.store("rare:0", b"v")

    assert world.ask(Scan(key("rare:"), 0, 1000, ())) == Page(keys=(RARE[0],), cursor=-1)


def test_the_sweep_forgets_only_the_stems_that_have_left_the_hot_tier() -> None:
    world = only(Tier.HOT)
    for name in "gone:{x}", "kept:{x}":
        world.store(name, b"v")
    world.delete("gone:{x}")

    sweep = ExpirySweep(world.shard.store)
    for _ in range(SLOTS * SLOTS_PER_FILTER_REBUILD):
        sweep.sweep_slot(world.now)

    assert world.shard.store.hot_index.stems.select_slots(key("gone:"), range(SLOTS)) == set()
    assert scan(world, key("kept:")) == [key("kept:{x}")]


@pytest.mark.parametrize("seed", seeds(3, 30))
def test_a_filter_has_the_stem_of_each_key_in_its_slot(seed: int) -> None:
    chance = Random(seed)
    filters = StemFilters()
    for _ in range(200):
        namespace = chance.choice([b"", b"a:{b", CATALOG])
        added = namespaced_key(namespace, bytes(chance.choices(b"a:{", k=4)))
        slot = chance.randrange(SLOTS)
        filters.add(added, slot)

        stem = stem_of(added)
        assert stem is None or filters.select_slots(stem, [slot]) == {slot}


def test_stems_are_learned_again_after_a_restart(
    world: ShardUnderTest, reads: list[object]
) -> None:
    index = world.shard.store.packed.index
    leaves = dict(index.leaves)
    index.count = 0
    index.adopt(leaves, shift_s=0.0)

    assert scan(world, key("rare:")) == RARE
    assert len(reads) == 200 + len(RARE)
    reads.clear()
    assert scan(world, key("rare:")) == RARE
    assert len(reads) == len(RARE)


@pytest.mark.parametrize("seed", seeds(3, 30))
def test_each_key_has_the_stem_of_its_prefixes(seed: int) -> None:
    chance = Random(seed)
    for namespace in (b"", b"a:{b", CATALOG) * 50:
        whole = namespaced_key(namespace, bytes(chance.choices(b"ab:{}", k=8)))
        stems = {stem_of(whole[:end]) for end in range(len(whole) + 1)}
        assert stems <= {None, stem_of(whole)}


@pytest.mark.parametrize("seed", seeds(3, 30))
def test_stems_stay_with_their_entries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packed_index, "MAX_LEAF_ENTRIES", 8)
    chance = Random(seed)
    numbers = Numbers()
    numbers.skip_to(1000)
    index = PackedIndex(numbers, KeyHashes())
    keys_by_address = {}

    for address in range(1, 300):
        chosen = key(f"{chance.choice('abc')}:{chance.randrange(30)}")
        keys_by_address[address] = chosen
        if chance.random() < 0.7:
            index.put(chosen, 0, address, expires=chance.choice([1.0, 9.0]))
        elif chance.random() < 0.8:
            index.remove(chosen, 0)
        elif index.leaves:
            index.prune(0, chance.choice(index.leaves[0]), 2.0, range(1001), lambda _: False)

        addresses = [address for _, address, _ in index.entries(0, ALL_KEY_HASHES)]
        has_a = any(keys_by_address[address].startswith(key("a:")) for address in addresses)
        assert index.may_have_stem(0, key("a:")) == has_a
        picked = index.entries(0, ALL_KEY_HASHES, has_stem(key("a:")))
        assert [address for _, address, _ in picked] == [
            address for address in addresses if keys_by_address[address].startswith(key("a:"))
        ]
