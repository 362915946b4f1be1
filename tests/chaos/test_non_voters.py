"""Most nodes have no vote, and the voter that they all follow fails."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.harness.cluster import WAIT_TIMEOUT_S, ClusterUnderTest
from tests.harness.lab.clients import LIGHT, Clients
from tests.harness.lab.verdict import judge

VALUES = {f"k{number}": number for number in range(2000)}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze", "stop"])
@pytest.mark.parametrize("non_voters", [1, 4])
def test_non_voters_lose_nothing_when_the_voter_they_subscribe_to_dies(
    tmp_path: Path, fault: str, non_voters: int
) -> None:
    """One non-voter misses the maps of the failover. Without four there is no majority for it."""
    with ClusterUnderTest(tmp_path) as cluster:
        for number in range(non_voters):
            cluster.join(f"n{4 + number}")
        assert cluster.order("status", "--wait").code == 0
        with cluster.client("n2", timeout=WAIT_TIMEOUT_S) as cache:
            cache.set_many(VALUES)
            getattr(cluster, fault)("n1")
            began = time.monotonic()
            cache.set_many({f"later{number}": number for number in range(100)})
            print(f"{fault}, {non_voters} non-voters: served in {time.monotonic() - began:.2f} s")
            assert len(cache.get_many(VALUES)) == len(VALUES)


@pytest.mark.alone
@pytest.mark.parametrize("nodes", [16, 24])
def test_many_nodes_on_one_host_become_stable_after_a_death_and_a_return(
    tmp_path: Path, nodes: int
) -> None:
    """On two cores their pings alone make the host busy."""
    with ClusterUnderTest(tmp_path, nodes=5) as cluster:
        for number in range(6, nodes + 1):
            cluster.join(f"n{number}")
        assert cluster.order("status", "--wait").code == 0
        began = cluster.status()["version"]
        with Clients(
            ("c1", "c2"), LIGHT, seed=1, nodes=cluster.addresses, directory=tmp_path
        ) as clients:
            cluster.kill("n1")
            cluster.wait_state("n1", "DOWN")
            cluster.restart("n1")
            assert cluster.order("status", "--wait").code == 0
        print(f"{cluster.status()['version'] - began} changes of the map")
        with cluster.admin() as admin:
            assert [event.ref for event in admin.events(0) if event.to_state == "DOWN"] == ["n1"]
    verdict = judge(clients.histories)
    verdict.report(f"{nodes}_nodes")
    assert (verdict.violations, verdict.lost) == (0, 0), (verdict.examples, verdict.missing)
