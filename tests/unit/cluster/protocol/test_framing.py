"""Messages on a plain TCP connection, however the network cuts them."""

from __future__ import annotations

import os
import struct
import tracemalloc
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiercluster.cluster.protocol.framing import LARGE_BYTES, FrameReader, joined
from tiercluster.cluster.protocol.messages import MAX_BODY_BYTES, MAX_HEADER_BYTES, WireError

FRAME = st.binary(min_size=1, max_size=40)
MESSAGES = st.lists(st.lists(FRAME, min_size=1, max_size=2), max_size=6)


@pytest.mark.slow
@given(MESSAGES, st.lists(st.integers(0, 400), max_size=12))
def test_messages_arrive_whole_and_in_order_whatever_the_pieces(
    messages: list[list[bytes]], cuts: list[int]
) -> None:
    stream = b"".join(map(joined, messages))
    reader, arrived, at = FrameReader(), [], 0
    for end in [*sorted(cuts), len(stream)]:
        if piece := stream[at:end]:
            arrived += reader.feed(piece)
            at = end
    assert arrived == messages
    assert reader.held_bytes == 0


@given(st.lists(st.binary(min_size=1, max_size=30), max_size=8))
def test_any_bytes_are_messages_or_a_wire_error(pieces: list[bytes]) -> None:
    reader = FrameReader()
    with suppress(WireError):
        for piece in pieces:
            reader.feed(piece)
            assert reader.held_bytes <= sum(map(len, pieces))


@pytest.mark.parametrize(
    "sizes", [(0, 5), (MAX_HEADER_BYTES + 1, 0), (1, MAX_BODY_BYTES + 1), (0x54534F50, 0)]
)
def test_a_size_above_its_limit_is_refused_before_anything_is_kept(sizes: tuple[int, int]) -> None:
    reader = FrameReader()
    with pytest.raises(WireError):
        reader.feed(struct.pack("<II", *sizes))
    assert reader.held_bytes == 0


@given(st.lists(st.integers(1, LARGE_BYTES), min_size=1, max_size=8), st.booleans())
def test_large_bodies_arrive_whole_whether_they_are_fed_or_received_in_place(
    steps: list[int], in_place: bool
) -> None:
    large = bytes(range(251)) * (LARGE_BYTES // 200)
    messages = [[b"a"], [b"b", large], [b"c", large[1:]], [b"d", b"small"]]
    stream, reader, arrived = b"".join(map(joined, messages)), FrameReader(), []
    for step in [*steps, *[LARGE_BYTES] * 3]:
        piece, stream = stream[:step], stream[step:]
        if in_place and reader.body is not None:
            piece = bytes(reader.body.fill(piece))
        arrived += reader.feed(piece)
    assert arrived == messages
    assert {type(frame) for frames in arrived for frame in frames} == {bytes}
    assert reader.held_bytes == 0


def test_a_large_body_is_counted_in_full_and_never_copied() -> None:
    size, piece, reader = 100 * LARGE_BYTES, os.urandom(LARGE_BYTES), FrameReader()
    tracemalloc.start()
    try:
        reader.feed(struct.pack("<II", 1, size) + b"h" + piece)
        assert reader.held_bytes > size
        [[_, body]] = [frames for _ in range(99) for frames in reader.feed(piece)]
        assert tracemalloc.get_traced_memory()[1] < 1.1 * size
    finally:
        tracemalloc.stop()
    assert body == piece * 100
