"""The table of locks, including those of a slot's previous owner. Pure.

They are in no tier: nothing evicts them, and a failed tier loses none. A slot is *clear* once all
its locks are known. A newly gained slot is not: its last owner's locks may still be held.

    gained --it was the cluster's founder--> clear
           --the last owner reports its locks, on request or in a farewell--> clear
           --no report: it crashed, or is cut off--> a lock of T seconds is granted once T
             have passed since this node began to serve the slot; until then nobody gets it

By then every lock of T seconds from the last owner has ended. This assumes that all clients ask
for the same time under one name; one that asks for less than the holder did could get the lock too
early. Versions grow across owners, and so does `fence`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from tiercluster.cluster.keys import LOCKS_MARK
from tiercluster.cluster.routing.ring import SLOTS, ring_of
from tiercluster.cluster.routing.router import serving_nodes
from tiercluster.node.ownership.slots import SlotState
from tiercluster.tiermap import NodeState, TierMap, process_of

from .handover import (
    HAS_STILL,
    NEVER_HAD,
    Farewell,
    Held,
    Owner,
    Told,
    locks_by_slot,
    tell_all,
    tell_slot,
)

MAX_LOCKS = 100_000  # held at one time; more are refused
ASK_S = 0.25  # retry interval if the last owner does not answer
AGAIN_S = 0.03  # retry interval if it does not know yet
PATIENCE_S = 0.6  # after asking for this long, tell waiting clients that the lock is held
SWEEP_S = 5.0  # between removals of expired locks
SWEEP_LOCKS = 5000  # looked at in one tick

HELD = 0  # by a client that this node may not know; also the version of a refused ADD


class No(Enum):
    """Why a lock was not granted, although no holder is known."""

    ASKING = auto()  # the last owner is being asked: try again in a moment
    FULL = auto()  # MAX_LOCKS


class _Past(NamedTuple):
    """A slot's locks at the time this node lost it. Kept after the slot is regained, because the
    interim owner may still ask for them."""

    lost: int
    since: float
    held: Mapping[bytes, Held]


def is_lock(key: bytes) -> bool:
    """Whether this wire key belongs to a lock, of `lock` or of `get_or_set`. The mark must be
    in its namespace: the rest is a client's to choose."""
    return key.startswith(LOCKS_MARK, 1) and key[0] >= len(LOCKS_MARK)


class LockTable:
    """The locks of this node's slots. ``next_version`` returns growing versions. ``ask`` asks a
    node about a slot that it lost at a ring version; the answer goes to `told`. Times are monotonic
    seconds."""

    def __init__(
        self,
        node: str,
        next_version: Callable[[], int],
        ask: Callable[[str, int, int, float], object],
    ) -> None:
        self._node = node
        self._next_version = next_version
        self._ask = ask
        self._held: dict[bytes, Held] = {}
        self._map = TierMap()
        self._incarnation = ""
        self._mine = bytearray(SLOTS)
        self._gained = [0] * SLOTS
        # Since when this node knows of all locks granted in a slot; -inf: always, inf: not yet.
        self._since = [inf] * SLOTS
        self._lost = [0] * SLOTS  # the ring version at which each slot was lost
        self._past: dict[int, _Past] = {}
        self._before: dict[int, Owner] = {}  # the last owner of each slot that is not clear
        self._asked: dict[int, tuple[float, float]] = {}  # by slot: the first and the last time
        self._owners: frozenset[Owner] = frozenset()  # members whose farewells may be useful
        self._farewells: dict[Owner, Farewell] = {}
        self._unsettled = False
        self._swept_at = -inf
        self._unswept: list[bytes] = []
        self.refused = 0  # locks that an unknown client may have held

    @property
    def count(self) -> int:
        return len(self._held)

    # --- requests -------------------------------------------------------------------------------

    def add(self, key: bytes, slot: int, ttl: float, now: float) -> int | No:
        """The version of the granted lock, or HELD if another client holds it."""
        if self._find(key, now) is not None:
            return HELD
        if not self._is_clear(slot, ttl, now):
            answer = self._clear_up(slot, now)
            return self.add(key, slot, ttl, now) if answer is None else answer
        if len(self._held) >= MAX_LOCKS:
            return No.FULL
        return self._grant(key, slot, ttl, now)

    def extend(self, key: bytes, slot: int, version: int, ttl: float, now: float) -> int:
        """The new version, or HELD if the caller no longer holds the lock."""
        held = self._find(key, now)
        if held is None or held.version != version:
            return HELD
        return self._grant(key, slot, ttl, now)

    def release(self, key: bytes, version: int | None, now: float) -> bool:
        held = self._find(key, now)
        if held is None or (version is not None and held.version != version):
            return False
        del self._held[key]
        return True

    def look(self, key: bytes, now: float) -> tuple[int, float]:
        """Version and seconds left; (0, 0.0) if no holder is known."""
        held = self._find(key, now)
        return (0, 0.0) if held is None else (held.version, held.expires - now)

    def _find(self, key: bytes, now: float) -> Held | None:
        held = self._held.get(key)
        return held if held is not None and held.expires > now else None

    def _grant(self, key: bytes, slot: int, ttl: float, now: float) -> int:
        version = self._next_version()
        self._held[key] = Held(version, now + ttl, slot)
        return version

    # --- slots that are not clear ---------------------------------------------------------------

    def _is_clear(self, slot: int, ttl: float, now: float) -> bool:
        return now - self._since[slot] >= ttl

    def _clear_up(self, slot: int, now: float) -> int | No | None:
        """None if the slot's locks are known now and the caller should look again; else the
        answer."""
        if self._has_heard(slot):
            return None
        before = self._before.get(slot)
        if before is None or not self._is_there(before):
            self.refused += 1
            return HELD
        first, last = self._asked.get(slot, (now, -inf))
        if now - last >= ASK_S:
            self._asked[slot] = (first, now)
            self._ask(before.node, slot, self._gained[slot], now)
        if now - first < PATIENCE_S:
            return No.ASKING
        self.refused += 1
        return HELD

    def _has_heard(self, slot: int) -> bool:
        """Whether a farewell of the last owner covers the slot; if so, learn its locks."""
        before = self._before.get(slot)
        farewell = self._farewells.get(before) if before is not None else None
        if farewell is None or not farewell.is_about(slot, self._gained[slot]):
            return False
        self._learn(slot, farewell.clear_since[slot], farewell.by_slot.get(slot, {}))
        return True

    def _is_there(self, owner: Owner) -> bool:
        member = self._map.member(owner.node)
        is_up = member is not None and member.state is NodeState.UP
        return is_up and member is not None and member.process == owner.process

    def told(self, slot: int, ring_version: int, told: Told | None, now: float) -> None:
        """Take the last owner's answer; None if it does not know."""
        is_about_now = self._gained[slot] == ring_version
        if not is_about_now or slot not in self._before:
            return
        if told is None and slot in self._asked:
            self._asked[slot] = (self._asked[slot][0], now - ASK_S + AGAIN_S)
        elif told is not None and told.clear_s:
            self._learn(slot, now - told.clear_s[0], locks_by_slot(told, now).get(slot, {}))

    def _learn(self, slot: int, clear_since: float, held: Mapping[bytes, Held]) -> None:
        del self._before[slot]
        self._asked.pop(slot, None)
        self._since[slot] = clear_since
        for key, one in held.items():
            self._held.setdefault(key, one)

    def answer(self, slot: int, ring_version: int, now: float) -> Told | None:
        """The locks of a slot that this node lost at ``ring_version``, for the next owner. None if
        this node did not own the slot until then, or has not lost it yet."""
        past = self._past.get(slot)
        if past is not None and past.lost == ring_version:
            return tell_slot(past.since, past.held.items(), now)
        if slot >= SLOTS or self._mine[slot] or self._lost[slot] != ring_version:
            return None
        if slot in self._before and self._clear_up(slot, now) is No.ASKING:
            return None  # it asks its own predecessor first
        held = ((key, held) for key, held in self._held.items() if held.slot == slot)
        return tell_slot(self._since[slot], held, now)

    def farewell(self, now: float, is_last: bool = True) -> Told | None:
        """The locks of this node, for all members, when it has lost slots or stops granting
        (``is_last``). Includes slots lost earlier, whose next owner may not know yet. None if they
        do not fit into one message."""
        lost = tuple([self._lost_at(slot, is_last) for slot in range(SLOTS)])
        return tell_all(self._since, self._held.items(), lost, now)

    def _lost_at(self, slot: int, is_last: bool) -> int:
        """The slot's entry in `Told.lost`. NEVER_HAD also while a previous owner can tell more,
        unless this is the last farewell."""
        if not self._gained[slot] or (self._mine[slot] and not is_last):
            return NEVER_HAD
        before = None if self._has_heard(slot) else self._before.get(slot)
        may_learn_more = before is not None and self._is_there(before) and not is_last
        if self._since[slot] == inf or may_learn_more:
            return NEVER_HAD
        return HAS_STILL if self._mine[slot] else self._lost[slot]

    def hear_farewell(self, node: str, incarnation: str, told: Told, now: float) -> None:
        owner = Owner(node, process_of(incarnation))
        if owner in self._owners:
            since = tuple([now - clear_s for clear_s in told.clear_s])
            self._farewells[owner] = Farewell(since, locks_by_slot(told, now), told.lost)

    # --- the map and time -----------------------------------------------------------------------

    def use_map(self, new: TierMap, slots: Sequence[int], gained: Sequence[int]) -> bool:
        """Take a map in which slots were gained or lost. True if other members need a `farewell`: a
        slot was lost, or this process has rejoined and may have reached nobody when it lost its
        slots. ``slots``: SlotState of each; ``gained``: the ring version at which each became
        ours."""
        incarnation = self._incarnation
        owners = self._last_owners(new)
        self._map = new
        me = new.member(self._node)
        self._incarnation = me.incarnation if me is not None else ""
        has_lost = bool(incarnation) and self._incarnation != incarnation
        is_founder = bool(self._incarnation) and new.founded == self._incarnation
        fresh, by_slot = set[int](), defaultdict[int, dict[bytes, Held]](dict)
        for key, one in self._held.items():
            by_slot[one.slot][key] = one
        for slot in range(SLOTS):
            is_mine, was_mine = slots[slot] != SlotState.NOT_MINE, self._mine[slot]
            if is_mine and not (was_mine and gained[slot] == self._gained[slot]):
                fresh.add(slot)
                if self._lost[slot]:
                    held = by_slot.get(slot, {})
                    self._past[slot] = _Past(self._lost[slot], self._since[slot], held)
                self._begin(slot, owners[slot], is_founder and not self._gained[slot])
                self._gained[slot] = gained[slot]
            elif was_mine and not is_mine:
                self._lost[slot] = new.ring_version
                has_lost = True
            self._mine[slot] = is_mine
        if fresh:
            self._held = {k: held for k, held in self._held.items() if held.slot not in fresh}
            self._unsettled = True
        members = (Owner(m.id, m.process) for m in new.members)
        self._owners = frozenset((*members, *self._before.values()))
        self._farewells = {o: told for o, told in self._farewells.items() if o in self._owners}
        return has_lost

    def _begin(self, slot: int, before: Owner | None, is_first: bool) -> None:
        self._asked.pop(slot, None)
        self._before.pop(slot, None)
        if before is not None:
            self._before[slot] = before
        self._since[slot] = -inf if is_first and before is None else inf

    def _last_owners(self, new: TierMap) -> list[Owner | None]:
        """The owner of each slot before this map. A process that is new in the map uses the same
        map without itself; the member that it asks knows whether that is right."""
        was, now_me = self._map.member(self._node), new.member(self._node)
        is_new = was is None or now_me is None or was.incarnation != now_me.incarnation
        before = new if is_new else self._map
        serving = serving_nodes(before) - ({self._node} if is_new else frozenset())
        names = {m.id: Owner(m.id, m.process) for m in before.members}
        owners = ring_of(before).owners(serving)
        return [names[o] if o is not None else None for o in owners]

    def settled(self, now: float) -> None:
        """Every slot of this node is served, so from now on it knows of all locks."""
        if not self._unsettled:
            return
        self._unsettled = False
        for slot in range(SLOTS):
            if self._since[slot] == inf and self._mine[slot]:
                self._since[slot] = now

    def tick(self, now: float) -> None:
        if now - self._swept_at >= SWEEP_S and not self._unswept:
            self._swept_at, self._unswept = now, list(self._held)
            waiting_s = 2 * SWEEP_S
            self._asked = {s: t for s, t in self._asked.items() if now - t[1] < waiting_s}
        for _ in range(min(SWEEP_LOCKS, len(self._unswept))):
            if self._find(key := self._unswept.pop(), now) is None:
                self._held.pop(key, None)
