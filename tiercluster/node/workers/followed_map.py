"""A follower's state: the map, its events, and the outcomes of its proposals.

An outcome or a barrier is delivered once the map has reached its version. A node that knew the
outcome of its report, but not the resulting map, would grant to a member that this map excludes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from typing import Any

from tiercluster.cluster.wire import MapUpdate
from tiercluster.tiermap import (
    MAX_EVENTS,
    MAX_OUTCOMES,
    Event,
    MapState,
    Outcome,
    TierMap,
    are_strangers,
    decode_delta,
    decode_map,
    patch,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, ReplicaEvent

_decoded = lru_cache(1)(decode_map)  # each renewal of the subscription brings the map again


class FollowedMap:
    """``deliver`` gets each new state, and each barrier that is done."""

    def __init__(self, state: MapState, deliver: Callable[[ReplicaEvent[Any]], object]) -> None:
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
