"""Entries in memory for the scripts of calls."""

from __future__ import annotations

import random

import pytest

from tiercluster.cluster.calls import making, scripts

from .memory import Memory


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    """The clock of the scripts is the memory's, and chance is always a half."""
    made = Memory()
    for module in (scripts, making):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    monkeypatch.setattr(random, "random", lambda: 0.5)
    return made
