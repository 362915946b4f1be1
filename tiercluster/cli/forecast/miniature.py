"""A node's tiers in miniature: they hold keys without values, and count where reads are answered.

    hot, by the real policy --evicted--> one log: its newest entries are in warm, older ones in cold
     ^------- read twice ----------------'                            those beyond on no tier

A full disk uses the real admission policy, and gives entries that were read a second chance.

A sample of the keys behaves in scaled-down tiers as all keys do in the real ones (Waldspurger et
al., Cache Modeling and Optimization using Miniature Simulations, ATC 2017).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from tiercluster.node.entries.lost_blocks import REMEMBERED_S
from tiercluster.node.entries.retention import Promotion
from tiercluster.node.tiers.admission import AdmissionFilter
from tiercluster.node.tiers.entry import COLD, HOT, REMOTE, WARM
from tiercluster.node.tiers.eviction import S3Fifo

MISSED = REMOTE + 1


@dataclass(frozen=True, slots=True)
class Room:
    """How many entries fit into each tier; 0: it is out of service. ``replica``: how many older
    entries can still be fetched from replicas."""

    hot: float
    warm: float
    cold: float
    replica: float = 0.0


@dataclass(slots=True)
class Miniature:
    """``reads_per_s``: the read rate of the sampled keys, which converts seconds to reads."""

    room: Room
    reads_per_s: float
    counts: list[int] = field(default_factory=lambda: [0] * (MISSED + 1))
    _policy: S3Fifo = field(default_factory=S3Fifo)
    _hot: dict[int, int] = field(default_factory=dict)  # rows
    _log: dict[int, tuple[int, bool, int]] = field(default_factory=dict)  # place, was read, time
    _written: list[int] = field(default_factory=list)  # the keys of the log, in order
    _hand: int = 0  # the number of them that have left the disk
    _admission: AdmissionFilter | None = None
    _promotion: Promotion = field(default_factory=Promotion)
    _reads: int = 0

    def play(self, keys: Iterable[int]) -> list[int]:
        """Read these keys; return how many reads each place has answered, and the misses."""
        self.counts = [0] * (MISSED + 1)
        for key in keys:
            self._reads += 1
            self.counts[self._read(key)] += 1
            self._give_second_chances()
        return self.counts

    def use(self, room: Room) -> None:
        """Resize the tiers; entries that no longer fit into hot move down."""
        self.room = room
        self._admission = self._admission if room.cold else None
        self._evict()

    def _read(self, key: int) -> int:
        if key in self._hot:
            self._policy.hit(self._hot[key])
            return HOT
        at, was_read, since = self._log.get(key, (0, False, 0))
        place = self._place(len(self._written) - at, since) if at else MISSED
        if self._admission:
            self._admission.note_read(key.to_bytes(4), is_miss=place == MISSED)
        if place == MISSED:
            self._log.pop(key, None)
            self._store(key, is_proven=False)
        elif self.room.hot and (place == REMOTE or (was_read and self._moves_up(key, place))):
            del self._log[key]
            self._store(key, is_proven=True)
        else:
            self._log[key] = at, True, since
        return place

    def _moves_up(self, key: int, place: int) -> bool:
        name = key.to_bytes(4)
        return not self._admission or self._promotion.note_reread(name, place, self.room.hot)

    def _give_second_chances(self) -> None:
        entries = int(self.room.warm + self.room.cold) + 1
        while self.room.cold and len(self._written) - self._hand > entries:
            self._admission = self._admission or AdmissionFilter(entries)
            key = self._written[self._hand]
            self._hand += 1
            if self._log.get(key, ())[:2] == (self._hand, True):
                self._append(key)

    def _place(self, age: int, since: int) -> int:
        """The location of an entry that has ``age`` newer ones after it in the log."""
        room = self.room
        if age < room.warm + room.cold:
            return WARM if age < room.warm else COLD
        is_remembered = self._reads - since < REMEMBERED_S * self.reads_per_s
        is_there = is_remembered and age < room.warm + room.cold + room.replica
        return REMOTE if is_there else MISSED

    def _store(self, key: int, *, is_proven: bool) -> None:
        """Store a key that was promoted, or that the application wrote after a miss."""
        if not self.room.hot:
            self._append(key)
            return
        self._hot[key] = self._policy.add(key.to_bytes(4), 1, is_proven)
        self._evict()

    def _evict(self) -> None:
        while self._policy.count > self.room.hot and (row := self._policy.victim()):
            name, is_new = self._policy.keys[row], self._policy.is_new(row)
            self._policy.remove(self._hot.pop(int.from_bytes(name)))
            if not (is_new and self._admission) or self._admission.admits(name):
                self._append(int.from_bytes(name))

    def _append(self, key: int) -> None:
        self._written.append(key)
        self._log[key] = len(self._written), False, self._reads
