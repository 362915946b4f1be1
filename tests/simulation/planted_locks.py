"""Bugs that only clients with locks see (decision 0029)."""

from __future__ import annotations

from typing import Any

from tiercluster.calls.holds import Hold
from tiercluster.node.peers.locks import LockTable

from .lockers import FREE, ONE
from .planting import Bug, only, set_to, wrapped


def _never_back(original: Any) -> Any:
    return lambda self, key, slot, own, may, now: original(self, key, slot, own, False, now)


def _forgets(original: Any) -> Any:
    return lambda self, now: bool(self.fence) and original(self, now)


LOCK_BUGS = {
    "no wait for the locks of a crashed owner": Bug(
        set_to(LockTable, "_is_in_doubt", lambda self, slot, now: False),
        2,
        only(ONE),
        has_locks=True,
    ),
    "a lock is not put back": Bug(
        wrapped(LockTable, "renew", _never_back), 2, only(ONE), has_locks=True
    ),
    "a clean stop saves no locks": Bug(
        set_to(LockTable, "succeed", lambda self, said, said_at, now: None),
        9,
        only(FREE),
        has_locks=True,
    ),
    "a failed call leaves its lock": Bug(
        wrapped(Hold, "needs_upkeep", _forgets), 1, only(FREE), has_locks=True
    ),
}
