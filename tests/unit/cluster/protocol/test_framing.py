"""Messages on a plain TCP connection, however the network cuts them."""

from __future__ import annotations

import struct
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiercluster.cluster.protocol.framing import FrameReader, joined
from tiercluster.cluster.protocol.messages import MAX_BODY_BYTES, MAX_HEADER_BYTES, WireError

FRAME = st.binary(min_size=1, max_size=40)
MESSAGES = st.lists(st.lists(FRAME, min_size=1, max_size=2), max_size=6)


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
