"""The maps that can follow the trip of a tier's breaker."""

from __future__ import annotations

from tiercluster.tiermap import AdminState, Health, Member, Tier

ME = Member("n1", "a:1", incarnation="t#1")
DOWN, UP = {"health": Health.DOWN}, {"health": Health.UP}
LATER = {"since_version": ME.tier(Tier.COLD).since_version + 1}
# What the maps after a trip say of the tier, and whether it may be used again then.
AFTER_A_TRIP = [
    ([{}], False),
    ([DOWN], False),
    ([DOWN, UP], True),
    ([DOWN, {"suspect": True}], False),
    ([{"generation": 9}], True),
    ([LATER], True),
    ([LATER | {"admin": AdminState.DRAINING}], False),
]
