"""The cores' own assertions are in force in a simulated world."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.simulation.worlds.plan import plan_of
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.peers.replication.replica_state import TRANSITIONS, CopyEvent


def test_a_broken_invariant_fails_the_world() -> None:
    illegal: dict[CopyEvent, object] = {event: {} for event in CopyEvent if "GAINED" in event.name}
    with patch.dict(TRANSITIONS, illegal), pytest.raises(InvariantError, match="NEVER_KEPT"):
        ClusterWorld(0, plan=plan_of(0)).run()
