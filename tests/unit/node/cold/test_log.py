"""The log of blocks: reads and removals; a failed write leaves nothing behind."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tiercluster.node.cold import log as log_module
from tiercluster.node.cold.disk import Damaged
from tiercluster.node.cold.log import HEADER, MIN_SEGMENT_BYTES, Block, BlockLog, Segment, path_of
from tiercluster.node.store.tables.log_table import HEADER_BYTES

from .store_calls import no_faults

MiB = 2**20
ROOM = 100 * MiB


@pytest.fixture
def log(tmp_path: Path) -> Iterator[BlockLog]:
    log = BlockLog(str(tmp_path), 1, no_faults())
    yield log
    log.close()


def test_the_shard_reckons_with_the_size_that_a_header_has() -> None:
    assert HEADER.size == HEADER_BYTES


def blocks(numbers: range, size: int = 1000) -> list[Block]:
    return [(number, b"%d" % number * size) for number in numbers]


def on_disk(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.glob("*.blocks"))


def test_blocks_are_found_by_their_numbers_whatever_the_gaps(log: BlockLog) -> None:
    log.append([(3, b"three"), (70, b"")], ROOM)
    log.append([(2**40, b"far")], ROOM)
    found, damage = log.read([2**40, 3, 70, 4, 0, 2**50])
    assert found == [b"far", b"three", b"", None, None, None]
    assert not damage
    assert log.oldest == 3


def test_numbers_out_of_order_in_one_command_are_an_error(log: BlockLog) -> None:
    for wrong in ([(8, b""), (7, b"")], [(8, b""), (8, b"")], [(2**64, b"")]):
        with pytest.raises(ValueError, match="must grow"):
            log.append(wrong, ROOM)


def test_blocks_that_come_late_or_again_are_found_among_the_others(
    log: BlockLog, tmp_path: Path
) -> None:
    log.append([(n, b"first") for n in (1, 2, 8, 9)], ROOM)
    log.append([(2, b"first"), (4, b"late"), (5, b"late")], ROOM)
    log.append([(n, b"new") for n in (10, 11)], ROOM)
    log.append([(3, b"late, too"), (9, b"first"), (10, b"new")], ROOM)
    size = log.size_bytes
    with pytest.raises(Damaged, match="block 4 already exists"):
        log.append([(4, b"another"), (12, b"")], ROOM)
    assert log.size_bytes == size
    texts = [
        b"first",
        b"first",
        b"late, too",
        b"late",
        b"late",
        None,
        None,
        b"first",
        b"first",
        b"new",
        b"new",
        None,
    ]
    assert log.read(range(1, 13))[0] == texts
    log = BlockLog(str(tmp_path), 1, no_faults(), log.segments)
    assert log.read(range(1, 13))[0] == texts
    log.close()


@pytest.mark.slow
def test_the_oldest_segments_go_and_the_store_stays_within_its_capacity(
    log: BlockLog, tmp_path: Path
) -> None:
    for first in range(0, 4000, 10):
        log.append(blocks(range(first, first + 10), 200), MiB)
        assert on_disk(tmp_path) == log.size_bytes <= MiB
    assert log.size_bytes > MiB - 2 * MIN_SEGMENT_BYTES
    kept = log.read(range(log.oldest, 4000))[0]
    assert None not in kept
    assert log.read([log.oldest - 1])[0] == [None]
    log.append([], 100_000)
    assert log.size_bytes <= 100_000
    log.append(blocks(range(5000, 5001), 250_000), MiB)  # more than a whole segment
    assert log.read([5000])[0][0] == b"5000" * 250_000
    assert log.size_bytes <= MiB


def test_a_write_that_fails_or_is_short_leaves_nothing(
    log: BlockLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    log.append(blocks(range(3)), ROOM)
    real = os.pwrite

    def full(fd: int, data: memoryview, at: int) -> int:
        if len(data) < 2000:
            raise OSError(errno.ENOSPC, "full")
        return real(fd, data[:-1500], at)

    monkeypatch.setattr(os, "pwrite", full)
    size = log.size_bytes
    with pytest.raises(OSError, match="full"):
        log.append(blocks(range(3, 9)), ROOM)
    assert log.size_bytes == size
    assert log.read(range(9))[0] == [*(content for _, content in blocks(range(3))), *[None] * 6]
    monkeypatch.setattr(os, "pwrite", real)
    log.append([(3, b"again")], ROOM)
    assert log.read([2, 3, 4])[0] == [b"2" * 1000, b"again", None]


def test_a_first_write_that_fails_does_not_fix_the_numbers(
    log: BlockLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(os, "pwrite", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            log.append([(9, b"")], ROOM)
    log.append([(5, b"five")], ROOM)
    assert log.read([5, 9])[0] == [b"five", None]


def test_a_damaged_block_is_reported_and_spoils_no_other(log: BlockLog, tmp_path: Path) -> None:
    log.append(blocks(range(10)), ROOM)
    file = path_of(str(tmp_path), log.segments[0])
    with open(file, "r+b") as disk:
        disk.seek(4 * (1000 + HEADER.size) - 1)
        disk.write(b"!")  # the last byte of block 3
    found, damage = log.read(range(10))
    assert [n for n, content in enumerate(found) if content is None] == [3]
    assert "block 3" in damage
    os.truncate(file, 8 * (1000 + HEADER.size))
    assert log.read([7, 8])[0] == [b"7" * 1000, None]


def test_a_block_of_another_store_is_not_taken_for_one_of_this(
    log: BlockLog, tmp_path: Path
) -> None:
    """After a crash, a block that was never written back may hold the disk's earlier contents."""
    log.append([(1, b"of old")], ROOM)
    other = BlockLog(str(tmp_path), 2, no_faults(), log.segments)
    assert other.read([1])[0] == [None]
    other.close()


def test_a_file_that_somebody_removed_is_damage_and_does_not_stop_the_log(
    log: BlockLog, tmp_path: Path
) -> None:
    log.append(blocks(range(100)), MiB)
    log.append(blocks(range(100, 200)), MiB)
    log.close()
    os.unlink(path_of(str(tmp_path), log.segments[0]))
    found, damage = log.read([0, 150])
    assert found == [None, b"150" * 1000]
    assert "not there" in damage
    log.append(blocks(range(200, 201), 300_000), MiB)
    assert log.read([200])[0][0] is not None


def test_many_segments_need_few_descriptors(
    log: BlockLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "MAX_OPEN", 4)
    before = len(os.listdir("/dev/fd"))
    for number in range(30):
        log.append([(number, b"%d" % number * 60_000)], 4 * MiB)
    assert len(log.segments) > 10
    assert all(log.read(range(30))[0])
    log.finish()
    assert len(os.listdir("/dev/fd")) <= before + 4


def test_a_write_that_the_disk_lost_fails_a_later_one_once(
    log: BlockLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose(fd: int) -> None:
        raise OSError(errno.EIO, "lost")

    log.append([(1, b"x")], ROOM)
    monkeypatch.setattr(os, "fsync", lose)
    with pytest.raises(OSError, match="lost"):
        log.finish()
    log.append([(2, b"x")], ROOM)


def test_a_table_takes_eight_bytes_a_block() -> None:
    segment = Segment(1)
    segment.add([(number, b"") for number in range(100_000)])
    assert sum(column.itemsize for column in segment.columns) == 8
    assert segment.find(99_999) == (99_999 * HEADER.size, HEADER.size)


def test_a_python_without_nonblocking_reads_finds_the_same_blocks(
    log: BlockLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    log.append([(1, b"one"), (2, b"two")], ROOM)
    assert log.read([2, 1]) == ([b"two", b"one"], None)


def test_a_log_that_was_trimmed_to_nothing_goes_on(log: BlockLog) -> None:
    log.append([(1, bytes(2**19))], 2**30)
    log.append([], 0)
    log.append([(2, bytes(2**20))], 2**30)
    log.finish()
    assert (log.oldest, log.find(1)) == (2, None)


def test_a_write_that_fills_the_disk_gives_the_room_back(
    log: BlockLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill(fd: int, data: bytes, at: int) -> None:
        os.pwrite(fd, data[: len(data) // 2], at)
        raise OSError(errno.ENOSPC, "full")

    log.append(blocks(range(1, 4)), ROOM)
    monkeypatch.setattr(log_module, "write_all", fill)
    for size in (1000, MiB):  # into the newest segment, and into a new one
        with pytest.raises(OSError, match="full"):
            log.append(blocks(range(4, 5), size), ROOM)
        assert on_disk(tmp_path) == log.size_bytes > 0
