"""A node that gets only the newest map serves nothing that was overwritten meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.unit.node.shard_world import put
from tiercluster.cluster.protocol.messages import Get, Status
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.tiermap import (
    TIERS,
    Command,
    NodeBackfilled,
    OutcomeCode,
    Tier,
    TierFailed,
    TierRecovered,
    TierRef,
    apply,
)
from tiercluster.values.keys import namespaced_key


class Cluster(MemoryCluster):
    """Some nodes, and a key of n1 that n2 would own next."""

    def __init__(self, replicas: int, nodes: int = 3) -> None:
        self.time = 100.0
        joins = [replace(joined(f"n{n + 1}"), replicas=replicas) for n in range(nodes)]
        super().__init__(joins, lambda: self.time)
        table = holders(replace(self.map, replicas=2))
        keys = (namespaced_key(b"", b"%d" % number) for number in range(100))
        self.key = next(key for key in keys if table[slot_of(key)] == ("n1", "n2"))
        self.wait()

    def wait(self) -> None:
        for _ in range(3):
            self.time += 0.11
            self.turn()

    def only(self, kind: Callable[..., Command], **fields: Any) -> None:
        """Commit a command, and none of those that would follow from it."""
        self.state = apply(self.state, kind(id=str(self.map.version), by="n1", **fields))
        assert self.state.outcomes[-1].code is OutcomeCode.DONE

    def fail_tiers_of(self, node: str) -> None:
        for tier in TIERS:
            generation = self.member(node).tier(tier).generation
            self.only(TierFailed, ref=TierRef(node, tier), generation=generation, reason="errors")

    def recover_hot_of(self, node: str) -> None:
        generation = self.member(node).tier(Tier.HOT).generation
        self.only(TierRecovered, ref=TierRef(node, Tier.HOT), generation=generation, keep=True)

    def rejoin(self, node: str, weight: float = 1.0) -> None:
        was, name = self.member(node).incarnation, str(self.map.version)
        join = replace(joined(node), id=name, expected=was, incarnation=f"{was}+")
        self.state = apply(self.state, replace(join, weight=weight))

    def backfilled(self, node: str) -> None:
        incarnation = self.member(node).incarnation
        self.only(
            NodeBackfilled, node=node, incarnation=incarnation, known_version=self.map.version
        )

    def jump(self, node: str) -> None:
        self[node].skip_maps()
        self[node].is_running = True
        self.wait()

    def write(self, node: str, value: bytes) -> Status:
        return self[node].ask(put(self.key, value), value).status

    def read(self, node: str) -> bytes:
        reply = self[node].ask(Get((self.key,), False))
        assert reply.status is Status.OK
        return reply.body


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_nobody_serves_the_slots_of_an_owner_that_misses_the_map(replicas: int) -> None:
    cluster = Cluster(replicas)
    cluster.rejoin("n1")
    cluster.wait()
    assert cluster.write("n2", b"value") is Status.OK
    cluster["n2"].is_running = False
    cluster.backfilled("n1")
    for _ in range(4):
        cluster.wait()
    assert cluster.write("n1", b"other") is Status.RETRY
    cluster.down("n1")
    cluster.jump("n2")
    assert cluster.read("n2") == b"value"


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_an_owner_that_was_out_in_the_maps_that_it_skipped_begins_anew(replicas: int) -> None:
    """n2 skips the map that gives its slot to n1, so it goes on without waiting for n1."""
    cluster = Cluster(replicas)
    cluster.rejoin("n1")
    cluster.wait()
    assert cluster.write("n2", b"old") is Status.OK
    cluster["n2"].is_running = False
    cluster.backfilled("n1")
    cluster.turn()
    cluster["n1"].is_running = False
    cluster.fail_tiers_of("n1")
    cluster.jump("n2")
    assert cluster.write("n2", b"new") is Status.OK
    cluster.recover_hot_of("n1")
    cluster.rejoin("n2")
    cluster.rejoin("n3")
    cluster.jump("n1")
    assert cluster.read("n1") != b"old"


@pytest.mark.slow
def test_a_replica_that_was_out_in_the_maps_that_it_skipped_begins_anew() -> None:
    cluster = Cluster(2)
    assert cluster.write("n1", b"old") is Status.OK
    cluster["n2"].is_running = False
    cluster.fail_tiers_of("n2")
    cluster.wait()
    assert cluster.write("n1", b"new") is Status.OK
    cluster.recover_hot_of("n2")
    cluster.jump("n2")
    cluster.backfilled("n2")
    cluster.down("n1")
    cluster.wait()
    assert cluster.read("n2") == b"new"


def test_a_map_that_calls_off_a_change_of_the_ring_takes_slots_away() -> None:
    cluster = Cluster(1, nodes=4)
    cluster.rejoin("n1", weight=9.0)
    before = cluster.map
    cluster.rejoin("n1")
    changes = zip(holders(before), holders(cluster.map), strict=True)
    assert any("n2" in was and "n2" not in now for was, now in changes)
    assert not cluster.map.has_kept_slots("n2", before)
