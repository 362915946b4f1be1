"""Bugs in a stop of the whole cluster, and in the start after it.

See docs/design/persistence.md#cluster-stops.
"""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.copies import OLDER
from tests.simulation.checkers.misses import COMPLETE, LOST
from tiercluster.node.maintenance import shutdown
from tiercluster.node.maintenance.restart import Startup
from tiercluster.node.maintenance.saved_index import read_snapshot
from tiercluster.node.peers.replication.sender import ReplicationSender

from .planting import Bug, only, set_to, wrapped


def _forgets_its_disk(original: Any) -> Any:
    def close(self: Any, now: float) -> Any:
        self.startup.found_on_disk = None
        return original(self, now)

    return close


def _only_owned(original: Any) -> Any:
    def adopt(self: Startup, opened: Any, slots: Any, now: float) -> None:
        original(self, opened, read_snapshot(opened.index).owned, now)

    return adopt


STOP_BUGS = {
    "a start takes its replicas for complete, and leaves them on the disk": Bug(
        wrapped(Startup, "adopt", _only_owned), 4, only(COMPLETE), has_stops=True
    ),
    "a stop during the start forgets the disk": Bug(
        wrapped(shutdown.Shutdown, "_build_marker_and_index", _forgets_its_disk),
        25,
        only(LOST),
        has_stops=True,
    ),
    "a change that one holder lacks is not sent again after a stop": Bug(
        set_to(ReplicationSender, "unreplicated", lambda self: []),
        4,
        only(OLDER),
        has_stops=True,
        changes={"nodes": 3, "voters": 0, "replicas": 2, "spikes": 0.1, "call_every_s": 0.03},
    ),
}
