"""The pages of CPython's empty pools go back to the system, and the pools can be used again."""

from __future__ import annotations

import pytest

from tiercluster.node.pools import IS_KNOWN

from .test_heap import printed

pytestmark = pytest.mark.skipif(not IS_KNOWN, reason="this interpreter's pools are not known")

# 24 MB of small objects, of which one in 2,000 stays: in every arena, but in few pools.
SHIFT = """
import sys
from tiercluster.node.heap import resident_bytes
from tiercluster.node.pools import RetiredPools

def values(numbers):
    return [b"%200d" % number for number in numbers]

pools, before = RetiredPools(), resident_bytes()
kept = values(range(100_000))[::2000]
print(resident_bytes() - before)
between = [values([7] * 3) + [b"%470d" % 7] for _ in pools.retire(int(sys.argv[1]))]
print(resident_bytes() - before, pools.size_bytes)
list(pools.revive(0))
again = values(range(100_000))
print(resident_bytes() - before, pools.size_bytes)
assert again == values(range(100_000)) and kept == again[::2000]
assert all(some == values([7] * 3) + [b"%470d" % 7] for some in between)
del again
list(pools.retire(2**20))  # the interpreter must be able to end with these
"""


def shift(max_bytes: int, **environment: str) -> list[float]:
    return [int(size) / 1e6 for size in printed(SHIFT, str(max_bytes), **environment).split()]


def test_empty_pools_take_no_memory_until_they_are_needed_again() -> None:
    pinned, left, retired, refilled, still_retired = shift(10**9)
    assert pinned > 22
    assert left < 4
    assert 20 < retired < 26, "new arenas are left alone"
    assert refilled < pinned + 3
    assert still_retired == 0


def test_no_more_is_retired_than_was_asked_for() -> None:
    assert 5 <= shift(5_000_000)[2] < 5.3


@pytest.mark.parametrize("allocator", ["malloc", "debug"])
def test_nothing_is_retired_with_another_allocator(allocator: str) -> None:
    assert shift(10**9, PYTHONMALLOC=allocator)[2] == 0
