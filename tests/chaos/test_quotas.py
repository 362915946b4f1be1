"""One team floods three real nodes, and another team loses nothing."""

from __future__ import annotations

import json
from random import Random
from urllib.request import urlopen

import pytest

from tests.harness.process import python_output
from tiercluster.testing import Cluster
from tiercluster.values.limits import MAX_VALUE_BYTES

# On a starved host a replica falls out of sync, and two disks cannot hold three quarters of three.
pytestmark = pytest.mark.alone

DISK = 384 * 2**20
ROOM = 3 * DISK // 2  # with two replicas
LARGE, SMALL, BATCH = MAX_VALUE_BYTES + 1, 2**15, 2**8  # a batch weighs as much as a large value


def values(number: int) -> dict[str, bytes]:
    """By turns, a large value and a batch of small ones. None can be compressed."""
    data = Random(number).randbytes(LARGE)
    if number % 2:
        return {f"{number}/{n}": data[n * SMALL : (n + 1) * SMALL] for n in range(BATCH)}
    return {str(number): data}


def cli(cluster: Cluster, *arguments: str) -> str:
    return python_output("-m", "tiercluster", *arguments, "--cluster", cluster.addresses)


def test_a_team_that_writes_three_times_the_disks_evicts_only_its_own_values() -> None:
    flags = [f"--cold={DISK}", "--hot=8MiB", "--warm=8MiB"]
    with (
        Cluster(flags=flags) as cluster,
        cluster.client(namespace="quiet", timeout=60) as quiet,
        cluster.client(namespace="busy", timeout=60) as busy,
        cluster.client(namespace="busy", timeout=60, persist=True) as lasting,
    ):
        cli(cluster, "namespace", "limit", "busy", str(ROOM // 4))
        for number in (half := range(ROOM // 2 // MAX_VALUE_BYTES)):
            assert not quiet.set_many(values(number))
        # Each of these fills the disks once: large values, small ones, and both, all persistent.
        count = ROOM // MAX_VALUE_BYTES
        large, small = range(0, 2 * count, 2), range(1, 2 * count, 2)
        for client, numbers in (busy, large), (busy, small), (lasting, range(2 * count, 3 * count)):
            for number in numbers:
                assert not client.set_many(written := values(number))
            assert len(client.get_many(written)) == len(written)
            listed = json.loads(cli(cluster, "namespaces", "--json"))["namespaces"]
            (usage,) = (namespace for namespace in listed if namespace["label"] == "busy")
            print(f"{usage['bytes'] / (ROOM // 4):.0%} of the limit: {usage['quota']}")
            assert 0.6 < usage["bytes"] / usage["quota"]["limit_bytes"] < 1.2
        lost = [n for n in half if quiet.get_many(its := values(n)) != its]
        assert lost == [], cli(cluster, "events") + cli(cluster, "status", "--json")
        with urlopen(f"{cluster.dashboard_url()}/metrics", timeout=60) as page:
            assert b'tiercluster_namespace_quota_evictions_total{name="busy"}' in page.read()
