"""Warns of the computed results that were not stored, so that no costly loss is silent."""

from __future__ import annotations

import logging
from math import inf
from typing import Final

from tiercluster.common.clock import monotonic
from tiercluster.common.units import short_time

NOT_CACHED: Final = "the value was returned but not cached"
LONG_RUN_S: Final = 1.0  # users notice when a result that took this long is computed again
QUIET_S: Final = 10.0  # a burst of errors or losses ends after this long without one

_log = logging.getLogger("tiercluster")


class UnstoredResults:
    """Logs each lost result of a long run, and the first of a burst of quicker ones.

    All threads of a client share this object.
    """

    def __init__(self) -> None:
        self._last_loss_at: dict[str, float] = {}  # by function

    def report(self, function: str, reason: str, *, cost_s: float, count: int = 1) -> None:
        """Call `warn`, unless the results were quick and the function has just lost others."""
        now = monotonic()
        is_in_burst = now - self._last_loss_at.get(function, -inf) < QUIET_S
        self._last_loss_at[function] = now
        if cost_s >= LONG_RUN_S or not is_in_burst:
            self.warn(function, reason, cost_s=cost_s, count=count)

    def warn(self, function: str, reason: str, *, cost_s: float, count: int) -> None:
        """Warn that ``count`` results, which together took ``cost_s``, were not stored."""
        duration = short_time(cost_s)
        if count == 1:
            loss = f"{NOT_CACHED}, although it took {duration} to compute"
        else:
            loss = f"{count:,} values were returned but not cached, although they took {duration}"
        _log.warning("%s: %s: %s", function, loss, " ".join(reason.split()))
