"""Small numbers and floats shrink as byte planes, and come back exactly, even without NumPy."""

from __future__ import annotations

import sys
from random import Random

import numpy
import pytest
import zstandard

from tests.harness.samples import noise, prose
from tests.harness.seeds import seeds
from tiercluster.operations import byte_planes
from tiercluster.operations.byte_planes import BLOCK_BYTES
from tiercluster.operations.compression import (
    FRAME_BYTES,
    LENGTH,
    Damaged,
    estimate_stored_bytes,
    pack_frame,
    unpack_frame,
)

COUNTS = numpy.random.default_rng(0).geometric(0.01, size=FRAME_BYTES // 8).tobytes()
WEIGHTS = numpy.random.default_rng(0).normal(scale=0.05, size=FRAME_BYTES // 2).astype("f4")
FLOATS = {
    "float32": WEIGHTS.tobytes()[:FRAME_BYTES],
    "float16": WEIGHTS.astype("f2").tobytes(),
    "bfloat16": (WEIGHTS.view("u4") >> 16).astype("u2").tobytes(),
}


def unpacked(frame: bytes, size_bytes: int) -> bytes:
    into = memoryview(bytearray(b"?" * size_bytes))
    unpack_frame(memoryview(frame)[LENGTH.size :], into)
    return bytes(into)


@pytest.mark.parametrize("seed", seeds(10, 200))
def test_columns_of_any_length_and_alignment_come_back(seed: int) -> None:
    random = Random(seed)
    generator = numpy.random.default_rng(seed)
    data = bytes(3 * BLOCK_BYTES)
    for _ in range(random.randrange(8)):
        numbers = generator.integers(2 ** random.choice([1, 8, 9, 24]), size=random.randrange(4000))
        data += random.randbytes(random.choice([0, 0, 3, 64]))
        data += numbers.astype(random.choice(["<i8", ">i8", "<f8"])).tobytes()

    frame = memoryview(data)[random.randrange(9) :]
    rearranged = byte_planes.split(frame)
    assert rearranged is not None
    assert byte_planes.join(rearranged, len(frame)) == frame
    assert unpacked(pack_frame(frame), len(frame)) == frame


def test_small_numbers_shrink_more_than_with_zstandard_alone() -> None:
    assert len(pack_frame(COUNTS)) < 0.9 * len(zstandard.compress(COUNTS, 1))


@pytest.mark.parametrize("data", [prose(1, FRAME_BYTES), noise(1, FRAME_BYTES)], ids=len)
def test_other_data_is_left_in_order(data: bytes) -> None:
    assert byte_planes.split(data) is None


def test_a_process_without_numpy_reads_planes_and_writes_plain_frames(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_planes = pack_frame(COUNTS)
    monkeypatch.setitem(sys.modules, "numpy", None)
    plain = pack_frame(COUNTS)
    assert plain != with_planes
    assert unpacked(with_planes, len(COUNTS)) == unpacked(plain, len(COUNTS)) == COUNTS


@pytest.mark.parametrize("marks", [b"", bytes(7), bytes(9), b"\1" + bytes(7), b"\1" * 8 + b"x"])
def test_planes_that_do_not_match_their_map_are_refused(marks: bytes) -> None:
    assert byte_planes.join(bytes(8), BLOCK_BYTES) == bytes(BLOCK_BYTES)
    with pytest.raises(ValueError, match="do not match"):
        byte_planes.join(marks, BLOCK_BYTES)


@pytest.mark.parametrize("samples_first", [False, True])
@pytest.mark.parametrize("kind", FLOATS)
def test_floats_shrink_more_than_with_zstandard_alone(kind: str, samples_first: bool) -> None:
    data = FLOATS[kind]
    frame = pack_frame(data, samples_first=samples_first, splits_floats=True)
    assert len(frame) < 0.93 * len(zstandard.compress(data, 1))
    assert unpacked(frame, len(data)) == data
    assert estimate_stored_bytes([data], splits_floats=True) == pytest.approx(len(frame), rel=0.03)


@pytest.mark.parametrize("has_numpy", [True, False])
@pytest.mark.parametrize("offset", range(1, 8))
def test_floats_of_any_length_and_alignment_come_back(
    offset: int, has_numpy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = memoryview(FLOATS["float32"])[offset:]
    frame = pack_frame(data, splits_floats=True)
    assert len(frame) < 0.85 * len(data)
    if not has_numpy:
        monkeypatch.setitem(sys.modules, "numpy", None)
    assert unpacked(frame, len(data)) == data


def test_floats_are_split_only_on_request_and_with_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    data = FLOATS["float32"]
    assert estimate_stored_bytes([data]) is None
    assert pack_frame(data)[LENGTH.size :] == data

    monkeypatch.setitem(sys.modules, "numpy", None)
    assert pack_frame(data, splits_floats=True)[LENGTH.size :] == data


def test_other_data_and_repeated_floats_are_packed_as_ever() -> None:
    prices = numpy.random.default_rng(0).choice(WEIGHTS[:5000].astype("f8") / 3, FRAME_BYTES // 8)
    for data in prose(1, FRAME_BYTES), noise(1, FRAME_BYTES), COUNTS, prices.tobytes(), b"x":
        assert pack_frame(data, splits_floats=True) == pack_frame(data)


def test_a_frame_of_floats_must_be_whole_and_have_the_expected_size() -> None:
    frame = pack_frame(FLOATS["float32"], splits_floats=True)
    for stored, size_bytes in (
        (frame, FRAME_BYTES - 1),
        (frame, FRAME_BYTES + 1),
        (frame[:-9], FRAME_BYTES),
        (frame[: LENGTH.size + 1], FRAME_BYTES),
    ):
        with pytest.raises(Damaged):
            unpacked(stored, size_bytes)
