"""Compressed bytes give exactly the original, or an error, however the threads are scheduled."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
import zstandard

from tests.harness.samples import mixed, noise, prose
from tests.harness.seeds import seeds
from tiercluster.errors import CannotWrite
from tiercluster.operations import compression, compressor, decompressor
from tiercluster.operations.compression import LENGTH, Damaged, Header, estimate_stored_bytes
from tiercluster.operations.compressor import Compressor, compress
from tiercluster.operations.decompressor import DecompressedSlices, Decompressor, decompress
from tiercluster.operations.steps import Procedure, run
from tiercluster.values.encodings import COMPRESSED, ENVELOPE, MANIFEST, RAW, SIGNED
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.pieces import Deferred, Piece

FRAME = 1024
MIB = 2**20


@pytest.fixture(params=["with helpers", "alone"])
def small_frames(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compression, "FRAME_BYTES", FRAME)
    monkeypatch.setattr(compression, "MIN_THREAD_BYTES", FRAME)
    monkeypatch.setattr(compression, "_cores", lambda: 4)
    if request.param == "alone":
        for module in compressor, decompressor:
            monkeypatch.setattr(module, "start_helpers", Mock())


def finished(procedure: Procedure[Any]) -> Any:
    return run(procedure, lambda step: step.function())


def packed(buffers: Sequence[Piece], flags: int = RAW) -> bytes:
    return b"".join(finished(compress(buffers, flags)))


def cut_up(data: bytes, random: Random) -> Iterator[Piece]:
    """Yield the data as buffers and deferred pieces of random sizes, some of them empty."""
    while data:
        size = random.choice([0, 1, FRAME, random.randrange(3 * FRAME)])
        piece, data = data[:size], data[size:]
        yield random.choice([piece, memoryview(piece), Deferred.like(piece, piece.__bytes__)])


def with_frames(size_bytes: int, *frames: bytes) -> bytes:
    lengths = [LENGTH.pack(len(frame)) for frame in frames]
    body = [length + frame for length, frame in zip(lengths, frames, strict=True)]
    return b"".join([Header(RAW, size_bytes).pack(), *body, *lengths])


@pytest.mark.parametrize("seed", seeds(5, 100))
def test_any_bytes_come_back_whole_and_in_slices(small_frames: None, seed: int) -> None:
    random = Random(seed)
    data = mixed(seed, random.choice([1, FRAME, 7 * FRAME, random.randrange(1, 40 * FRAME)]))
    stored = packed(list(cut_up(data, random)))
    assert finished(decompress(stored)) == (data, RAW)

    slices = DecompressedSlices(stored)
    for _ in range(20):
        start, end = random.randrange(len(data) + 2), random.randrange(len(data) + 2)
        assert slices[start:end] == data[start:end]


@pytest.mark.parametrize("seed", seeds(3, 50))
def test_a_value_is_compressed_in_rounds_and_decompressed_as_it_arrives(
    small_frames: None, seed: int
) -> None:
    random, data = Random(seed), mixed(seed, 100 * FRAME + 1)
    source, parts = Compressor(), []
    source.feed([data], is_last=True)
    while source.has_input or source.ready_bytes:
        source.start_round(helper_count=3, wanted_bytes=5 * FRAME)
        with ThreadPoolExecutor(2) as pool:
            copies = list(pool.map(b"".join, [source.follow(), source.follow()]))
        source.finish_round()
        assert source.ready_bytes < 20 * FRAME  # a few frames more than were asked for
        parts.append(b"".join(source.take(5 * FRAME)))
        assert copies == [parts[-1]] * 2
    assert {len(part) for part in parts[:-1]} == {5 * FRAME}

    header = Header(RAW, len(data))
    assert DecompressedSlices(b"".join([header.pack(), *parts]))[:] == data
    frames = b"".join(parts)[: -header.index_bytes]

    arriving, into = memoryview(bytearray(len(frames))), memoryview(bytearray(len(data)))
    sink = Decompressor(arriving, into)
    sink.start(helper_count=3)
    arrived = 0
    while arrived < len(frames):
        end = arrived + random.randrange(3 * FRAME)
        arriving[arrived:end] = frames[arrived:end]
        sink.note_arrived(arrived := end)
        used = sink.catch_up(random.randrange(arrived + 1))
        arriving[:used] = bytes(used)  # as freeing its pages does
    sink.finish()
    assert into == data


def test_a_value_with_arrays_gets_memory_that_they_can_keep() -> None:
    data = prose(1, 100_000)
    assert not finished(decompress(packed([data], SIGNED))).data.readonly
    assert type(finished(decompress(packed([data], RAW))).data) is bytes


def test_a_value_that_changes_while_it_is_compressed_is_refused(small_frames: None) -> None:
    changed = Deferred.like(bytes(FRAME), lambda: b"x" * FRAME)
    with pytest.raises(CannotWrite, match="was changed"):
        packed([bytes(10 * FRAME), changed, bytes(10 * FRAME)])


def test_frames_that_do_not_shrink_grow_only_by_their_lengths(small_frames: None) -> None:
    assert len(packed([noise(1, 10 * FRAME)])) == compression.HEADER_BYTES + 10 * (FRAME + 8)


def test_only_data_that_shrinks_is_worth_compressing() -> None:
    text, random = prose(1, 2 * MIB), noise(1, 2 * MIB)
    assert estimate_stored_bytes([random]) is None
    assert estimate_stored_bytes([text[: compression.MIN_VALUE_BYTES - 1]]) is None
    for buffers in [text], [random, text], [text, random]:
        assert estimate_stored_bytes(buffers) == pytest.approx(len(packed(buffers)), rel=0.5)


def test_few_deferred_pieces_are_encoded_for_an_estimate() -> None:
    make = Mock(return_value=bytes(MIB))
    assert estimate_stored_bytes([Deferred(MIB, make)] * 100) < MIB
    assert make.call_count <= 8


ZEROS = zstandard.compress(bytes(FRAME))
UNSIZED = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(FRAME))
MALFORMED = {
    "no header": b"\1\0",
    "empty": with_frames(0),
    "more than declared": with_frames(FRAME, zstandard.compress(bytes(100 * MIB))),
    "less than declared": with_frames(FRAME, zstandard.compress(bytes(FRAME - 1))),
    "no size in the frame": with_frames(FRAME, UNSIZED),
    "a frame too many": with_frames(FRAME, ZEROS, ZEROS),
    "a frame too few": with_frames(2 * FRAME, ZEROS),
    "a frame that is cut off": with_frames(FRAME, ZEROS[:-1]),
    "a frame of nothing": with_frames(2 * FRAME, ZEROS, b""),
    "not Zstandard": with_frames(FRAME, b"plain text"),
    "planes of more than declared": with_frames(FRAME, b"P" + zstandard.compress(bytes(100 * MIB))),
    "planes of less than declared": with_frames(FRAME, b"P" + zstandard.compress(bytes(FRAME - 1))),
    "planes without a size": with_frames(FRAME, b"P" + UNSIZED),
    "planes that are cut off": with_frames(FRAME, b"P" + ZEROS[:-1]),
    "planes of nothing": with_frames(FRAME, b"P"),
    "a huge size": with_frames(2**60, ZEROS),
    **{
        f"nested encoding {flags}": bytes([flags]) + with_frames(FRAME, ZEROS)[1:]
        for flags in (COMPRESSED, ENVELOPE, MANIFEST)
    },
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_malformed_value_is_refused_without_using_memory(small_frames: None, case: str) -> None:
    assert finished(decompress(with_frames(FRAME, ZEROS))).data == bytes(FRAME)
    tracemalloc.start()
    try:
        with pytest.raises(Damaged):
            finished(decompress(MALFORMED[case]))
        with pytest.raises(Damaged):
            DecompressedSlices(MALFORMED[case])[:]
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


def test_an_entry_cannot_expand_beyond_the_size_of_an_entry() -> None:
    assert len(finished(decompress(packed([bytes(MAX_VALUE_BYTES)]))).data) == MAX_VALUE_BYTES
    with pytest.raises(Damaged):
        finished(decompress(packed([bytes(MAX_VALUE_BYTES + 1)])))
