"""Calls that something interrupts at any place: an exception, or another call by its thread."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.fake_cluster import FakeCluster

from .test_near_protocol import Coherent

PROGRAM = Path(__file__).with_name("interrupting.py")


@pytest.mark.parametrize("every", [5, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["cut", "again"])
def test_a_client_is_whole_wherever_it_was_interrupted(
    single: FakeCluster, kind: str, every: int
) -> None:
    """It answers, it can be closed, and no descriptor is left."""
    Coherent(single)
    arguments = [sys.executable, str(PROGRAM), single.address, kind, str(every)]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=300, check=False)
    assert done.stdout == "True 0\n", done.stderr[-3000:]
