"""A node stays until it has passed on its parts, also if they take longer than its entries."""

from __future__ import annotations

import pytest

from tests.simulation.models import parts_model
from tiercluster.node.store.parts.service import PartService

from .staged_cluster import LARGE, Make

pytestmark = pytest.mark.slow

SLOW_PIECE_S = 0.3  # so that the parts outlast the wait for the signals of other nodes
STOPPED_S = 60.0


def lost_in_a_stop(make: Make) -> list[str]:
    """Stop a node that has the only copies of its parts, and return the keys that miss then."""
    cluster = make(replicas=1, stop_grace_s=8.0)
    cluster.store("large", 10, LARGE)
    leaving = cluster.nodes[1]
    until = cluster.loop.now + STOPPED_S
    with pytest.MonkeyPatch.context() as slow_disks:
        slow_disks.setattr(parts_model, "PIECE_S", SLOW_PIECE_S)
        leaving.stop()
        while leaving.is_up:
            assert cluster.loop.now < until
            cluster.wait(0.5)
    return cluster.wrong()


def test_a_node_that_stops_waits_for_its_parts(make: Make) -> None:
    assert not lost_in_a_stop(make)


def test_a_node_that_does_not_wait_loses_them(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PartService, "sole_parts", 0)
    assert lost_in_a_stop(make)
