"""What this node has last heard from each other member. Times are monotonic seconds.

`heartbeats` feeds in the pings and pongs. Replication reads from them which replicas are
unreachable, and what time it is on a replica's clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

CATCHING_UP = 8.0  # times the usual timeout, for a replica with another map or a busy link
_NO_MAP = 0, -math.inf


class Contact:
    """Tracks each other live member's last answer to a ping, tier map version and clock offset.

    Most members are pinged rarely, so only a *watched* member can count as silent. A ping starts
    the watch. The answer ends it, unless this node still depends on that member.
    """

    def __init__(self) -> None:
        self._heard: dict[str, float] = {}  # by watched member: when its silence began
        self._asked: set[str] = set()  # members whose answer to a ping is outstanding
        self._incarnations: dict[str, str] = {}
        self._maps: dict[str, tuple[int, float]] = {}  # by member: its version, and since when
        self._transfers: dict[str, float] = {}  # by member: when one last made progress
        self._offsets: dict[str, float] = {}  # by member: its clock minus ours
        # This node's tier map version, and when that map was applied.
        self._version, self._version_at = _NO_MAP
        # By member: the map version under which it has reported itself fully synced, or 0.
        self.fully_synced_in: dict[str, int] = {}
        # By member, the last commit number that it has reported for its ledger.
        self.commits: dict[str, int] = {}
        # By member, whether its last ping said that it has hidden persistent values to restore.
        self.has_suspended: dict[str, bool] = {}
        self.handing_over: set[str] = set()  # members that stop once all are fully synced

    def use_members(self, incarnations: dict[str, str], version: int, now: float) -> None:
        """Track the other members that are UP in a new map.

        A new incarnation does not inherit the silence or the clock of the previous one, and is
        watched until it answers.
        """
        if version != self._version:
            self._version = version
            self._version_at = now
        known, self._incarnations = self._incarnations, incarnations
        same = {
            node for node, incarnation in incarnations.items() if known.get(node) == incarnation
        }
        self._heard = {node: at for node, at in self._heard.items() if node in same}
        self._asked &= same
        self._transfers = {node: at for node, at in self._transfers.items() if node in same}
        self.has_suspended = {node: has for node, has in self.has_suspended.items() if node in same}
        self.commits = {node: commit for node, commit in self.commits.items() if node in same}
        self.expect([node for node in incarnations if node not in same], now)
        self._maps = {node: seen for node, seen in self._maps.items() if node in incarnations}
        self._offsets = {n: s for n, s in self._offsets.items() if known[n] == incarnations.get(n)}
        self.fully_synced_in = {n: v for n, v in self.fully_synced_in.items() if n in incarnations}
        self.handing_over = {n for n in self.handing_over if known.get(n) == incarnations.get(n)}

    def ping_received(self, node: str, fully_synced_in: int, hands_over: bool) -> None:
        """Record whether a member is fully synced, and whether it waits to hand over its slots.

        A drain needs both facts before it may rely on the member's copies.
        """
        self.fully_synced_in[node] = fully_synced_in
        if hands_over:
            self.handing_over.add(node)

    def note_commit(self, node: str, commit: int) -> None:
        """Record the highest commit number that a member has reported for its ledger.

        If the member returns with a disk that lacks this commit, the disk is an outdated copy.
        """
        if commit > self.commits.get(node, 0):
            self.commits[node] = commit

    def clear(self, now: float) -> None:
        """Restart all members' silence timers, because this node has just joined or rejoined."""
        self._heard.clear()
        self.expect(self._incarnations, now)

    def expect(self, nodes: Iterable[str], now: float) -> None:
        """Start timing these members' silence, so that `silent` finds those that answer no ping.

        A timer that is already running is kept.
        """
        for node in nodes:
            if node in self._incarnations:
                self._heard.setdefault(node, now)
                self._asked.add(node)

    def watched(self, needed: Collection[str]) -> list[str]:
        """Return the members to ping: those ``needed``, and those whose answer is outstanding.

        Stop timing the silence of all others.
        """
        self._heard = {n: at for n, at in self._heard.items() if n in needed or n in self._asked}
        return list(dict.fromkeys([*needed, *self._heard]))

    def pong_received(self, node: str, now: float, map_version: int = 0) -> None:
        """Restart a watched member's silence timer.

        Also note when its map version last rose, because `is_overdue` gives more time to a member
        that is still applying maps.
        """
        if node in self._heard:
            self._heard[node] = now
            self._asked.discard(node)
            if map_version > self._maps.get(node, _NO_MAP)[0]:
                self._maps[node] = map_version, now

    def note_transfer(self, node: str, now: float) -> None:
        """Record that a member is receiving a long message of ours, or has answered with values.

        It is alive, and its confirmations may be waiting behind such messages. So may its pongs, if
        it has no second connection for pings.
        """
        self._transfers[node] = now
        if node in self._heard:
            self._heard[node] = now

    def note_clock(
        self, node: str, incarnation: str, clock: float, asked_at: float, now: float
    ) -> None:
        """Update the estimate of the offset between a member's clock and this node's.

        The member's clock showed ``clock`` at some time between ``asked_at`` and ``now`` (Cristian,
        1989). The estimate moves only as far as these bounds force it to, so a slow answer does not
        spoil what a quick one has shown.
        """
        if self._incarnations.get(node) == incarnation:
            least = clock - now
            most = clock - asked_at
            self._offsets[node] = min(max(self._offsets.get(node, most), least), most)

    def clock_ms(self, node: str, now: float) -> int:
        """Convert ``now`` to milliseconds on the member's clock; 0 until it has answered a ping.

        A replica counts TTLs from this time, so that a delayed message does not lengthen them.
        """
        offset = self._offsets.get(node)
        return 0 if offset is None else max(math.ceil((now + offset) * 1000), 0)

    def is_overdue(self, node: str, sent_at: float, now: float, after_s: float) -> bool:
        """Whether a replica should have confirmed a message sent at ``sent_at`` by now.

        A replica refuses messages while its map differs from ours. Marking it out of sync for that
        would create yet another map for members to lag behind. So it gets more time while either
        node's map has changed recently, or ours is the older one. It also does while a transfer
        makes progress, because a backfill would only add to the load on the link.
        """
        version, version_at = self._maps.get(node, _NO_MAP)
        progress_at = max(version_at, self._version_at, self._transfers.get(node, -math.inf))
        is_catching_up = now - progress_at < after_s or version > self._version
        return now - sent_at > after_s * (CATCHING_UP if is_catching_up else 1.0)

    def stalled(self, now: float) -> None:
        """Restart all silence timers: this process was paused, so it could not hear anybody."""
        self._heard = dict.fromkeys(self._heard, now)

    def silent(self, now: float, after_s: float) -> set[str]:
        """Return the watched members that have answered no ping for ``after_s``."""
        return {node for node, at in self._heard.items() if now - at > after_s}
