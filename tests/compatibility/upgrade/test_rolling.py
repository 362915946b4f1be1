"""A loaded cluster of the previous release is upgraded one node at a time, while things break."""

from __future__ import annotations

import json
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.promise import number_in

from .previous import CURRENT, PYTHON, Installation, MixedCluster, install_previous

pytestmark = pytest.mark.alone

SIZES = {"hot": "8MiB", "warm": "8MiB", "cold": "512MiB"}


@contextmanager
def load(cluster: MixedCluster, client: Installation, numbers: dict[str, int]) -> Iterator[None]:
    """Run a client during the block, and then add the number of each key's last write."""
    prefix = f"of-{client.version}-"
    command = [*PYTHON, "-m", "tests.compatibility.upgrade.load", cluster.addresses, prefix]
    env = client.environment()
    with subprocess.Popen(command, env=env, stdin=PIPE, stdout=PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "stored\n"
            yield
            output, _ = process.communicate(timeout=WAIT_TIMEOUT_S)
        finally:
            process.kill()

    report = json.loads(output)
    assert report["version"] == client.version
    assert report["breaches"] == [], "a read was stale, or a value was lost"
    assert report["errors"] == []
    numbers.update(report["numbers"])


def start_as(cluster: MixedCluster, node: str, release: Installation) -> None:
    cluster.installed[node] = release
    cluster.restart(node)
    cluster.wait_until_safe()


def upgrade(cluster: MixedCluster, node: str) -> None:
    assert cluster.stop(node) == 0
    start_as(cluster, node, CURRENT)


@contextmanager
def failed_disk(cluster: MixedCluster, node: str) -> Iterator[None]:
    """Break a node's disk, and enter the block once the other nodes have restored its copies."""
    cluster.fail_tier(f"{node}/cold")
    cluster.wait_until_safe()
    yield
    cluster.heal_tier(f"{node}/cold")
    cluster.wait_until_safe()


def nodes_behind(cluster: MixedCluster, dashboard: str) -> list[str]:
    """Return the nodes that `doctor` names, and check that this node's dashboard agrees."""
    checks = [line["check"] for line in cluster.order("doctor", "--json").json]
    named = [node for node in cluster.ids if f"release of {node}" in checks]

    with urllib.request.urlopen(f"{cluster.dashboard_url(dashboard)}/cluster.json") as response:
        findings = json.load(response)["findings"]
    assert [each["subject"] for each in findings if each["kind"] == "old_release"] == named
    assert "disagree" not in [each["kind"] for each in findings]
    return named


def stamp(items: list[int]) -> list[int]:
    return [time.time_ns() for _ in items]


def check_bulk_invalidation(cluster: MixedCluster) -> None:
    """Invalidate so many items that the client uses a new kind of scan, if all nodes have it."""
    items = list(range(32))
    with cluster.client() as cache:
        cached_stamp = cache.batched(stamp)
        before = cached_stamp(items)
        assert cached_stamp(items) == before
        cached_stamp.invalidate(items)
        assert set(cached_stamp(items)).isdisjoint(before)


def test_a_dead_disk_and_a_crash_during_an_upgrade_cost_no_value(tmp_path: Path) -> None:
    previous = install_previous(tmp_path / "previous")
    numbers: dict[str, int] = {}

    with MixedCluster(tmp_path, previous, sizes=SIZES) as cluster:
        cluster.wait_until_safe()
        with load(cluster, previous, numbers), load(cluster, CURRENT, numbers):
            upgrade(cluster, "n1")
            assert cluster.releases() == [CURRENT.version, previous.version, previous.version]
            assert nodes_behind(cluster, dashboard="n1") == ["n2", "n3"]
            check_bulk_invalidation(cluster)

            # An old node loses its disk. The new node crashes, and is rolled back.
            with failed_disk(cluster, "n2"):
                cluster.kill_node("n1")
                start_as(cluster, "n1", previous)
            assert cluster.releases() == [previous.version] * 3

            upgrade(cluster, "n1")
            upgrade(cluster, "n2")
            assert nodes_behind(cluster, dashboard="n2") == ["n3"]

            # A new node loses its disk. The last old node crashes, and returns upgraded.
            with failed_disk(cluster, "n1"):
                cluster.kill_node("n3")
                start_as(cluster, "n3", CURRENT)
            assert cluster.releases() == [CURRENT.version] * 3
            assert nodes_behind(cluster, dashboard="n3") == []
            check_bulk_invalidation(cluster)

        # Every value has reached the disks, and this release can read what the previous one wrote.
        cluster.kill(*cluster.ids)
        cluster.start_all()
        cluster.wait_until_safe()
        with cluster.client(disk_cache=False) as client:
            assert {key: number_in(key, client.get(key)) for key in numbers} == numbers
