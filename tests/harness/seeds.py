"""The seeds of random tests: a few for a merge or a release, all weekly, fresh ones in a soak."""

from __future__ import annotations

import os
from typing import Any

import pytest

VARIABLE = "TIERCLUSTER_SEEDS"
MORE_FOR_A_RELEASE = 2


def seeds(quick: int, total: int, first: int = 0) -> list[Any]:
    """Return ``total`` seeds from ``first`` on, of which the merge gate runs ``quick``.

    ``TIERCLUSTER_SEEDS=FIRST:COUNT`` replaces them, in every test.
    """
    if chosen := os.environ.get(VARIABLE):
        first, quick = map(int, chosen.split(":"))
        total = quick
    return [pytest.param(first + at, marks=_marks(at, quick)) for at in range(total)]


def _marks(position: int, quick: int) -> list[pytest.MarkDecorator]:
    if position < quick:
        return [pytest.mark.seeded]
    if position < quick + MORE_FOR_A_RELEASE:
        return [pytest.mark.seeded, pytest.mark.slow]
    return [pytest.mark.seeded, pytest.mark.extra_seed]
