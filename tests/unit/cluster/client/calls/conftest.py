"""The node in memory that call scripts run against."""

from __future__ import annotations

import random

import pytest

from tiercluster.cluster.client.calls import api, holds, locks, making

from .memory import Memory


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    """The scripts use the memory's clock, and random numbers are always 0.5."""
    made = Memory()
    for module in (api, making, locks, holds):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    monkeypatch.setattr(random, "random", lambda: 0.5)
    return made
