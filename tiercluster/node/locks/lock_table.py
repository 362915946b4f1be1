"""The locks of this node's slots. Pure.

They are in no tier: nothing evicts them, and a failed tier loses none. A gained slot is opened by
the first request for one of its locks:

    gained --a record has all its locks (`handover`)--------------------------> open
           --a member that runs has not reported: it is asked, requests wait--> as above or below
           --a crash has taken them--> in doubt: nothing is granted, and holders put their locks
                                       back --it has been served for LOCK_LEASE_S--> open

That is enough for any TTL, because a holder renews a lock that would last longer than
LOCK_LEASE_S (`cluster/calls/holds.py`). Versions grow across owners, and so does `fence`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.cluster.wire import EVER, IN_DOUBT, LOCK_LEASE_S, Locks
from tiercluster.node.map_view import MapView
from tiercluster.node.ownership.slots import SlotOwnership, SlotState
from tiercluster.tiermap import Member, process_of

from .handover import MAX_TOLD, Held, Record, Records, alive

MAX_LOCKS = 100_000  # held at one time; more are refused
ASK_S = 0.25  # between two questions to a member that does not answer
PATIENCE_S = 2.0  # after asking for this long, go on as if it had crashed
SWEEP_S = 0.25  # between two looks for expired locks
SWEEP_SLOTS = 64  # in one look

REFUSED = 0  # in place of a version


class LockTable:
    """``next_version`` returns growing versions. ``ask`` asks a member for its report, which must
    include a slot; the answer goes to `hear`. Times are monotonic seconds."""

    def __init__(
        self,
        node: str,
        view: MapView,
        next_version: Callable[[], int],
        ask: Callable[[str, int, float], object],
    ) -> None:
        self._view, self._next_version, self._ask = view, next_version, ask
        self._me = Member(node, "")  # with the incarnation of this process, once it has one
        self._shown = ""  # this node's incarnation in the map, of whichever process
        self._records = Records()
        self._gained: dict[int, int] = {}  # this node's slots, each with that ring version
        self._unserved: set[int] = set()
        self._held_up_s, self._held_up_at = 0.0, -inf  # in all, and when last; see `held_up`
        # These two are times of `_serving_time`.
        self._served = [inf] * SLOTS  # since when
        self._since = [inf] * SLOTS  # since when no change of a lock is unknown; see `prepare`
        self._open: dict[int, dict[bytes, Held]] = {}
        self._asked: dict[str, tuple[int, float, float]] = {}  # slot, first and last time
        self._left: tuple[Locks, float] | None = None  # by an earlier process, and when
        self._is_stopped = False
        self._sweep_at, self._swept = -inf, 0
        self.refused = 0  # locks that an unknown client may have held

    @property
    def count(self) -> int:
        return sum(map(len, self._open.values()))

    # --- requests, each after `prepare` ---------------------------------------------------------

    def add(self, key: bytes, slot: int, holder: int, ttl: float, now: float) -> int | None:
        """The version of the lock, also if ``holder`` has it already; REFUSED if another client
        holds it, or may; None if there is no room."""
        if (held := self._find(key, slot, now)) is not None:
            return held.version if holder and held.holder == holder else REFUSED
        if self._is_in_doubt(slot, now):
            self.refused += 1
            return REFUSED
        if self._is_full(slot):
            return None
        return self._put(key, slot, Held(self._next_version(), holder, now + ttl))

    def extend(self, key: bytes, slot: int, version: int, ttl: float, now: float) -> int:
        """The new version; REFUSED unless the lock is known here with that version."""
        held = self._find(key, slot, now)
        if held is None or held.version != version:
            return REFUSED
        return self._put(key, slot, Held(self._next_version(), held.holder, now + ttl))

    def renew(self, key: bytes, slot: int, own: Held, may_put_back: bool, now: float) -> int:
        """The version of the lock if ``own.holder`` has it, else REFUSED. ``own``: the lock as the
        holder knows it. Of two that put one lock back, the one that got it later has it."""
        held = self._find(key, slot, now)
        if held is not None and held.holder == own.holder:
            if own.version < held.version:  # extended since this renewal was sent
                return held.version
            return self._put(key, slot, own if own.expires > held.expires else held)
        has_place = held.version < own.version if held is not None else not self._is_full(slot)
        is_taken = may_put_back and has_place and self._is_in_doubt(slot, now)
        return self._put(key, slot, own) if is_taken else REFUSED

    def release(self, key: bytes, slot: int, is_it: Callable[[Held], bool], now: float) -> int:
        """The version of the lock that was released, else REFUSED."""
        # This opens a slot that is in doubt, or a record that comes late would undo the release.
        locks, held = self._open.setdefault(slot, {}), self._find(key, slot, now)
        return locks.pop(key).version if held is not None and is_it(held) else REFUSED

    def look(self, key: bytes, slot: int, now: float) -> tuple[int, float]:
        """Version and seconds left; IN_DOUBT while it may have a holder; (0, 0.0) if it is free."""
        if (held := self._find(key, slot, now)) is not None:
            return held.version, held.expires - now
        if self._is_in_doubt(slot, now):
            return IN_DOUBT, self._since[slot] + LOCK_LEASE_S - self._serving_time(now)
        return 0, 0.0

    def _find(self, key: bytes, slot: int, now: float) -> Held | None:
        held = self._open.get(slot, {}).get(key)
        return held if held is not None and held.expires > now else None

    def _put(self, key: bytes, slot: int, held: Held) -> int:
        self._open.setdefault(slot, {})[key] = held
        return held.version

    def _is_in_doubt(self, slot: int, now: float) -> bool:
        return self._serving_time(now) - self._since[slot] < LOCK_LEASE_S

    def _is_full(self, slot: int) -> bool:
        return len(self._open.get(slot, ())) >= MAX_TOLD or self.count >= MAX_LOCKS

    # --- what earlier owners granted ------------------------------------------------------------

    def prepare(self, slot: int, now: float) -> bool:
        """Find out what is known of a served slot's locks; False while members are being asked. If
        they are not known, the slot stays unopened until one is changed: a member that was only
        frozen may report them yet."""
        if slot in self._open:
            return True
        self._served[slot] = min(self._served[slot], self._serving_time(now))
        record, needed = self._records.of[slot], self._needed(slot, now)
        if needed is None:
            return False
        clear_s = record.clear_s if record.through >= needed else 0.0
        self._since[slot] = self._served[slot] - clear_s
        if record.exact >= needed:
            self._open[slot] = dict(record.locks)
        return True

    def _needed(self, slot: int, now: float) -> int | None:
        """The version up to which a record must reach to lack nothing; None: not known yet."""
        gained, records = self._gained.get(slot, EVER), self._records
        if records.of[slot].exact >= gained:
            return gained
        others = [member for member in self._view.map.members if member.id != self._me.id]
        forgotten = {member.id: records.forgotten_by(member, slot, gained) for member in others}
        silent = [node for node, version in forgotten.items() if version is None]
        for node in silent:
            self._asked.setdefault(node, (slot, now, -inf))
        self._ask_due(now)
        if any(now - self._asked[node][1] < PATIENCE_S for node in silent):
            return None
        versions = [gained if version is None else version for version in forgotten.values()]
        return min(gained, max([records.forgot, *versions]))

    def _ask_due(self, now: float) -> None:
        for node, (slot, first, last) in list(self._asked.items()):
            if node not in self._view.others_up:
                del self._asked[node]
            elif now - last >= ASK_S:
                self._asked[node] = slot, first, now
                self._ask(node, slot, now)

    def hear(self, said: Locks, now: float) -> None:
        """Take a report. A process that the map does not show may be of another cluster."""
        member = self._view.map.member(said.node)
        if member is None or not member.process or member.process != process_of(said.incarnation):
            return
        self._records.hear(said, now)
        if (asked := self._asked.get(member.id)) is not None:
            gained = self._gained.get(asked[0])
            if gained is None or self._records.forgotten_by(member, asked[0], gained) is not None:
                del self._asked[member.id]

    def report(self, now: float, wanted: int | None = None) -> Locks:
        """The records that fit into a message, with that of the slot ``wanted``."""
        slots = self._records.page([s for s in range(SLOTS) if s not in self._open], wanted)
        version = EVER if self._is_stopped else self._view.version
        return self._records.report(self._me, version, slots, now)

    def stop(self, now: float) -> None:
        """This process changes no lock any more."""
        self._is_stopped = True
        for slot, gained in self._gained.items():
            self._close(slot, gained, self._view.version + 1, now)

    def for_successor(self, now: float) -> tuple[Locks, float]:
        """All records after `stop`, and their time. A process that never joined passes on what it
        found."""
        return self._left or (self._records.report(self._me, EVER, range(SLOTS), now), now)

    def succeed(self, said: Locks, said_at: float, now: float) -> None:
        """Take what an earlier process left for its successor. Only the map can tell whether that
        was the last one of this node, so it counts once this process has joined."""
        self._left = said, min(said_at, now)
        if self._me.incarnation:
            self._inherit()

    def _inherit(self) -> None:
        left, self._left = self._left, None
        if left is not None and process_of(left[0].incarnation) == self._view.predecessor != "":
            self._records.merge(*left)
            self._records.forgot = left[0].forgot

    # --- the map and time -----------------------------------------------------------------------

    def use_map(self, ownership: SlotOwnership, now: float) -> bool:
        """Take a map in which slots may have moved. True if the other members need a `report`: a
        slot was lost, or this node has rejoined and may have reached nobody when it lost its
        slots."""
        me, before, shown = self._view.me, self._gained, self._shown
        self._shown = me.incarnation if me is not None else ""
        if me is not None and me.incarnation == ownership.incarnation != "":
            self._joined(me)
        self._gained = _gained(ownership.slots, ownership.gained)
        for slot, gained in before.items() - self._gained.items():
            # Not the new version: maps may have been skipped, in which another served the slot.
            self._close(slot, gained, self._view.previous.version + 1, now)
        for slot, _ in self._gained.items() - before.items():
            self._served[slot] = inf
            self._unserved.add(slot)
        self._records.keep_reports_of(self._view.map.members)
        self._asked.clear()
        return bool(before.keys() - self._gained.keys()) or shown not in ("", self._shown)

    def _joined(self, me: Member) -> None:
        is_first, self._me = not self._me.incarnation, me
        if not is_first:
            return
        old, new = self._view.previous, self._view.map
        is_newcomer = new.follows(old) and old.member(me.id) is None
        self._records.forgot = 0 if is_newcomer else me.since_version
        if new.founded == me.incarnation:
            self._records.of = [Record(me.since_version, {}, me.since_version, inf)] * SLOTS
        self._inherit()

    def _close(self, slot: int, gained: int, version: int, now: float) -> None:
        """Make the record of a slot in which only this node can have changed a lock, from the
        version ``gained`` up to ``version``."""
        record, at = self._records.of[slot], self._serving_time(now)
        served_s, self._served[slot] = max(at - self._served[slot], 0.0), inf
        if slot in self._open:
            record = Record(version, self._open.pop(slot), version, at - self._since[slot])
        if gained <= record.exact < version:
            record = record._replace(exact=version)
        if gained <= record.through < version:
            record = record._replace(through=version, clear_s=record.clear_s + served_s)
        elif record.through < gained and served_s >= LOCK_LEASE_S:
            record = record._replace(through=version, clear_s=served_s)
        self._records.of[slot] = record

    def settled(self, now: float) -> None:
        """Every slot of this node is served, so no other node changes its locks."""
        while self._unserved:
            slot = self._unserved.pop()
            self._served[slot] = min(self._served[slot], self._serving_time(now))

    def held_up(self, since: float, now: float) -> None:
        """This node was frozen, or refused writes. No holder could put its lock back meanwhile, so
        that time does not count towards the end of a doubt."""
        self._held_up_s += now - max(since, self._held_up_at)
        self._held_up_at = now

    def _serving_time(self, now: float) -> float:
        """A clock that stands still while this node is `held_up`."""
        return now - self._held_up_s

    def tick(self, now: float) -> None:
        self._ask_due(now)
        if now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_S
        for _ in range(SWEEP_SLOTS):
            self._swept = slot = (self._swept + 1) % SLOTS
            self._records.sweep(slot, now)
            if self._open.get(slot):
                self._open[slot] = alive(self._open[slot], now)


def _gained(slots: Sequence[int], gained: Sequence[int]) -> dict[int, int]:
    return {slot: gained[slot] for slot in range(SLOTS) if slots[slot] != SlotState.NOT_MINE}
