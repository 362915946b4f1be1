"""A real node stays within its documented memory when the sizes of its values shift, and back.

TIERCLUSTER_SHIFT_MIB is the size of hot.
"""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.growth import resident_bytes
from tiercluster import Client

pytestmark = [pytest.mark.slow, pytest.mark.linux]

HOT_MIB = int(os.environ.get("TIERCLUSTER_SHIFT_MIB", "128"))
WARM_MIB = HOT_MIB // 4
FIXED_BYTES, AT_WORK_BYTES = 110e6, 13e6  # as documented; of that, what an empty node does not need


def value_of(key: str) -> bytes:
    return random.Random(key).randbytes(int(key.partition(":")[0]))


def fill(client: Client, size: int, popular: list[str]) -> list[str]:
    """Fill hot and warm with values of this size, while the popular ones are read."""
    count, each = (HOT_MIB + WARM_MIB) * 2**20 // (size + 280), 2**19 // (size + 280)
    keys = [f"{size}:{number}" for number in range(count)]
    for at in range(0, count, each):
        if at // each % (HOT_MIB // 2) == 0:
            assert client.get_many(popular) == {key: value_of(key) for key in popular}
        assert client.set_many({key: value_of(key) for key in keys[at : at + each]}) == []
        client.get_many(keys[at : at + each])
    return keys


@pytest.mark.parametrize(
    ("value_sizes", "hot_factor"),
    [((200, 20_000, 300), 1.9), ((2000, 20_000, 300), 1.15)],
    ids=["small values leave", "only larger values leave"],
)
def test_memory_returns_to_its_formula_after_each_shift_and_no_value_is_lost(
    tmp_path: Path, value_sizes: tuple[int, ...], hot_factor: float
) -> None:
    sizes = {"hot": f"{HOT_MIB}MiB", "warm": f"{WARM_MIB}MiB", "cold": f"{8 * HOT_MIB}MiB"}
    program = (sys.executable, "-u", "-m", "tiercluster")  # not forked: it shares no pages
    node = ClusterUnderTest(tmp_path, nodes=1, sizes=sizes, program=program)
    with node, node.client(timeout=30) as client:
        pid, popular, written = node.processes["n1"].pid, list[str](), list[str]()
        tiers_bytes = (hot_factor * HOT_MIB + 1.15 * WARM_MIB) * 2**20
        max_bytes = min(FIXED_BYTES, resident_bytes(pid) + AT_WORK_BYTES) + tiers_bytes
        for size in value_sizes:
            keys = fill(client, size, popular)
            wait_until(lambda: resident_bytes(pid) <= max_bytes, f"it fits, at {size} B", 90)
            popular, written = keys[::-20], written + keys
        assert sum(tier.entries for tier in client.tiers()) == len(written)
        assert client.get_many(written[::97]) == {key: value_of(key) for key in written[::97]}
