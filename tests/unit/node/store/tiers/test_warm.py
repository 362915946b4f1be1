"""Blocks in memory: the oldest goes first, whatever has become of its entries."""

from __future__ import annotations

from tiercluster.node.common.blocks import Packer, Record
from tiercluster.node.store.tiers.warm import Blocks, Numbers


def record(name: bytes, size: int = 10) -> Record:
    return Record(name, 1, 0, bytes(size))


def test_blocks_are_kept_in_the_order_in_which_they_were_opened() -> None:
    blocks = Blocks(Packer(), Numbers(), block_bytes=1000)
    addresses = [blocks.add(record(b"%d" % i, 600)) for i in range(5)]
    assert list(blocks.by_number) == sorted({address >> 6 for address in addresses})
    assert [blocks.remove(blocks.first).live.bit_count() for _ in range(3)] == [2, 2, 1]
    assert (blocks.live, blocks.size_bytes) == (0, 0)


def test_a_block_goes_with_its_last_entry_even_if_it_is_open() -> None:
    blocks = Blocks(Packer(), Numbers())
    addresses = [blocks.add(record(b"a")), blocks.add(record(b"b"))]
    assert [blocks.release(addresses[at]) for at in (0, 0, 1)] == [True, False, True]
    assert (blocks.live, blocks.size_bytes, blocks.by_number) == (0, 0, {})


def test_a_large_value_shares_its_block_with_no_other() -> None:
    blocks = Blocks(Packer(), Numbers(), block_bytes=1000)
    small, large, other = (blocks.add(record(b"k", size)) for size in (10, 1000, 20))
    assert small >> 6 == other >> 6 != large >> 6
    assert blocks.read(large) == record(b"k", 1000)
