"""A sample decides how hard a large block is compressed."""

from __future__ import annotations

from base64 import b64encode
from random import Random

import pytest

from tiercluster.node.common.blocks import SAMPLED_BYTES, Packer, Record, record_of

NOISE = Random(0).randbytes(2 * SAMPLED_BYTES)


@pytest.mark.parametrize(
    ("value", "most"),
    [(NOISE, 1.01), (NOISE[:10_000] * 20, 0.1), (b64encode(NOISE), 0.8)],
    ids=["noise", "repeats that the sample misses", "few distinct bytes"],
)
def test_a_large_value_shrinks_if_it_can(value: bytes, most: float) -> None:
    record = Record(b"key", 1, 0, value)
    block = Packer().pack([record])
    assert len(block) < most * len(value)
    assert record_of(*Packer().cut([block], [0])) == record
