"""Bugs of the voters, each found by one of `trials.py`. The product once had the first four."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from tests.simulation.checkers.copies import OLDER
from tests.simulation.worlds.trials import CAN_VOTE
from tiercluster.node.control import failure_detector
from tiercluster.node.control.quorum import NextVoters
from tiercluster.tiermap import machine

from .planting import WELL, Bug, all_of, only, set_to, wrapped


def _all_survive(original: Any) -> Any:
    return lambda tier_map, command: original(tier_map, replace(command, survivors=(command.node,)))


def _by_most_members(original: Any) -> Any:
    return lambda member, grantors, tier_map: original(member, len(tier_map.present), tier_map)


STAYS_UP = set_to(failure_detector, "MAX_MAP_LAG_S", math.inf)
COUNTS_AT_ONCE = all_of(
    set_to(machine.voters, "_are_enough_ready", lambda waiting: True),
    set_to(NextVoters, "obstacle", lambda self, tier_map: ""),
)
ONLY_MOST = wrapped(machine.reports, "_is_voted_out", _by_most_members)
REMEMBERS = wrapped(machine.voters, "recover_voters", _all_survive)

VOTER_BUGS: dict[str, Bug] = {
    "a stuck member that answers pings stays UP": Bug(
        STAYS_UP, 0, only(WELL), voters=3, trial="stuck"
    ),
    "a vote counts before it is tried": Bug(
        COUNTS_AT_ONCE, 4, only(CAN_VOTE), voters=3, trial="walled_in"
    ),
    "only most members vote a member out": Bug(
        ONLY_MOST, 4, only(WELL), voters=3, trial="most_die"
    ),
    "a recovery that forgets nothing": Bug(
        REMEMBERS, 0, only(OLDER), voters=3, trial="recovery_after_a_cut"
    ),
}
