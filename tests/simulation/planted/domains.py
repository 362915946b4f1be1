"""Bugs that put the copies of a key into one host or zone."""

from __future__ import annotations

from tests.simulation.checkers.misses import LOST
from tiercluster.cluster.protocol.domains import Domains

from .planting import Bug, all_of, only, set_to

DOMAIN_BUGS: dict[str, Bug] = {
    "copies are placed without regard to domains": Bug(
        all_of(
            set_to(Domains, "choose", lambda self, ranked, rank, room: None),
            set_to(Domains, "needed", lambda self, first, copies: copies),
        ),
        6,
        only(LOST),
        has_domains=True,
    ),
}
