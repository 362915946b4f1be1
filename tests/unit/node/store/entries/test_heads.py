"""Keys and heads are read without their values, in every tier."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.harness.memory_parts import PIECE, Nodes, make, three, value
from tests.unit.node.shard_world import ShardUnderTest, key, settings
from tiercluster.cluster.protocol.messages import Peek, Scan
from tiercluster.node.cold.log import HEADER, BlockLog, path_of
from tiercluster.node.common.blocks import (
    MAX_PREAMBLE_BYTES,
    Packer,
    Record,
    preamble_for,
    record_of,
)
from tiercluster.node.common.failures import Failure
from tiercluster.node.settings import MiB
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.operations.operations import GetOp
from tiercluster.values.encodings import ENVELOPE, MANIFEST, RAW
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.keys import namespaced_key
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES

__all__ = ["make", "three"]

LARGE = Random(1).randbytes(100_000)
TAGGED = Metadata(tokens=((bytes(16), b"8 bytes!"),))
HEAD = in_envelope(b"", RAW, TAGGED)
RECORD = Record(b"\0key", 7, ENVELOPE, HEAD + LARGE)


def log_with(directory: Path, *records: Record) -> BlockLog:
    log = BlockLog(str(directory), 1, Faults(lambda _: None))
    log.append([(1, Packer().pack(records))], MiB)
    log.close()
    return log


def read(log: BlockLog, *, metadata_only: bool) -> Record | None:
    blocks, _ = log.read([1], metadata_only=metadata_only)
    log.close()
    return record_of(*Packer().cut(blocks, [0], metadata_only))


def test_the_log_reads_only_the_start_of_a_large_block_for_its_head(tmp_path: Path) -> None:
    log = log_with(tmp_path, RECORD)
    assert read(log, metadata_only=False) == RECORD
    with open(path_of(str(tmp_path), log.segments[0]), "r+b") as file:
        file.truncate(HEADER.size + MAX_PREAMBLE_BYTES)
    assert read(log, metadata_only=True) == RECORD._replace(value=HEAD)
    assert read(log, metadata_only=False) is None


def test_a_long_block_of_several_entries_is_read_whole(tmp_path: Path) -> None:
    records = Record(b"\0a", 1, RAW, LARGE[:8000]), Record(b"\0b", 2, RAW, LARGE[-8000:])
    assert read(log_with(tmp_path, *records), metadata_only=True) == Record(b"\0a", 1, RAW, b"")


def test_a_head_that_is_damaged_or_of_another_store_is_not_read(tmp_path: Path) -> None:
    log = log_with(tmp_path, RECORD)
    assert read(BlockLog(str(tmp_path), 2, Faults(print), log.segments), metadata_only=True) is None
    damaged = Packer().pack([RECORD]).replace(b"key", b"kay", 1)
    assert isinstance(Packer().unpack(damaged, metadata_only=True), Failure)


def test_the_longest_front_fits_the_start_that_is_read() -> None:
    longest = namespaced_key(b"n" * MAX_NAMESPACE_BYTES, b"k" * MAX_KEY_BYTES)
    forged = in_envelope(LARGE, MANIFEST, TAGGED)
    assert len(preamble_for(Record(longest, 1, ENVELOPE, forged))) <= MAX_PREAMBLE_BYTES


def test_the_pages_of_a_scan_do_not_depend_on_the_size_of_values() -> None:
    world = ShardUnderTest(settings(cold=64 * MiB), is_alone=True)
    for number in range(8):
        world.store(number, bytes(MiB))
        world.tick()
    assert world.place(0) == "cold"
    page = world.ask(Scan(key(""), 0, 1000))
    assert (len(page.keys), page.cursor) == (8, -1)


@pytest.mark.parametrize("size", [10, MiB])
def test_a_peek_has_the_head_of_an_envelope_wherever_it_is(size: int) -> None:
    world = ShardUnderTest(settings(cold=64 * MiB), is_alone=True)
    world.store("tagged", HEAD + bytes(size), flags=ENVELOPE)
    world.store("plain", bytes(size))
    world.tick()
    peeked = world.ask(Peek((key("tagged"), key("plain")), with_heads=True))
    assert peeked.heads == (HEAD, b"")


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 20 * PIECE])
def test_exists_fetches_no_tagged_value(three: Nodes, size: int) -> None:
    three.set("k", value(1, size), None, "tag")
    three.steps.clear()
    assert three.has("k")
    assert not [step for step in three.steps if isinstance(step, GetOp) and key("k") in step.keys]
    three.run(three.api.tags.invalidate("tag"))
    assert not three.has("k")
