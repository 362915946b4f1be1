"""Chooses the member that a follower gets the map from, and when to switch. Pure.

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
        self._tried: set[str] = set()  # addresses, in this round
        self._rounds = 0
        self._has_followed = self._is_confirmed = False
        self.leave_at = self._suspected_at = -math.inf

    def choose(self, tier_map: TierMap, seeds: Sequence[str], now: float) -> str | None:
        """The address to try next; None if none is known. A round has all voters, the seeds, and
        one other member, which may know of new voters. The seeds come first only at the start: a
        seed may be another name of the member that has just failed."""
        others = sorted((m for m in tier_map.present if m.id != self._node), key=self._rank)
        voters = [m.address for m in others if m.votes]
        addresses = [*voters, *seeds] if self._has_followed else [*seeds, *voters]
        if rest := sorted(m.address for m in others if not m.votes):
            addresses.append(rest[self._rounds % len(rest)])
        if not addresses:
            return None
        if self._tried.issuperset(addresses):
            self._tried, self._rounds = set(), self._rounds + 1
        address = next(one for one in addresses if one not in self._tried)
        self._tried.add(address)
        ids = {member.address: member.id for member in others}
        self._member, self._is_confirmed = ids.get(address, ""), False
        self.leave_at = now + SILENCE_S
        return address

    def _rank(self, member: Member) -> tuple[bool, bool, int]:
        """Healthy members first, not the one just left; each follower in its own order."""
        is_out = member.state is not NodeState.UP or member.id == self._member
        spread = xxh3_64_intdigest(f"{self._node} {member.id}".encode())
        return is_out, bool(member.unreachable_by), spread

    def confirmed(self, member: str, now: float) -> None:
        """The member says that it votes and has a quorum."""
        self._member, self._tried = member, set()
        self._has_followed = self._is_confirmed = True
        self.leave_at = now + SILENCE_S

    def disconnected(self) -> None:
        """Switch at once if a confirmed member disconnects; a new connection gets its full time."""
        if self._is_confirmed:
            self.leave_at = -math.inf

    def suspected(self, member: str, now: float) -> None:
        """This node reports a member as silent. A node that suspects all of them must still stay
        with one for long enough to get an answer."""
        if member == self._member and now - self._suspected_at > SILENCE_S:
            self._suspected_at, self.leave_at = now, -math.inf
