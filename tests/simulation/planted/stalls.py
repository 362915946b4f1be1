"""Bugs of a node whose Raft log stalls."""

from __future__ import annotations

import math
from typing import Any

from tests.simulation.worlds.stalls import BYPASSED
from tiercluster.node.control import loop

from .planting import Bug, only, set_to

# A stall is then noticed only once another member has a newer map.
WAITS_FOR_A_NEWER_MAP = set_to(loop, "STALLED_S", math.inf)
CALM: dict[str, Any] = {"has_stalls": True, "faults": (), "rough_s": 0.5}

STALL_BUGS = {
    "a stalled leader waits for a newer map": Bug(
        WAITS_FOR_A_NEWER_MAP, 0, only(BYPASSED), changes=CALM
    ),
}
