"""Who fills the cache, on real nodes: in all tiers, with a node killed, and after a restart."""

from __future__ import annotations

import os
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.cluster import ClusterUnderTest, wait_until

pytestmark = pytest.mark.slow

LARGE = int(os.environ.get("TIERCLUSTER_LARGE_MIB", "200")) * 2**20
SIZES = {"hot": "1MiB", "warm": "1MiB", "cold": "1GiB"}
ENTRIES = {"models": 1, "pages": 3000, "sessions": 1000, "": 1}


def fill(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        client.namespaced("sessions").set_many({f"s{n}": os.urandom(100) for n in range(1000)})
        client.namespaced("pages").set_many({f"p{n}": os.urandom(3000) for n in range(3000)})
        client.namespaced("models").set("weights", os.urandom(LARGE))


def assert_counted(cluster: ClusterUnderTest, entries: dict[str, int]) -> list[str]:
    """Returns what the figures lack."""
    document = cluster.cli("namespaces", "--json").json
    found = {usage["namespace"]: usage for usage in document["namespaces"]}
    assert {name: usage["entries"] for name, usage in found.items()} == entries
    sizes = [found[name]["bytes"] for name in ("models", "pages", "sessions")]
    assert sizes == pytest.approx([LARGE, 3000 * 3011, 1000 * 113], rel=0.04)
    first, second = cluster.cli("keys", "--big", "--limit", "2", "--json").json["keys"]
    assert (first["key"], first["bytes"]) == ("weights", pytest.approx(LARGE, abs=1024))
    assert (second["namespace"], second["bytes"]) == ("pages", 3000)
    return document["partial"]


def scraped(cluster: ClusterUnderTest, metric: str) -> dict[str, float]:
    sums: dict[str, float] = {}
    for ports in cluster.ports.values():
        with urllib.request.urlopen(f"http://127.0.0.1:{ports.http}/metrics") as answer:
            families = text_string_to_metric_families(answer.read().decode())
        for sample in (
            sample for family in families for sample in family.samples if sample.name == metric
        ):
            sums[sample.labels["name"]] = sums.get(sample.labels["name"], 0) + sample.value
    return {name: value for name, value in sums.items() if value}


def test_each_entry_counts_once_also_when_a_node_dies(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, sizes=SIZES) as cluster:
        cluster.wait_until_stable()
        fill(cluster)
        with cluster.client() as client:
            client.set("r", b"v")
            for _ in range(5):
                client.get("r")
        assert assert_counted(cluster, ENTRIES) == []
        assert cluster.cli("keys", "--hot", "--json").json["keys"][0]["key"] == "r"
        labelled = {name or "(default)": count for name, count in ENTRIES.items()}
        wait_until(lambda: scraped(cluster, "tiercluster_namespace_entries") == labelled, "shown")
        assert scraped(cluster, "tiercluster_namespace_hits_total") == {"(default)": 5}
        # A stall during the writes leaves replicas incomplete, and the kill would then lose values.
        assert cluster.order("status", "--wait").code == 0
        cluster.kill("n3")
        cluster.wait_state("n3", "DOWN")
        # A count is no snapshot: an entry that the backfill pushes out of hot may be met twice.
        wait_until(lambda: "missing replicas" not in cluster.cli("doctor").out, "the backfill")
        assert assert_counted(cluster, ENTRIES)[0].startswith("n3: down")


def test_the_figures_are_back_after_a_restart_that_keeps_the_disk(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1, sizes=SIZES) as cluster:
        fill(cluster)
        assert cluster.stop("n1") == 0
        cluster.restart("n1")
        assert assert_counted(cluster, {name: n for name, n in ENTRIES.items() if name}) == []
