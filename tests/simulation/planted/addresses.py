"""A bug that only addresses which change hands expose (docs/design/connections.md)."""

from __future__ import annotations

from tests.simulation.worlds.lost_domain import OUTLIVED
from tiercluster.node.common.map_view import MapView

from .planting import WELL, Bug, only, set_to

# A node that has pinged itself waits for itself, which may show only at the next failover.
SWAPS_AND_A_FAILOVER = {
    "reassigns_addresses": True,
    "loses_domain": True,
    "rough_s": 3.0,
    "call_every_s": 0.5,
    "late": 0,
    "is_starved": False,
}

ADDRESS_BUGS = {
    "a node answers requests for other members": Bug(
        set_to(MapView, "is_someone_else", lambda self, recipient: False),
        1,
        only(WELL, OUTLIVED),
        ("kill_all",),
        ("n1",),
        every_s=1.0,
        spikes=0.0,
        clients=1,
        changes=SWAPS_AND_A_FAILOVER,
    ),
}
