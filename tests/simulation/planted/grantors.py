"""Bugs of the grantors: in their confirmation of a lease handoff, and in their votes."""

from __future__ import annotations

from typing import Any

from tests.simulation.worlds.lost_domain import OUTLIVED
from tiercluster.node.peers.membership.grants import Grants
from tiercluster.tiermap import machine

from .planting import OWNER, Bug, only, set_to, wrapped


def _first_members(original: Any) -> Any:
    """Choose the first members as grantors on etcd, wherever they are."""
    return lambda members: {m.id for m in sorted(members, key=lambda m: m.machine)[:3]}


GRANTOR_BUGS: dict[str, Bug] = {
    "a grantor confirms before the members have the map": Bug(
        set_to(Grants, "_must_wait_for", lambda self, process, now: False), 1, only(OWNER), lags=0.3
    ),
    "a grantor confirms while its grant runs": Bug(
        set_to(Grants, "_has_lease_ended", lambda self, process, holder, now: True),
        0,
        only(OWNER),
        ("ousted",),
        every_s=2.0,
    ),
    "a guard that counts the members of one domain": Bug(
        set_to(machine.guard, "share_dispensable_domain", lambda tier_map, members: False),
        2,
        only(OUTLIVED),
        has_domains=True,
    ),
    "grantors that share a domain": Bug(
        wrapped(machine.reports, "_chosen_grantors", _first_members),
        6,
        only(OUTLIVED),
        has_domains=True,
    ),
}
