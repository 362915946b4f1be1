"""What the scripts of calls run against."""

from __future__ import annotations

import random

import pytest

from tiercluster.cluster.calls import locks, making, scripts

from .memory import Memory
from .owner import Owner


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    """The clock of the scripts is the memory's, and chance is always a half."""
    made = Memory()
    for module in (scripts, making):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    monkeypatch.setattr(random, "random", lambda: 0.5)
    return made


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch) -> Owner:
    """The clock of the scripts is the owner's."""
    made = Owner()
    for module in (scripts, making, locks):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    return made
