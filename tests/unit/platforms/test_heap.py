"""glibc does not create a heap per thread, and free memory goes back to the system."""

from __future__ import annotations

import platform
import subprocess
import sys
from dataclasses import dataclass
from typing import cast

import pytest

from tests.harness.process import environment
from tiercluster.node.workers import process
from tiercluster.node.workers.inbox import Inbox
from tiercluster.node.workers.process import MainMessage

# Threads that hold blocks at the same time, while malloc_info(3) reports the heaps as XML.
HEAPS = """
import ctypes, sys, threading
from tiercluster.platforms.heap import share_one_heap

if sys.argv[1] == "shared":
    share_one_heap()
libc = ctypes.CDLL(None)
libc.fdopen.restype = ctypes.c_void_p
libc.malloc_info.argtypes = [ctypes.c_int, ctypes.c_void_p]
libc.fclose.argtypes = [ctypes.c_void_p]
barrier = threading.Barrier(5)

def work():
    held = [bytes(8000) for _ in range(100)]
    barrier.wait()
    barrier.wait()

for _ in range(4):
    threading.Thread(target=work).start()
barrier.wait()
out = libc.fdopen(1, b"w")
libc.malloc_info(0, out)
libc.fclose(out)
barrier.wait()
"""

# 40 MB in blocks of 8 kB, all freed but the last, which lies on top of them.
BURST = """
import os
from tiercluster.platforms.heap import return_free_pages, share_one_heap

def resident():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

share_one_heap()
before = resident()
held = [bytes(8000) for _ in range(5000)]
del held[:-1]
kept = resident()
took_s = return_free_pages()
print(kept - before, resident() - before, took_s)
"""

# The same blocks, of which each 50th stays. Others are allocated between the steps.
HOLES = """
import sys
from tiercluster.platforms.heap import resident_bytes, return_holes

before = resident_bytes()
held = [bytes([n % 251]) * 8000 for n in range(5000)][49::50]
late = [bytes([7]) * 800 for _ in return_holes(int(sys.argv[1]))]
assert set(late) <= {bytes([7]) * 800}
assert held == [bytes([n % 251]) * 8000 for n in range(49, 5000, 50)]
print(resident_bytes() - before)
"""


def printed(program: str, *arguments: str, **more: str) -> str:
    """Run in a separate interpreter, without the operator's MALLOC_ARENA_MAX."""
    plain = {k: v for k, v in environment().items() if k != "MALLOC_ARENA_MAX"}
    return subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env={**plain, **more},
        capture_output=True,
        text=True,
        check=True,
    ).stdout


def heaps(which: str, **more: str) -> int:
    return printed(HEAPS, which, **more).count("<heap nr=")


glibc_only = pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc", reason="heaps for threads are glibc's"
)


@pytest.mark.slow
@pytest.mark.linux
@glibc_only
def test_threads_share_one_heap() -> None:
    assert heaps("own") > 1
    assert heaps("shared") == 1


@pytest.mark.linux
@glibc_only
def test_an_operators_malloc_arena_max_is_respected() -> None:
    assert heaps("shared", MALLOC_ARENA_MAX="3") == 3


@pytest.mark.slow
@pytest.mark.linux
@glibc_only
def test_the_pages_of_a_burst_are_returned_to_the_system() -> None:
    kept, left, took_s = map(float, printed(BURST).split())
    assert kept > 30e6
    assert left < 5e6
    assert took_s > 0


@pytest.mark.slow
@pytest.mark.linux
@glibc_only
def test_holes_are_returned_in_steps_unless_the_heap_spans_too_much() -> None:
    assert int(printed(HOLES, str(10**9))) < 6e6
    assert int(printed(HOLES, str(10**7))) > 30e6


class EmptyInbox(Inbox[MainMessage]):
    """An inbox that is always empty for as long as one waits, until ``rounds`` are over."""

    def __init__(self, rounds: int) -> None:
        super().__init__(1)
        self.waited: list[float | None] = []
        self._rounds = rounds

    def receive(self, timeout_s: float | None = None) -> MainMessage | None:
        self.waited.append(timeout_s)
        return None if len(self.waited) < self._rounds else MainMessage.ENDED


@dataclass
class Waited:
    inbox: EmptyInbox


@pytest.mark.parametrize(("took_s", "pause_s"), [(0.002, 60.0), (0.013, 65.0), (0.2, 1000.0)])
def test_pages_are_returned_less_often_the_longer_that_takes(
    took_s: float, pause_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "return_free_pages", lambda: took_s)
    node = Waited(EmptyInbox(3))
    process.wait_for_end(cast(process.Node, node))
    assert node.inbox.waited == [60.0, pytest.approx(pause_s), pytest.approx(pause_s)]
