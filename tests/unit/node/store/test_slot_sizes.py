"""A sample of the slots tells about how many bytes all of them hold."""

from __future__ import annotations

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.store import slot_sizes


def test_the_estimate_covers_hot_and_packed_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_sizes, "SAMPLED_SLOTS", 600)
    monkeypatch.setattr(slot_sizes, "SAMPLED_ENTRIES", 1)
    cluster = Cluster(count=1, replicas=1)
    cluster.fill(map(key, range(200)), 10_000)
    store = cluster["n1"].shard.store
    assert 50 < store.packed.index.count < 150
    estimate = slot_sizes.bytes_in_slots(store, store.kept_slots)
    assert estimate == pytest.approx(200 * 10_000, rel=0.2)


def test_small_entries_count_as_the_bytes_that_are_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_sizes, "SAMPLED_SLOTS", 10_000)
    cluster = Cluster(count=1, replicas=1)
    keys = [*map(key, range(100))]
    cluster.fill(keys, 50)
    store = cluster["n1"].shard.store
    estimate = slot_sizes.bytes_in_slots(store, store.kept_slots)
    entries = [store.hot_index.get(name, slot_of(name)) for name in keys]
    assert estimate == sum(len(entry.key + entry.value) for entry in entries if entry)
