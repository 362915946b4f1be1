"""Calls interrupted at any line, by an exception or by another call from the same thread."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.process import python_output
from tests.harness.served_cluster import ServedCluster

PROGRAM = Path(__file__).with_name("interrupting.py")


@pytest.mark.slow
@pytest.mark.parametrize("every", [17, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["cut", "again"])
def test_a_client_stays_usable_wherever_it_was_interrupted(
    single: ServedCluster, kind: str, every: int
) -> None:
    """It answers, it can be closed, and no descriptor is left."""
    assert python_output(PROGRAM, single.address, kind, str(every), timeout_s=900) == "True 0\n"
