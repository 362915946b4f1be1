"""Counts the errors hidden from the caller, and logs the first of each kind in a burst."""

from __future__ import annotations

import logging
import time
from collections import Counter

from tiercluster.cluster.client.threads import fork_lock
from tiercluster.cluster.errors import TierclusterError

from .unconfirmed import Unconfirmed

QUIET_S = 10.0  # a burst ends after this long without an error

_log = logging.getLogger("tiercluster")


class Swallowed:
    """Shared by all threads of a client; only failing calls use it. ``unconfirmed``: the
    invalidations among them."""

    def __init__(self, unconfirmed: Unconfirmed | None = None) -> None:
        self.unconfirmed = unconfirmed or Unconfirmed()
        self._counts: Counter[str] = Counter()
        self._last: dict[str, float] = {}  # by the error's name

    def note(self, error: TierclusterError, came_to: str = "returned as a miss") -> None:
        """``came_to``: the fallback used instead of raising, for the log."""
        now, name = time.monotonic(), type(error).__name__
        with fork_lock():
            self._counts[name] += 1
            is_first = now - self._last.get(name, -QUIET_S) >= QUIET_S
            self._last[name] = now
        if is_first:
            _log.warning(
                "%s: %s (%s; further errors are only counted, see client.stats(), until none "
                "occurs for %g s)",
                name,
                error,
                came_to,
                QUIET_S,
            )

    def counts(self) -> dict[str, int]:
        with fork_lock():
            return dict(self._counts)
