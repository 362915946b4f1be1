"""A follower's state: the map, its events, and the outcomes of its proposals.

An outcome or a barrier is delivered once the map has reached its version. A node that knew the
outcome of its report, but not the resulting map, would grant to a member that this map excludes.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.protocol.messages import MapUpdate
from tiercluster.tiermap import (
    MAX_EVENTS,
    MAX_OUTCOMES,
    Event,
    MapState,
    Member,
    NodeState,
    Outcome,
    TierMap,
    are_strangers,
    decode_delta,
    decode_map,
    patch,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, ConsensusEvent

_decoded = lru_cache(1)(decode_map)  # each renewal of the subscription brings the map again


class FollowedMap:
    """``deliver`` gets each new state, and each barrier that is done."""

    def __init__(self, state: MapState, deliver: Callable[[ConsensusEvent[Any]], object]) -> None:
        self._state = state
        self._deliver = deliver
        self._barriers: dict[str, int] = {}  # token: the version that must be applied first
        # Outcomes whose version is not applied here yet.
        self._early: deque[Outcome] = deque(maxlen=MAX_OUTCOMES)

    @property
    def map(self) -> TierMap:
        return self._state.map

    @property
    def newest_event(self) -> int:
        """The version of the newest event known, 0 without one."""
        return self._state.events[-1].version if self._state.events else 0

    def is_foreign(self, update: MapUpdate) -> bool:
        """Whether the update is of another cluster. ValueError if it cannot be read."""
        told = _decoded(update.data) if update.base == 0 else decode_delta(update.data)
        return are_strangers(told.founded, self._state.map.founded)

    def updated(self, update: MapUpdate) -> TierMap:
        """The map after this update. ValueError if an earlier update is missing."""
        if update.base == 0:
            return _decoded(update.data)
        return patch(self._state.map, decode_delta(update.data))

    def use_map(self, new: TierMap) -> None:
        self._state = replace(self._state, map=new)
        self._deliver(Applied(self._state))

    def remember(self, events: tuple[Event, ...] = (), outcomes: tuple[Outcome, ...] = ()) -> None:
        newest = self.newest_event
        fresh = tuple(e for e in events if e.version > newest)
        self._state = replace(
            self._state,
            events=(self._state.events + fresh)[-MAX_EVENTS:],
            outcomes=(self._state.outcomes + outcomes)[-MAX_OUTCOMES:],
        )
        self._deliver(Applied(self._state))

    def decided(self, outcome: Outcome) -> None:
        """Keep each outcome once, although every repetition of its command is answered."""
        if all(early.command_id != outcome.command_id for early in self._early):
            self._early.append(outcome)

    def barrier_decided(self, token: str, version: int) -> None:
        self._barriers[token] = version

    def catch_up(self) -> None:
        """Deliver the outcomes and barriers that the map has reached."""
        version = self._state.map.version
        known = tuple(o for o in self._early if o.version <= version)
        if known:
            early = (o for o in self._early if o.version > version)
            self._early = deque(early, maxlen=MAX_OUTCOMES)
            self.remember(outcomes=known)
        for token, version in list(self._barriers.items()):
            if self._state.map.version >= version:
                del self._barriers[token]
                self._deliver(BarrierDone(token, ok=True))


# --- Upstream -------------------------------------------------------------------------------------
# Chooses the member that a follower gets the map from, and when to switch. Pure.
#
# A follower reports and learns of failures through that member. If the member itself fails, the
# failover waits until the follower has found another.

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
