"""Estimates the round-trip time to a member, from which all network timeouts are derived.

Each timeout is what it would be on a LAN, plus `RoundTrip.slack_s`. The estimate is that of
V. Paxson et al.: Computing TCP's Retransmission Timer. RFC 6298, 2011.
"""

from __future__ import annotations

from typing import Final

ALPHA: Final = 1 / 8
BETA: Final = 1 / 4
K: Final = 4
RESENDS: Final = 5  # round trips in which TCP replaces a packet that is lost twice
LAN_S: Final = 0.1  # every wait has this much room for the network already
GRANULARITY_S: Final = 0.002
RECEIVING_S: Final = 0.05  # how often a node tells a sender that its long message is still arriving
MAX_S: Final = 2.0  # a longer round trip counts as this


class RoundTrip:
    """An estimate of the round-trip time to one member, in seconds; 0 while unknown.

    Attributes:
        least_s: The shortest round trip so far. Unlike the average, it does not grow with load.
        smoothed_s: The moving average of the round trips: SRTT in RFC 6298.
        slack_s: The time to add to timeouts that were chosen for a LAN. It is 0 for round trips of
            up to about 15 ms.
    """

    __slots__ = ("_is_measured", "_variation_s", "least_s", "slack_s", "smoothed_s")

    def __init__(self) -> None:
        self.least_s = 0.0
        self.smoothed_s = 0.0
        self.slack_s = 0.0
        self._variation_s = 0.0
        self._is_measured = False

    def guess(self, seconds: float) -> None:
        """Set a provisional estimate until the first measurement, unless there already is one."""
        if not self.smoothed_s:
            self.least_s = seconds
            self._update(seconds, seconds / 2)

    def measure(self, seconds: float) -> None:
        """Update the estimate with the time from a small request to its answer.

        Unlike TCP's samples, these include the pauses of both processes. So that a pause does not
        make a near member seem far, a long sample counts only as twice the timeout, and a very
        short one restarts the estimate.
        """
        self.least_s = min(self.least_s or seconds, seconds)

        should_restart = not self._is_measured or seconds < self.smoothed_s / 2
        if should_restart:
            self._is_measured = True
            self._update(smoothed_s=seconds, variation_s=seconds / 2)
            return

        # Update the moving averages as in RFC 6298, section 2.3.
        error_s = min(seconds, 2 * self._timeout_s) - self.smoothed_s
        variation_s = (1 - BETA) * self._variation_s + BETA * abs(error_s)
        self._update(self.smoothed_s + ALPHA * error_s, variation_s)

    @property
    def _timeout_s(self) -> float:
        """The average round trip plus a margin for its variation: RFC 6298's RTO, with no floor."""
        return self.smoothed_s + max(GRANULARITY_S, K * self._variation_s)

    def _update(self, smoothed_s: float, variation_s: float) -> None:
        self.smoothed_s = min(smoothed_s, MAX_S)
        self._variation_s = min(variation_s, MAX_S / 2)
        self.slack_s = max(self._timeout_s + RESENDS * self.smoothed_s - LAN_S, 0.0)
