"""Each member's last answer to a ping: its time, map and clock. Times are monotonic seconds."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

CATCHING_UP = 8.0  # times the usual patience with a replica
_NO_MAP = 0, -math.inf


class Contact:
    """For each other member that is UP: its last pong, its clock, and whether it is whole.

    Only a member that is *watched* can be silent. A ping begins that, and an answer ends it unless
    this node goes on depending on the member."""

    def __init__(self) -> None:
        self._heard: dict[str, float] = {}  # by member that is watched
        self._asked: set[str] = set()  # those that owe an answer
        self._incarnations: dict[str, str] = {}
        self._maps: dict[str, tuple[int, float]] = {}  # by member: its version, and since when
        self._offsets: dict[str, float] = {}  # by member: its clock minus ours
        self._version, self._version_at = _NO_MAP  # of this node
        self.fully_synced_in: dict[
            str, int
        ] = {}  # by member: the map under which it lacks nothing, or 0
        self.handing_over: set[str] = set()  # members that wait for that, to stop

    def use_members(self, incarnations: dict[str, str], version: int, now: float) -> None:
        """Take the members that are UP in this map. A new incarnation has not been pinged yet."""
        if version != self._version:
            self._version, self._version_at = version, now
        known, self._incarnations = self._incarnations, incarnations
        same = {node for node, one in incarnations.items() if known.get(node) == one}
        self._heard = {node: at for node, at in self._heard.items() if node in same}
        self._asked &= same
        self.expect([node for node in incarnations if node not in same], now)
        self._maps = {node: seen for node, seen in self._maps.items() if node in incarnations}
        self._offsets = {n: s for n, s in self._offsets.items() if known[n] == incarnations.get(n)}
        self.fully_synced_in = {n: v for n, v in self.fully_synced_in.items() if n in incarnations}
        self.handing_over = {n for n in self.handing_over if known.get(n) == incarnations.get(n)}

    def ping_received(self, node: str, fully_synced_in: int, hands_over: bool) -> None:
        """Take what a member's ping says of its copies."""
        self.fully_synced_in[node] = fully_synced_in
        if hands_over:
            self.handing_over.add(node)

    def clear(self, now: float) -> None:
        """Reset for a new incarnation of this node, which has pinged nobody yet."""
        self._heard.clear()
        self.expect(self._incarnations, now)

    def expect(self, nodes: Iterable[str], now: float) -> None:
        """Watch these members until they answer a ping."""
        for node in nodes:
            if node in self._incarnations:
                self._heard.setdefault(node, now)
                self._asked.add(node)

    def watched(self, needed: Collection[str]) -> list[str]:
        """The members to ping: those ``needed``, and those that owe an answer."""
        self._heard = {n: at for n, at in self._heard.items() if n in needed or n in self._asked}
        return list(dict.fromkeys([*needed, *self._heard]))

    def pong_received(self, node: str, now: float, map_version: int = 0) -> None:
        """The member has answered."""
        if node in self._heard:
            self._heard[node] = now
            self._asked.discard(node)
            if map_version > self._maps.get(node, _NO_MAP)[0]:
                self._maps[node] = map_version, now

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

    def is_overdue(self, node: str, sent_at: float, now: float, after_s: float) -> bool:
        """Whether the member should have confirmed a message sent at ``sent_at``. It cannot while
        its map differs from ours, and replacing it would create another map that more members lag
        behind. So it gets more time while either map is changing, or ours is older."""
        version, version_at = self._maps.get(node, _NO_MAP)
        is_catching_up = (
            now - max(version_at, self._version_at) < after_s or version > self._version
        )
        return now - sent_at > after_s * (CATCHING_UP if is_catching_up else 1.0)

    def stalled(self, now: float) -> None:
        """This process was paused: the silence of the others says nothing yet."""
        self._heard = dict.fromkeys(self._heard, now)

    def silent(self, now: float, after_s: float) -> set[str]:
        """The members that have not answered for ``after_s``."""
        return {node for node, at in self._heard.items() if now - at > after_s}
