"""When this node pings the others: with every heartbeat, or half as often while that is enough.

    HURRIED --neither for QUIET_S--> QUIET --a data request, or a heartbeat came late--> HURRIED

A pure core. Times are monotonic seconds.
"""

from __future__ import annotations

import math

from tiercluster.node.control.patience import MANY
from tiercluster.node.settings import DetectorSettings

QUIET_S = 5.0
ROUNDED_S = 0.001  # leases travel as whole milliseconds
LATE_S = 0.05  # a heartbeat this late means a busy host, which ends the quiet pace


def _rarest(settings: DetectorSettings) -> int:
    """Every second heartbeat is enough for a ping if a lease survives one late ping."""
    return 2 if 4 * settings.heartbeat_s <= settings.lease_s else 1


class Pulse:
    """``due``: the next heartbeat; ``hurried_at``: the last data request or late heartbeat."""

    def __init__(self, settings: DetectorSettings, now: float) -> None:
        self._usual_s = settings.heartbeat_s
        self._quiet_s = settings.heartbeat_s * _rarest(settings)
        self._interval_s = self._usual_s
        self.due = 0.0
        self.hurried_at = now

    def beat(self, now: float) -> None:
        """Note a heartbeat and schedule the next one."""
        if now > self.due + LATE_S:
            self.hurried_at = now
        self._interval_s = self._quiet_s if now > self.hurried_at + QUIET_S else self._usual_s
        self.due = now + self._interval_s

    def join(self, now: float) -> None:
        """Another member pings: ping now too if our heartbeat is due soon. Members that ping at the
        same time wake up once for all messages of the others. Only while quiet: on a busy host they
        never fall into step, and would all ping twice as often."""
        if self._interval_s > self._usual_s and now > self.due - self._interval_s / 2:
            self.due = now


class Renewals:
    """Chooses the members to ping at each heartbeat. A lease four times the usual length is renewed
    a quarter as often, so the pings, quadratic in the number of members, back off on a busy host.
    With more than MANY peers, each is pinged at most every second heartbeat: a majority grants even
    if some pings are late."""

    def __init__(self, settings: DetectorSettings) -> None:
        self._settings = settings
        self._asked_at: dict[str, float] = {}
        self._factors: dict[str, int] = {}  # each member's last grant, in multiples of lease_s

    def keep(self, nodes: set[str]) -> None:
        """Forget all other members."""
        self._asked_at = {node: at for node, at in self._asked_at.items() if node in nodes}
        self._factors = {node: factor for node, factor in self._factors.items() if node in nodes}

    def asked(self, node: str, now: float) -> None:
        self._asked_at[node] = now

    def granted(self, node: str, lease_s: float) -> None:
        self._factors[node] = int((lease_s + ROUNDED_S) / self._settings.lease_s)

    def due(self, nodes: list[str], patience: float, next_beat: float) -> list[str]:
        """The members that cannot wait for the next heartbeat. Our own ``patience`` also caps the
        interval, because we expect answers that often. Gaps between pings count as silences, so
        they must stay well below the timeout, or patience would never fall again."""
        quarter = self._settings.down_after_s / 4 / self._settings.heartbeat_s
        most = int(patience * min(1.0, quarter))
        least = _rarest(self._settings) if len(nodes) > MANY else 1
        return [node for node in nodes if next_beat > self._due_at(node, least, most)]

    def _due_at(self, node: str, least: int, most: int) -> float:
        factor = self._factors.get(node, 0)
        heartbeats = max(least, min(factor, most))
        if not factor or heartbeats == 1:
            return -math.inf
        return self._asked_at.get(node, -math.inf) + (heartbeats + 0.5) * self._settings.heartbeat_s
