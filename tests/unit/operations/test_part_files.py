"""The file of a part gives its own bytes or an error, whatever has happened to it."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from tests.harness.small_parts import small_parts
from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.operations import part_files
from tiercluster.operations.part_files import CHECKSUM_BYTES, DamagedFile, PartFile, file_bytes
from tiercluster.operations.parts import Part, pieces, read_part
from tiercluster.platforms import memory

PIECE = 16
CONTENT = Random(1).randbytes(2 * PIECE + 5)
PART = Part(b"i" * 16, 1, 4 * PIECE, len(CONTENT), b"\0key")
CHECKED_BYTES = len(CONTENT) + 3 * CHECKSUM_BYTES

Load = Callable[[PartFile], bytes]


def read(file: PartFile) -> bytes:
    whole = memoryview(bytearray(len(CONTENT)))
    for start in pieces(0, len(CONTENT)):
        file.read(start, whole[start : start + PIECE])
    return bytes(whole)


def mapped(file: PartFile) -> bytes:
    return bytes(file.map(False))


both_ways = pytest.mark.parametrize("load", [read, mapped])


@pytest.fixture
def descriptor(tmp_path: Path) -> Iterator[int]:
    with (tmp_path / "part").open("w+b") as opened:
        yield opened.fileno()


@pytest.fixture
def file(descriptor: int) -> Iterator[PartFile]:
    with small_parts(PIECE):
        (file := PartFile(PART, descriptor)).allocate()
        for start in reversed(pieces(0, len(CONTENT))):
            file.write(start, (CONTENT[start : start + 3], b"", CONTENT[start + 3 : start + PIECE]))
        yield file


def test_a_file_has_its_bytes_and_describes_itself(file: PartFile) -> None:
    raw = os.pread(file.descriptor, 1000, 0)
    assert (read(file), mapped(file), len(raw)) == (CONTENT, CONTENT, file_bytes(PART))
    assert read_part(raw[-2 - int.from_bytes(raw[-2:]) : -2]) == PART


@both_ways
def test_a_wrong_bit_in_any_piece_or_checksum_is_found(file: PartFile, load: Load) -> None:
    for at, good in enumerate(os.pread(file.descriptor, CHECKED_BYTES, 0)):
        os.pwrite(file.descriptor, bytes([good ^ 1]), at)
        with pytest.raises(DamagedFile):
            load(file)
        os.pwrite(file.descriptor, bytes([good]), at)


@pytest.mark.parametrize(
    "start",
    [lambda run, _: run(), Mock(), Mock(side_effect=RuntimeError)],
    ids=["is quicker", "never runs", "cannot start"],
)
def test_each_piece_is_verified_once_if_the_second_thread(
    file: PartFile, monkeypatch: pytest.MonkeyPatch, start: Callable[..., None]
) -> None:
    monkeypatch.setattr(part_files, "MIN_TWO_THREADS_BYTES", len(CONTENT))
    monkeypatch.setattr(part_files, "_thread", threads := Mock(start_new_thread=Mock(wraps=start)))
    monkeypatch.setattr(part_files, "xxh3_64_digest", sums := Mock(wraps=part_files.xxh3_64_digest))
    assert (mapped(file), threads.start_new_thread.call_count, sums.call_count) == (CONTENT, 1, 3)
    test_a_wrong_bit_in_any_piece_or_checksum_is_found(file, mapped)


@both_ways
def test_a_file_that_is_cut_off_anywhere_is_damaged(file: PartFile, load: Load) -> None:
    for size_bytes in reversed(range(CHECKED_BYTES)):
        os.ftruncate(file.descriptor, size_bytes)
        with pytest.raises(DamagedFile):
            load(file)


@both_ways
def test_the_file_of_another_part_is_damaged(file: PartFile, load: Load) -> None:
    for change in ({"id": b"j" * 16}, {"number": 2}, {"offset": 0}, {"key": b"\0kez"}):
        with pytest.raises(DamagedFile):
            load(PartFile(PART._replace(**change), file.descriptor))


@both_ways
def test_a_piece_at_the_wrong_place_is_found_despite_its_checksum(
    file: PartFile, load: Load
) -> None:
    for at, size_bytes in ((0, PIECE), (len(CONTENT), CHECKSUM_BYTES)):
        os.pwrite(file.descriptor, os.pread(file.descriptor, size_bytes, at), at + size_bytes)
    with pytest.raises(DamagedFile):
        load(file)


@both_ways
def test_a_file_that_was_never_written_is_damaged(descriptor: int, load: Load) -> None:
    (file := PartFile(PART, descriptor)).allocate()
    with pytest.raises(DamagedFile):
        load(file)


def test_a_write_to_a_mapping_reaches_neither_the_file_nor_another(file: PartFile) -> None:
    ours, other = file.map(True), file.map(False)
    ours[0] ^= 1
    assert (other.readonly, other, read(file)) == (True, CONTENT, CONTENT)


@pytest.mark.linux
def test_the_space_is_allocated_first_if_the_file_system_can(
    descriptor: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := PartFile(PART._replace(size_bytes=2**17), descriptor)).allocate()
    assert 512 * os.fstat(descriptor).st_blocks > 2**17
    errors = [OSError(errno.EOPNOTSUPP, "unsupported"), OSError(errno.ENOSPC, "full")]
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=errors))
    file.allocate()
    with pytest.raises(OSError, match="full"):
        file.allocate()


@pytest.mark.parametrize("gathered", [1, 1024])
def test_several_pieces_are_written_at_once_even_if_a_write_is_short(
    descriptor: int, gathered: int
) -> None:
    with small_parts(PIECE, (part_files, "MAX_BUFFERS_PER_WRITE", gathered)):
        (file := PartFile(PART, descriptor)).allocate()
        file.write(0, [CONTENT[at : at + 7] for at in range(0, len(CONTENT), 7)])
        assert read(file) == CONTENT


@pytest.mark.parametrize("touches", [False, True])
@pytest.mark.parametrize("since", ["nothing", "a write", "a minute", "paged out", "many others"])
def test_a_verification_is_repeated_unless_the_pages_are_the_same(
    file: PartFile, since: str, touches: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(part_files, "is_settled", lambda status: not touches)
    monkeypatch.setattr(part_files, "_verified_until", remembered := Recent(2))
    os.utime(file.descriptor, (1, 1))
    file.map(False, touches=touches)
    monkeypatch.setattr(part_files, "_verify_from_both_ends", verify := Mock())
    if since == "a write":
        os.pwrite(file.descriptor, b"x", 0)
    elif since == "a minute":
        monkeypatch.setattr(part_files, "monotonic", lambda: monotonic() + part_files.VERIFIED_S)
    elif since == "paged out":  # a file system in memory would never do it
        monkeypatch.setattr(memory, "_count_disk_reads", count().__next__)  # on Linux
        monkeypatch.setattr(memory, "_is_in_memory", lambda *_: False)  # elsewhere
    elif since == "many others":
        remembered.put(1, 0.0)
        remembered.put(2, 0.0)
    file.map(False, touches=touches)
    assert verify.called == (since != "nothing")


@pytest.mark.linux
def test_mapping_needs_no_system_call_that_systemd_forbids(
    file: PartFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    mincore = Mock(return_value=0)
    monkeypatch.setattr(memory._libc(), "mincore", mincore)  # noqa: SLF001 - the call is the effect
    assert (mapped(file), mincore.called) == (CONTENT, False)
