"""Decides when a node's next heartbeat is, and which members it pings then."""

from __future__ import annotations

import math

from tiercluster.node.settings import DetectorSettings

QUIET_S = 5.0  # without data requests of clients; then the heartbeats slow down
ROUNDING_ERROR_S = 0.001  # leases travel as whole milliseconds
LATE_S = 0.05  # a heartbeat this late means a busy host, which ends the quiet pace


class HeartbeatSchedule:
    """The schedule of this node's heartbeats, which are half as frequent on an idle node.

    The node counts as idle after QUIET_S without a data request or a late heartbeat. Either of
    those restores the usual pace.

    - ``due``: the time of the next heartbeat.
    - ``last_busy_at``: the time of the last data request or late heartbeat.
    """

    def __init__(self, settings: DetectorSettings, now: float) -> None:
        self._usual_s = settings.heartbeat_s
        self._quiet_s = settings.heartbeat_s * settings.rarest_beats
        self._interval_s = self._usual_s
        self.due = 0.0
        self.last_busy_at = now

    def note_request(self, now: float) -> None:
        self.last_busy_at = now

    def beat(self, now: float) -> None:
        """Note a heartbeat and schedule the next one."""
        is_late = now > self.due + LATE_S
        if is_late:
            self.last_busy_at = now

        is_idle = now > self.last_busy_at + QUIET_S
        self._interval_s = self._quiet_s if is_idle else self._usual_s
        self.due = now + self._interval_s

    def join(self, now: float) -> None:
        """Send the next heartbeat now if it is due soon, because a ping has woken this node up.

        This synchronizes the heartbeats of idle members, so that each wakes up once for all their
        messages. Busy members would only ping twice as often, so they do not do this.
        """
        is_idle = self._interval_s > self._usual_s
        is_due_soon = now > self.due - self._interval_s / 2
        if is_idle and is_due_soon:
            self.due = now


class Renewals:
    """Chooses which members to ping at each heartbeat, so that leases are renewed in time.

    A lease four times the usual length is renewed a quarter as often, so the pings back off on a
    busy host. In a large cluster each grantor is pinged at most every second heartbeat, because it
    has to answer all members.
    """

    def __init__(self, settings: DetectorSettings) -> None:
        self._settings = settings
        self.pinged_at: dict[str, float] = {}
        # Each member's last grant, in multiples of lease_s.
        self._grant_multiples: dict[str, int] = {}

    def forget_all_except(self, nodes: set[str]) -> None:
        """Forget the ping schedule of all members except ``nodes``.

        A restarted member must not be pinged at the slower pace of its previous incarnation.
        """
        self.pinged_at = {node: time for node, time in self.pinged_at.items() if node in nodes}
        self._grant_multiples = {
            node: multiple for node, multiple in self._grant_multiples.items() if node in nodes
        }

    def pinged(self, node: str, now: float) -> None:
        self.pinged_at[node] = now

    def record_grant(self, node: str, lease_s: float) -> None:
        """Record the length of the member's last grant, which sets the interval between pings."""
        self._grant_multiples[node] = int((lease_s + ROUNDING_ERROR_S) / self._settings.lease_s)

    def members_due_for_ping(
        self, nodes: list[str], timeout_multiplier: float, next_beat: float, is_large: bool
    ) -> list[str]:
        """Return those of ``nodes`` whose ping cannot wait until the heartbeat at ``next_beat``.

        Args:
            nodes: The members that are pinged regularly.
            timeout_multiplier: The factor by which this node's timeouts are lengthened.
            next_beat: Monotonic seconds.
            is_large: Whether the cluster is so large that it needs fewer pings.
        """
        # We expect an answer every ``timeout_multiplier`` heartbeats. The gaps must also stay below
        # a quarter of the receiver's timeout, or it would take them as a sign of a busy host.
        beats_per_quarter_timeout = self._settings.down_after_s / 4 / self._settings.heartbeat_s
        max_beats = int(timeout_multiplier * min(1.0, beats_per_quarter_timeout))
        min_beats = self._settings.rarest_beats if is_large else 1

        return [
            node for node in nodes if next_beat > self._next_ping_at(node, min_beats, max_beats)
        ]

    def _next_ping_at(self, node: str, min_beats: int, max_beats: int) -> float:
        """Return when the member needs its next ping; minus infinity means at every heartbeat.

        If its last grant was n times the usual lease, the interval is n heartbeats, limited to the
        range from ``min_beats`` to ``max_beats``.
        """
        grant_multiple = self._grant_multiples.get(node, 0)
        interval_beats = max(min_beats, min(grant_multiple, max_beats))
        if grant_multiple == 0 or interval_beats == 1:
            return -math.inf

        # The result lies halfway between two heartbeats, so the earlier of the two sends the ping.
        last_pinged_at = self.pinged_at.get(node, -math.inf)
        return last_pinged_at + (interval_beats + 0.5) * self._settings.heartbeat_s
