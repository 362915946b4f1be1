"""What the shard knows of each member from pings and pongs. Pure; times are monotonic seconds.

A pong shows that *our* messages reach the member, which is what replication needs to know. Whether
its pings reach us is another question, for `control.failure_detector` (decision 0034).
"""

from __future__ import annotations

import math


class Contact:
    """For each other member that is UP: its last pong, its clock, and whether it is whole."""

    def __init__(self) -> None:
        self._pong_at: dict[str, float] = {}  # by member
        self._incarnations: dict[str, str] = {}
        self._offsets: dict[str, float] = {}  # by member: its clock minus ours
        self.whole_in: dict[str, int] = {}  # by member: the map under which it lacks nothing, or 0
        self.handing_over: set[str] = set()  # members that wait for that, to stop

    def use_members(self, incarnations: dict[str, str], now: float) -> None:
        """Take the members that are UP in this map. A new incarnation has not been pinged yet."""
        known, self._incarnations = self._incarnations, incarnations
        self._pong_at = {
            node: self._pong_at.get(node, now) if known.get(node) == incarnation else now
            for node, incarnation in incarnations.items()
        }
        self._offsets = {n: s for n, s in self._offsets.items() if known[n] == incarnations.get(n)}
        self.whole_in = {n: v for n, v in self.whole_in.items() if n in incarnations}
        self.handing_over = {n for n in self.handing_over if known.get(n) == incarnations.get(n)}

    def ping_received(self, node: str, whole_in: int, hands_over: bool) -> None:
        """Take what a member's ping says of its copies."""
        self.whole_in[node] = whole_in
        if hands_over:
            self.handing_over.add(node)

    def clear(self) -> None:
        """Reset for a new incarnation of this node, which has pinged nobody yet."""
        self._pong_at.clear()

    def pong_received(self, node: str, now: float) -> None:
        if node in self._pong_at:
            self._pong_at[node] = now

    def note_clock(
        self, node: str, incarnation: str, clock: float, asked_at: float, now: float
    ) -> None:
        """The member's clock showed ``clock`` between ``asked_at`` and ``now`` (Cristian, 1989).
        The estimate moves only as far as these bounds force it, so quick answers prevail."""
        if self._incarnations.get(node) == incarnation:
            least, most = clock - now, clock - asked_at
            self._offsets[node] = min(max(self._offsets.get(node, most), least), most)

    def clock_ms(self, node: str, now: float) -> int:
        """``now`` on the member's clock; 0 until it has answered a ping."""
        offset = self._offsets.get(node)
        return 0 if offset is None else max(math.ceil((now + offset) * 1000), 0)

    def stalled(self, now: float) -> None:
        """This process was paused: the silence of the others says nothing yet."""
        self._pong_at = dict.fromkeys(self._pong_at, now)

    def silent(self, now: float, after_s: float) -> set[str]:
        """The members that have not answered for ``after_s``."""
        return {node for node, at in self._pong_at.items() if now - at > after_s}
