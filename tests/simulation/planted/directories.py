"""Bugs of a node's start. The product once had all three."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.simulation.models import node_model
from tests.simulation.worlds.directories import ONE_CLUSTER, REJOINS
from tiercluster.node.control.identity import Identity
from tiercluster.node.peers.membership.heartbeats import Heartbeats
from tiercluster.tiermap import NO_STATE

from .planting import Bug, only, set_to, wrapped


def _without_saved_map(original: Any) -> Any:
    return lambda settings, found: original(settings, replace(found, saved=NO_STATE))


NOBODY_CALLS = set_to(Heartbeats, "_contact_missing_members", lambda self, now: None)
ANY_LOG_WILL_DO = set_to(Identity, "_is_ahead", staticmethod(lambda info, tier_map: False))
FLAGS_ALONE = wrapped(node_model, "plan_start", _without_saved_map)

DIRECTORY_BUGS: dict[str, Bug] = {
    "an emptied node founds a second cluster": Bug(
        NOBODY_CALLS, 1, only(ONE_CLUSTER), has_directories=True
    ),
    "an older copy runs on as the only voter": Bug(
        ANY_LOG_WILL_DO, 3, only(ONE_CLUSTER), has_directories=True
    ),
    "a non-voter knows only its seed": Bug(FLAGS_ALONE, 0, only(REJOINS), has_directories=True),
}
