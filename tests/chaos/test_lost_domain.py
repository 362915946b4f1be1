"""kill -9 of a whole zone or host under load: no value is lost, and none is old.

TIERCLUSTER_DOMAIN_KEYS=300 TIERCLUSTER_DOMAIN_KILLS=1 pytest -m slow -s THIS_FILE     a small run
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.figures import median, report
from tests.harness.machines import Machines
from tests.harness.promise import Oracle
from tests.harness.traffic import Outcome, Plan, Traffic, read_all, write
from tiercluster import Client

KEYS = int(os.environ.get("TIERCLUSTER_DOMAIN_KEYS", "3000"))
KILLS = int(os.environ.get("TIERCLUSTER_DOMAIN_KILLS", "3"))
BEFORE_S = 1.0
PROBED_KEYS = 60

RingEntries = Mapping[str, Sequence[str]]  # the flags of each process; the first three vote


class InDomains(ClusterUnderTest):
    def __init__(self, directory: Path, places: RingEntries) -> None:
        super().__init__(directory, nodes=3)
        self._places = places

    def start_all(self) -> None:
        super().start_all()
        for node in list(self._places)[3:]:
            self.join(node)

    def command(self, node: str) -> list[str]:
        return [*super().command(node), *self._places[node]]


class Hosts(Machines):
    """A host that is killed takes its shards with it."""

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self.kill_host(node)


def members_in(cluster: ClusterUnderTest, domain: str) -> set[str]:
    with cluster.admin() as admin:
        return {member.id for member in admin.hello().members if member.domain == domain}


def wait_until_complete(cluster: ClusterUnderTest) -> None:
    assert cluster.order("status", "--wait", "--timeout", "120").code == 0


def lose(
    cluster: ClusterUnderTest,
    domain: str,
    processes: Sequence[str],
    keys: list[str],
    oracle: Oracle,
) -> float:
    """Kill the domain, and return the seconds until its keys are served again. Half of the keys
    are not written meanwhile, so a value that is lost stays lost."""
    members, busy = members_in(cluster, domain), keys[::2]
    with cluster.client() as client:
        probed = [key for key in keys[1::2] if client.explain(key).owner in members][:PROBED_KEYS]
        load = Traffic(cluster.addresses, busy, Plan(threads=2), oracle)
        with load:
            time.sleep(BEFORE_S)
            killed_at = time.monotonic()
            cluster.kill(*processes)
            read_all(client, oracle, probed)  # it waits for the new owners
            outage_s = time.monotonic() - killed_at
            time.sleep(BEFORE_S)
        assert load.errors == []
        assert any(s.outcome is Outcome.STORED and s.at > killed_at for s in load.samples)
        read_all(client, oracle, keys)
    return outage_s


def lose_each(
    cluster: ClusterUnderTest, domains: Mapping[str, Sequence[str]], scenario: str
) -> None:
    """``domains``: the processes to kill, by `Member.domain`."""
    oracle, keys, outages = Oracle(), [f"k{number}" for number in range(KEYS)], list[float]()
    wait_until_complete(cluster)
    with cluster.client() as client:
        assert all(write(client, oracle, key) for key in keys)
    for number in range(KILLS):
        domain, processes = list(domains.items())[number % len(domains)]
        outages.append(lose(cluster, domain, processes, keys, oracle))
        cluster.launch(*processes)
        cluster.wait_ready(*processes)
        wait_until_complete(cluster)
    with Client(cluster.addresses, timeout=30) as client:
        read_all(client, oracle, keys)
    verdicts = {str(verdict): count for verdict, count in oracle.counts.items()}
    report(scenario, served_again_s=outages, median_s=median(outages), **verdicts)
    assert oracle.is_kept, oracle.breaches


@pytest.mark.slow
def test_six_nodes_in_three_zones_lose_no_value_with_a_zone(tmp_path: Path) -> None:
    places = {f"n{i + 1}": (f"--zone=z{i % 3 + 1}", f"--host=h{i + 1}") for i in range(6)}
    zones = {f"zone z{i + 1}": (f"n{i + 1}", f"n{i + 4}") for i in range(3)}
    with InDomains(tmp_path, places) as cluster:
        lose_each(cluster, zones, "lost_zone")


@pytest.mark.alone  # twelve shards take all cores
def test_three_hosts_of_four_shards_lose_no_value_with_a_host(tmp_path: Path) -> None:
    with Hosts(tmp_path, nodes=3, shards=4) as cluster:
        lose_each(cluster, {f"host host-of-{n}": (n,) for n in cluster.ids}, "lost_host")
