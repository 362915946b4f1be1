"""All nodes crash, and come back at each other's addresses."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.simulation.checkers.promises import Violation
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.node.common.map_view import MapView
from tiercluster.node.monitoring.health.findings import FindingKind, awaited
from tiercluster.node.monitoring.health.view import View

from .staged_cluster import SMALL, Cluster, Make

pytestmark = pytest.mark.slow

SWAPS = ["".join(order) for order in permutations("123")][1:]
LATE_S = 1.0


def restart_with_addresses_of(cluster: Cluster, numbers: str) -> None:
    """Crash all nodes, and start them at the addresses of these nodes. The last one is late."""
    addresses = [node.settings.listen for node in cluster.named(numbers)]
    for node in cluster.nodes:
        node.crash()
    for node, address in zip(cluster.nodes, addresses, strict=True):
        if address != node.settings.listen:
            node.listen_at(address)

    *early, late = cluster.nodes
    for node in early:
        node.start()
    cluster.wait(LATE_S)
    late.start()


def survive_a_swap_and_a_failover(cluster: Cluster, numbers: str) -> None:
    cluster.fill()
    restart_with_addresses_of(cluster, numbers)
    cluster.get_well()
    assert not cluster.wrong()  # by a client that still has the old map

    cluster.crash("1")
    cluster.get_well()
    cluster.store("later", 10, SMALL)
    assert not cluster.wrong()


@pytest.mark.parametrize("numbers", SWAPS)
def test_nodes_that_swap_their_addresses_serve_all_values(make: Make, numbers: str) -> None:
    survive_a_swap_and_a_failover(make(), numbers)


def test_nodes_that_answer_for_each_other_hang_and_say_so(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MapView, "is_someone_else", lambda self, recipient: False)
    cluster = make()
    with pytest.raises(Violation, match="it is stuck taking over keys"):
        survive_a_swap_and_a_failover(cluster, "231")

    statuses = {n.name: decode_status(n.core.status(n.clock())) for n in cluster.nodes if n.core}
    found = awaited(View(cluster.consensus.state.map, statuses))
    assert FindingKind.HANDOFF_STUCK in {finding.kind for finding in found}
