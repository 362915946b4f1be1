"""Messages cross the socket of the cold process unchanged, and blocks are copied only once."""

from __future__ import annotations

import tracemalloc

import pytest

from tests.harness.process import python_output
from tiercluster.node.cold.frames import Message, decode, encode
from tiercluster.node.cold_messages import (
    UNASKED,
    ColdBlocks,
    ColdClose,
    ColdDied,
    ColdFailed,
    ColdNote,
    ColdOpened,
    ColdStop,
    ColdWrite,
)
from tiercluster.node.failures import Failure, FailureKind

DAMAGED = Failure(FailureKind.CORRUPT, "block 7")


@pytest.mark.parametrize(
    "message",
    [
        ColdStop(),
        ColdWrite(1, ((5, b"first"), (6, b""), (7, b"third")), 2**40),
        ColdBlocks(1, (b"a", None, b"bc"), 0.5, DAMAGED),
        ColdBlocks(1, (None,), 0.5),
        ColdClose(1, ("n1#1", 4), b"index"),
        ColdOpened(1, None, b"", 0, 0),
        ColdFailed(UNASKED, DAMAGED, 0.0),
        ColdNote("warning", "cold_fault", (("kind", "slow"), ("ms", 5), ("rate", 0.5))),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_message_comes_back_as_it_was(message: Message) -> None:
    assert decode(bytearray(encode(message))) == message


def test_an_error_about_a_path_that_is_not_utf8_arrives_escaped() -> None:
    assert decode(encode(ColdDied("/data/\udcff"))) == ColdDied("/data/\\udcff")


def test_a_block_is_not_handed_to_cbor2_which_would_copy_it_again() -> None:
    block = bytes(2**20)
    frame = bytearray(encode(ColdBlocks(1, (block,), 0.5)))
    assert frame.endswith(block)
    tracemalloc.start()
    try:
        decode(frame)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * len(block)


def test_the_cold_process_loads_neither_zeromq_nor_the_tier_map() -> None:
    program = (
        "import sys, tiercluster.node.cold.__main__\n"
        "print([name for name in ('zmq', 'tiercluster.tiermap') if name in sys.modules])"
    )
    assert python_output("-c", program) == "[]\n"
