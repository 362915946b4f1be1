"""Lengthens, on a busy host, the time after which this node considers a silent member gone.

On a quiet host messages arrive as they are sent, and half a second of silence is enough. On a busy
host members send late, or this node reads late. It then waits longer, in proportion to the longest
recent silence that ended. Lifeguard (Dadgar, Phillips and Currey 2018) does this for a node that is
late itself, accrual detectors (Hayashibara and others 2004) for late peers; this node cannot tell
the two apart.

A serving lease grows by the same multiplier (`heartbeats`), so on a busy host no member stops
serving because of a late answer.
"""

from __future__ import annotations

from tiercluster.node.settings import DetectorSettings

MAX_SMALL_CLUSTER_PEERS = 8  # other members; with more, the work per peer alone keeps a host busy
MAX_MULTIPLIER = 8.0  # times the usual wait
STEPS = (1.0, 1.5, 2.0, 3.0, 4.0, 6.0, MAX_MULTIPLIER)  # few, so that the shard is rarely told
SAFETY_FACTOR = 2.2  # times the longest recent silence: how long a member may be silent
HALF_LIFE_S = 10.0  # half-life of the longest silence


class TimeoutMultiplier:
    """The factor by which the failure detector's timeouts are lengthened; 1 on a quiet host.

    It grows with the gaps between a member's pings (*silences*). One long gap means little, since a
    process may have been paused once. So each gap counts as at most twice the longest recent one.
    """

    def __init__(self, settings: DetectorSettings) -> None:
        self._usual_timeout_s = settings.down_after_s
        self._heartbeat_s = settings.heartbeat_s
        self._longest_silence_s = 0.0
        self._updated_at = 0.0
        self._stalled_until = float("-inf")

    def silence_ended(self, silence_s: float, now: float) -> None:
        """Record that a member was heard again after ``silence_s``.

        A silence longer than the maximum timeout was an outage, and counts once however many
        members it cut off.
        """
        if silence_s > MAX_MULTIPLIER * self._usual_timeout_s:
            self.stalled(silence_s, now)
        else:
            self._record_silence(silence_s, now)

    def _record_silence(self, silence_s: float, now: float) -> None:
        """Update the longest recent silence, from which `factor` is computed.

        The new silence is capped, so that one outlier cannot slow failure detection much.
        """
        recent_s = self._longest_recent_silence_s(now)
        silence_s = min(silence_s, 2 * max(recent_s, self._heartbeat_s))
        self._longest_silence_s = max(silence_s, recent_s)
        self._updated_at = now

    def stalled(self, stalled_s: float, now: float) -> None:
        """Count a local worker's stall like a member's silence, since both indicate a busy host.

        Overlapping stalls count once.
        """
        stall_midpoint = now - stalled_s / 2
        if stall_midpoint > self._stalled_until:
            self._stalled_until = now
            self._record_silence(stalled_s, now)

    def _longest_recent_silence_s(self, now: float) -> float:
        """Return the longest silence, decayed by its age so that timeouts can shrink again."""
        half_lives = (now - self._updated_at) / HALF_LIFE_S
        return float(self._longest_silence_s * 0.5**half_lives)

    def factor(self, now: float) -> float:
        """Return the factor by which to lengthen the timeouts of failure detection now.

        It is the smallest of STEPS that puts the timeout well above the longest recent gap between
        a member's pings.
        """
        needed_factor = SAFETY_FACTOR * self._longest_recent_silence_s(now) / self._usual_timeout_s
        return next((step for step in STEPS if step >= needed_factor), MAX_MULTIPLIER)
