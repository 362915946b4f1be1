"""A node that returns is sent only the persistent values that it has missed, however small."""

from __future__ import annotations

import pytest

from tests.simulation.checkers.durability import COMMIT_S

from .staged_cluster import Cluster, Make

TINY = 10  # bytes
COUNT = 60


def crash_and_change(cluster: Cluster) -> int:
    """Crash n2, change some keys, and start it. Return how many of its values are unchanged."""
    keys = [f"k{number}" for number in range(COUNT)]
    unchanged_count = sum("n2" in cluster.holders_of(key) for key in keys[20:])

    cluster.nodes[1].crash()
    cluster.wait(3.0)
    cluster.store("k", 10, TINY)
    for key in keys[10:20]:
        cluster.delete(key)
    cluster.nodes[1].start()
    cluster.get_well()

    assert (cluster.wrong(), cluster.lacking()) == ([], [])
    return unchanged_count


@pytest.mark.slow_after_first
@pytest.mark.parametrize("memory_bytes", [2**20, 2000], ids=["in hot", "on disk"])
def test_a_crashed_node_keeps_its_unchanged_small_values(make: Make, memory_bytes: int) -> None:
    cluster = make(memory_bytes=memory_bytes)
    cluster.store("k", COUNT, TINY)
    cluster.wait(COMMIT_S)
    rows_before = cluster.nodes[1].disk.ledger.rows()

    unchanged_count = crash_and_change(cluster)
    rows_after = cluster.nodes[1].disk.ledger.rows()
    assert len(set(rows_before) & set(rows_after)) == unchanged_count > 0


@pytest.mark.slow
@pytest.mark.parametrize("numbers", ["2", "13"], ids=["returning node", "owners"])
def test_rows_that_an_earlier_release_stored_without_versions_stay_right(
    make: Make, numbers: str
) -> None:
    cluster = make()
    cluster.store("k", COUNT, TINY)
    cluster.wait(COMMIT_S)
    for node in cluster.nodes:
        node.stop()
    cluster.wait(4.0)
    for node in cluster.named(numbers):
        node.disk.ledger.erase_versions()
    for node in cluster.nodes:
        node.start()
    cluster.get_well()

    unchanged_count = crash_and_change(cluster)
    is_own_ledger_old = numbers == "2"
    assert (cluster.count("kept_entries", "2") < unchanged_count) == is_own_ledger_old
