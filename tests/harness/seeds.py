"""The seeds of random tests: a few for each merge, more at night, and fresh ones in a soak."""

from __future__ import annotations

import os
from typing import Any

import pytest

VARIABLE = "TIERCLUSTER_SEEDS"


def seeds(quick: int, nightly: int, first: int = 0) -> list[Any]:
    """``nightly`` seeds from ``first`` on, of which all but ``quick`` are marked slow.

    ``TIERCLUSTER_SEEDS=FIRST:COUNT`` replaces them, in every test."""
    if chosen := os.environ.get(VARIABLE):
        first, quick = map(int, chosen.split(":"))
        nightly = quick
    seeded, slow = pytest.mark.seeded, pytest.mark.slow
    return [
        pytest.param(first + at, marks=[seeded] if at < quick else [seeded, slow])
        for at in range(nightly)
    ]
