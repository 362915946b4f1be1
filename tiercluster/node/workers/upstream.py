"""Which member a follower takes the map from, and when it turns to another. Pure.

A follower reports and learns of failures through that member. If the member itself fails, the
failover waits until the follower has found another.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from xxhash import xxh3_64_intdigest

from tiercluster.tiermap import Member, NodeState, TierMap

SILENCE_S = 2.5  # without news of a quorum: try another member


class Upstream:
    """``node``: the follower's id. ``leave_at``: when to try the next member, monotonic seconds."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._member = ""  # its id, if known
        self._tried: list[str] = []  # addresses, since the last member that had a quorum
        self._has_followed = self._is_confirmed = False
        self.leave_at = self._suspected_at = -math.inf

    def choose(self, tier_map: TierMap, seeds: Sequence[str], now: float) -> str | None:
        """The address to try next; None if none is known. Each is tried once before any is tried
        again. The seeds come first only at the start: a seed may be another name of the member
        that has just failed."""
        others = sorted((m for m in tier_map.present if m.id != self._node), key=self._rank)
        ids = {member.address: member.id for member in others}
        voters = [m.address for m in others if m.votes] if self._has_followed else []
        addresses = [*voters, *seeds, *ids]
        if not addresses:
            return None
        if set(addresses) <= set(self._tried):
            self._tried = []
        address = next(one for one in addresses if one not in self._tried)
        self._tried.append(address)
        self._member, self._is_confirmed = ids.get(address, ""), False
        self.leave_at = now + SILENCE_S
        return address

    def _rank(self, member: Member) -> tuple[bool, bool, bool, int]:
        """Voters first, the healthy ones before the others; each follower in its own order."""
        is_out = member.state is not NodeState.UP or member.id == self._member
        spread = xxh3_64_intdigest(f"{self._node} {member.id}".encode())
        return not member.votes, is_out, bool(member.unreachable_by), spread

    def confirmed(self, member: str, now: float) -> None:
        """The member says that it votes and has a quorum."""
        self._member, self._tried = member, self._tried[-1:]
        self._has_followed = self._is_confirmed = True
        self.leave_at = now + SILENCE_S

    def disconnected(self) -> None:
        """There is no connection. One that is still being made is given its time."""
        if self._is_confirmed:
            self.leave_at = -math.inf

    def suspected(self, member: str, now: float) -> None:
        """This node reports a member as silent. A node that suspects all of them must still stay
        with one for long enough to get an answer."""
        if member == self._member and now - self._suspected_at > SILENCE_S:
            self._suspected_at, self.leave_at = now, -math.inf
