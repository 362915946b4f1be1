"""The auditor of copies finds a staleness bug, and nothing where there is none."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.simulation.worlds.plan import plan_of
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.node.store.changes import Batch
from tiercluster.node.store.entries.tiering import Tiering

from .copies import ReplicationReceiver
from .misses import Misses
from .promises import Promises

SEED = 2  # a world of three nodes


def audited(seed: int) -> tuple[int, int]:
    """The copies audited, and those found stale, in a world in which nothing fails."""
    world = ClusterWorld(seed, plan=replace(plan_of(seed), nodes=3, fault_every_s=1e6, rough_s=8.0))
    world.run()
    auditors: list[Any] = [node.core.engine.auditor for node in world.nodes if node.core]
    return sum(a.checked for a in auditors), sum(a.stale for a in auditors)


@pytest.mark.slow
def test_the_audit_finds_that_replicas_match_their_owners() -> None:
    checked, stale = audited(SEED)
    assert checked > 20
    assert stale == 0


@pytest.mark.slow
def test_the_audit_finds_a_node_that_keeps_old_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    put_in_hot = Tiering.put_in_hot

    def forgets(self: Tiering, batch: Batch) -> bool:
        directory = self.store.hot_index
        owned = self.store.owned
        pairs = enumerate(zip(batch.keys, batch.slots, strict=True))
        taken = [at for at, (k, slot) in pairs if owned[slot] or not directory.get(k, slot)]
        return put_in_hot(self, batch.select(taken))

    monkeypatch.setattr(Tiering, "put_in_hot", forgets)
    # Which would find it at once.
    for judge in ("looked_at", "_judge", "_judge_keepers", "compare"):
        monkeypatch.setattr(ReplicationReceiver, judge, lambda *told: None)
    for checker, judge in (Promises, "judge"), (Misses, "judge"), (Misses, "stepped"):
        monkeypatch.setattr(checker, judge, lambda *told: None)
    assert audited(SEED)[1] > 0
