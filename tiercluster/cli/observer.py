"""Watches the tier map in the background, and records when each state was seen."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tiercluster.cluster.errors import TierclusterError
from tiercluster.tiermap import NodeState, TierMap, TierRef

from .admin_connection import open_admin
from .cluster_view import state_of
from .session import Invocation

WATCH_S = 0.25  # longest wait for a newer map in one request
AGAIN_S = 0.05
MAX_SIGHTS = 10_000  # maps; above this the oldest are dropped, except the first


@dataclass(frozen=True, slots=True)
class Sight:
    """A map, and when it was first seen (``at``, monotonic seconds)."""

    at: float
    map: TierMap


class Observer(threading.Thread):
    """Watches the map through its own connection and appends each newer one to ``sights``."""

    def __init__(self, session: Invocation, first: TierMap) -> None:
        super().__init__(name="observer", daemon=True)
        self._session = session
        self._stopping = threading.Event()
        self.sights = [Sight(time.monotonic(), first)]

    @property
    def map(self) -> TierMap:
        return self.sights[-1].map

    def stop(self) -> None:
        self._stopping.set()

    def run(self) -> None:
        with open_admin(self._session) as admin:
            while not self._stopping.is_set():
                try:
                    seen = admin.watch(self.map.version, WATCH_S)
                except TierclusterError:  # the member asked may be the one with the fault
                    self._stopping.wait(AGAIN_S)
                    continue
                if seen.version > self.map.version:
                    self.sights.append(Sight(time.monotonic(), seen))
                    del self.sights[1:-MAX_SIGHTS]

    def first(self, is_it: Callable[[TierMap], bool]) -> float | None:
        """When the first matching map was seen; None if there was none."""
        return next((sight.at for sight in self.sights if is_it(sight.map)), None)

    @property
    def states(self) -> dict[str, list[tuple[float, str]]]:
        """Each tier's states, oldest first, with the time at which each was first seen."""
        found: dict[str, list[tuple[float, str]]] = {}
        for sight in list(self.sights):
            for ref, state in _states(sight.map).items():
                seen = found.setdefault(ref, [])
                if not seen or seen[-1][1] != state:
                    seen.append((sight.at, state))
        return found


@contextmanager
def observed(session: Invocation) -> Iterator[Observer]:
    """Watch the map until the end of the block."""
    with open_admin(session) as admin:
        observer = Observer(session, admin.hello())
    observer.start()
    try:
        yield observer
    finally:
        observer.stop()
        observer.join()


def _states(tier_map: TierMap) -> dict[str, str]:
    return {
        str(TierRef(member.id, record.tier)): str(state_of(member, record))
        for member in tier_map.members
        if member.state is not NodeState.LEFT
        for record in member.tiers
    }
