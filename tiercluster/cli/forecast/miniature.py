"""A node's tiers in miniature: they hold keys without values, and tell where reads are answered.

    hot, by the real policy --evicted--> warm --the oldest--> the log of cold --> on no tier
     ^------- read again -----------------'--------------------'

A full disk uses the real admission policy, and gives entries that were read a second chance.
An entry that moves up leaves a dead copy in cold, but none in warm, as if it had its own block.

A sample of the keys behaves in scaled-down tiers as all keys do in the real ones (Waldspurger et
al., Cache Modeling and Optimization using Miniature Simulations, ATC 2017).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tiercluster.node.entries.cold_disk import DUE_SHARE
from tiercluster.node.entries.retention import Promotion
from tiercluster.node.entries.tiering import LEAVING_SHARE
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
    room: Room
    _policy: S3Fifo = field(default_factory=S3Fifo)
    _hot: dict[int, int] = field(default_factory=dict)  # rows
    _warm: OrderedDict[int, None] = field(default_factory=OrderedDict)  # oldest first
    _log: dict[int, int] = field(default_factory=dict)  # positions
    _written: list[int] = field(default_factory=list)  # the keys of the log, in order
    _hand: int = 0  # the number of them that have had their second chance
    _marked: set[int] = field(default_factory=set)  # read since they left hot
    _admission: AdmissionFilter | None = None
    _promotion: Promotion = field(default_factory=Promotion)

    def play(self, keys: Iterable[int]) -> list[int]:
        """Read these keys; return the place that answered each, or MISSED."""
        places = []
        for key in keys:
            places.append(self._read(key))
            self._give_second_chances()
        return places

    def use(self, room: Room) -> None:
        """Take the tiers without room out of service; their entries move down."""
        self.room = room
        self._admission = self._admission if room.cold else None
        if not room.hot:
            for key in [int.from_bytes(name) for name in self._policy.hottest_first()]:
                self._policy.remove(self._hot.pop(key))
                self._append(key)
        self._spill()
        self._give_second_chances()

    def _read(self, key: int) -> int:
        if key in self._hot:
            self._policy.hit(self._hot[key])
            return HOT
        place = self._place(key)
        if self._admission:
            self._admission.note_read(key.to_bytes(4), is_miss=place == MISSED)
        if place == MISSED or (self.room.hot and self._moves_up(key, place)):
            self._forget(key)
            self._store(key, is_proven=place != MISSED)
        else:
            self._marked.add(key)
        return place

    def _moves_up(self, key: int, place: int) -> bool:
        if place == REMOTE or (place == COLD and self._log[key] < self._hand):
            return True
        if key in self._marked and self._admission:
            return self._promotion.note_reread(key.to_bytes(4), place, self.room.hot)
        return key in self._marked

    def _give_second_chances(self) -> None:
        warm, cold = self.room.warm, self.room.cold
        while cold and len(self._written) - self._hand > cold - cold / DUE_SHARE:
            self._admission = self._admission or AdmissionFilter(int(warm + cold) + 1)
            key = self._written[self._hand]
            if key in self._marked and key in self._log and self._log[key] == self._hand:
                self._forget(key)
                self._append(key)
            self._hand += 1

    def _place(self, key: int) -> int:
        """The location of a key that is not in hot."""
        if key not in self._log:
            return WARM if key in self._warm else MISSED
        age = len(self._written) - self._log[key]
        if age <= self.room.cold:
            return COLD
        return REMOTE if age <= self.room.cold + self.room.replica else MISSED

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
        self._warm[key] = None
        self._spill()

    def _spill(self) -> None:
        """With a disk to write to, warm keeps some of its room free."""
        free = self.room.warm / LEAVING_SHARE if self.room.cold else 0
        while len(self._warm) > self.room.warm - free:
            key, _ = self._warm.popitem(last=False)
            self._log[key] = len(self._written)
            self._written.append(key)

    def _forget(self, key: int) -> None:
        self._warm.pop(key, None)
        self._log.pop(key, None)
        self._marked.discard(key)
