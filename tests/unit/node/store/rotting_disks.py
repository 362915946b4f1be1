"""Disks with costly values, and damage for the scrub to find."""

from __future__ import annotations

import pytest

from tests.harness.memory_parts import Nodes, value
from tiercluster.node.store import scrub

HOUR_S = 3600.0


@pytest.fixture
def early(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first deep lap begins just after `fill`."""
    monkeypatch.setattr(scrub, "FIRST_PASS_S", 3.5)


def fill(nodes: Nodes, large: int = 0, small: int = 0, prefix: str = "small") -> None:
    """Store costly values, of which none stays in hot."""
    for number in range(large):
        assert nodes.set(f"large{number}", value(number), cost=HOUR_S)
    for number in range(small):
        assert nodes.set(f"{prefix}{number}", value(number, 100), cost=HOUR_S)
    nodes.wait(3)
    for node in nodes.running:
        directory = node.core.engine.store.hot_index
        for slot, rows in enumerate(directory.positions):
            for key in list(rows):
                directory.remove(key, slot)


def rot_rows(nodes: Nodes, node: str, column: str = "block") -> int:
    return nodes.cluster[node].cold.database.execute(f"UPDATE blocks SET {column} = 0").rowcount
