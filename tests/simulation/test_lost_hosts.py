"""Hosts of many shards, each with one vote. `TIERCLUSTER_SHARDS=32` has the full size."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from tests.simulation.worlds.lost_domain import lose_domain
from tests.simulation.worlds.plan import domains_plan, plan_of
from tests.simulation.worlds.world import ClusterWorld, small_ring

SHARDS = int(os.environ.get("TIERCLUSTER_SHARDS", "4"))
EVEN = "123" * SHARDS
HALF = "123" + "1" * (2 * SHARDS - 1) + "23" * (SHARDS - 1)


@pytest.mark.slow
@pytest.mark.parametrize("on_etcd", [False, True], ids=["raft", "etcd"])
@pytest.mark.parametrize(("seed", "hosts"), [(0, EVEN), (2, HALF)], ids=["a third", "half"])
def test_a_lost_host_is_voted_out_in_a_few_maps_and_its_keys_are_served_in_time(
    seed: int, hosts: str, on_etcd: bool
) -> None:
    plan = replace(
        domains_plan(plan_of(seed)),
        nodes=len(hosts),
        places=tuple(f"/h{host}" for host in hosts),
        victims=tuple(f"n{i + 1}" for i, host in enumerate(hosts) if host == "1"),
        voters=0 if on_etcd else 3,
        is_on_etcd=on_etcd,
        faults=(),
        rough_s=0.5,
        loses_domain=False,
    )
    world = ClusterWorld(seed, plan=plan)
    world.run()
    with small_ring(seed):
        seconds, maps = lose_domain(world)
    print(f"{len(plan.victims)} of {plan.nodes} members: {seconds:.2f} s, {maps} maps")
    assert maps <= 2 * len(world.consensus.state.map.lease_grantors)
