"""Messages cross the socket of the cold process unchanged, and only the kernel copies blocks."""

from __future__ import annotations

import contextlib
import socket
import tracemalloc
from collections import deque

import pytest

from tests.harness.process import python_output
from tiercluster.node.cold.frames import LENGTH, ColdFrameReader, Message, decode, encode, send
from tiercluster.node.common.cold_messages import (
    NO_REQUEST_ID,
    ColdBlocks,
    ColdClose,
    ColdDied,
    ColdFailed,
    ColdNote,
    ColdOpened,
    ColdStop,
    ColdWrite,
)
from tiercluster.node.common.failures import Failure, FailureKind

DAMAGED = Failure(FailureKind.CORRUPT, "block 7")


def frame_of(message: Message) -> bytearray:
    return bytearray(b"".join(encode(message))[LENGTH.size :])


@pytest.mark.parametrize(
    "message",
    [
        ColdStop(),
        ColdWrite(1, ((5, b"first"), (6, b""), (7, b"third")), 2**40),
        ColdBlocks(1, (b"a", None, b"bc"), 0.5, DAMAGED),
        ColdBlocks(1, (None,), 0.5),
        ColdClose(1, ("n1#1", 4), b"index"),
        ColdOpened(1, None, b"", 0, 0),
        ColdFailed(NO_REQUEST_ID, DAMAGED, 0.0),
        ColdNote("warning", "cold_fault", (("kind", "slow"), ("ms", 5), ("rate", 0.5))),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_message_comes_back_as_it_was(message: Message) -> None:
    assert decode(frame_of(message)) == message


def test_an_error_about_a_path_that_is_not_utf8_arrives_escaped() -> None:
    assert decode(frame_of(ColdDied("/data/\udcff"))) == ColdDied("/data/\\udcff")


def test_a_block_is_copied_neither_into_its_frame_nor_out_of_it() -> None:
    block = bytes(2**20)
    message = ColdBlocks(1, (block,), 0.5)
    frame = frame_of(message)
    tracemalloc.start()
    try:
        encode(message)
        decode(frame)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 0.1 * len(block)


def test_more_blocks_than_one_system_call_takes_arrive_through_a_full_socket() -> None:
    message = ColdWrite(1, tuple((n, bytes([n % 256]) * 999) for n in range(3000)), 2**40)
    sender, receiver = socket.socketpair()
    with sender, receiver:
        sender.setblocking(False)
        unsent, frames = deque(encode(message)), ColdFrameReader(receiver)
        while not (frame := frames.next()):
            with contextlib.suppress(BlockingIOError):
                send(sender, unsent)
    assert decode(frame) == message


@pytest.mark.slow
def test_the_cold_process_loads_neither_zeromq_nor_the_tier_map() -> None:
    program = (
        "import sys, tiercluster.node.cold.__main__\n"
        "print([name for name in ('zmq', 'tiercluster.tiermap') if name in sys.modules])"
    )
    assert python_output("-c", program) == "[]\n"
