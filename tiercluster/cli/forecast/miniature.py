"""A node's tiers in miniature: they hold keys without values, and count where reads are answered.

    hot, by the real policy --evicted--> one log: its newest entries are in warm, older ones in cold
     ^------- read twice ----------------'                            those beyond on no tier

A sample of all reads of some keys behaves here as all reads do in tiers as much larger (Waldspurger
et al., Cache Modeling and Optimization using Miniature Simulations, ATC 2017).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from tiercluster.node.entries.lost_blocks import REMEMBERED_S
from tiercluster.node.tiers.entry import COLD, HOT, REMOTE, WARM
from tiercluster.node.tiers.eviction import S3Fifo

MISSED = REMOTE + 1


@dataclass(frozen=True, slots=True)
class Room:
    """How many entries fit into each tier; 0: it is out of service. ``replica``: how many older
    ones other nodes still have, and are asked for."""

    hot: float
    warm: float
    cold: float
    replica: float = 0.0


@dataclass(slots=True)
class Miniature:
    """``reads_per_s``: of the sampled keys, for what is forgotten after a time."""

    room: Room
    reads_per_s: float
    counts: list[int] = field(default_factory=lambda: [0] * (MISSED + 1))
    _policy: S3Fifo = field(default_factory=S3Fifo)
    _hot: dict[int, int] = field(default_factory=dict)  # rows
    _log: dict[int, tuple[int, bool, int]] = field(default_factory=dict)  # place, was read, time
    _end: int = 0
    _reads: int = 0

    def play(self, keys: Iterable[int]) -> list[int]:
        """Read these keys; return how many reads each place has answered, and the misses."""
        self.counts = [0] * (MISSED + 1)
        for key in keys:
            self._reads += 1
            self.counts[self._read(key)] += 1
        return self.counts

    def use(self, room: Room) -> None:
        """From now on the tiers have this room; what no longer fits into hot moves down."""
        self.room = room
        self._evict()

    def _read(self, key: int) -> int:
        if key in self._hot:
            self._policy.hit(self._hot[key])
            return HOT
        at, was_read, since = self._log.get(key, (0, False, 0))
        place = self._place(self._end - at, since) if at else MISSED
        if place == MISSED:
            self._log.pop(key, None)
            self._store(key, is_proven=False)
        elif (was_read or place == REMOTE) and self.room.hot:
            del self._log[key]
            self._store(key, is_proven=True)
        else:
            self._log[key] = at, True, since
        return place

    def _place(self, age: int, since: int) -> int:
        """Where the entry is before which so many others have left the log's end."""
        room = self.room
        if age < room.warm + room.cold:
            return WARM if age < room.warm else COLD
        is_remembered = self._reads - since < REMEMBERED_S * self.reads_per_s
        is_there = is_remembered and age < room.warm + room.cold + room.replica
        return REMOTE if is_there else MISSED

    def _store(self, key: int, *, is_proven: bool) -> None:
        """What was missed is stored by the application."""
        if not self.room.hot:
            self._append(key)
            return
        self._hot[key] = self._policy.add(key.to_bytes(4), 1, is_proven)
        self._evict()

    def _evict(self) -> None:
        while self._policy.count > self.room.hot and (row := self._policy.victim()):
            evicted = int.from_bytes(self._policy.keys[row])
            self._policy.remove(row)
            del self._hot[evicted]
            self._append(evicted)

    def _append(self, key: int) -> None:
        self._end += 1
        self._log[key] = self._end, False, self._reads
