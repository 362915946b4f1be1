"""Which slots this node may serve now. A gained slot waits until its last owner has stopped.

    NOT_MINE --ASSIGNED--> HANDOFF --CONFIRMED--> SERVED
       ^                    |                      |
       '-----UNASSIGNED-----'----------------------'

A node stops serving a slot as soon as it applies a map that names another owner. But nodes apply a
map at different times, so the new owner first waits for the *lease handoff*: half of the grantors
must confirm that no previous owner still serves on a lease from them (`grants`). This is the second
rule in docs/internals/protocol.md, and keeps invariant I1: at most one node answers for a slot
at any instant.

`TRANSITIONS` has every change of state. Which of a slot's entries the owner may serve is decided by
`replication.replica_state`. A pure core.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import IntEnum, StrEnum, auto

from tiercluster.cluster.protocol.routing import SLOTS, ring_of, serving_nodes
from tiercluster.tiermap import Member, NodeState, TierMap
from tiercluster.tiermap.types import half_of


class SlotState(IntEnum):
    """Whether this node serves a slot, is waiting to take it over, or does not own it."""

    NOT_MINE = 0  # refuses it with the newer map
    HANDOFF = 1  # asks the client to retry: the previous owner may still be serving
    SERVED = 2  # lets it pass, if the node has its serving lease


class SlotEvent(StrEnum):
    """An event that changes whether this node owns, or may serve, a slot."""

    ASSIGNED = auto()  # a new ring names this node as the owner
    UNASSIGNED = auto()  # it names another, or this node's incarnation no longer serves
    CONFIRMED = auto()  # enough grantors have confirmed the map


# Maps and peers cause these events, so each is legal in every state.
TRANSITIONS: Mapping[SlotEvent, Mapping[SlotState, SlotState]] = {
    SlotEvent.ASSIGNED: {
        SlotState.NOT_MINE: SlotState.HANDOFF,
        SlotState.HANDOFF: SlotState.HANDOFF,
        SlotState.SERVED: SlotState.SERVED,
    },
    SlotEvent.UNASSIGNED: dict.fromkeys(SlotState, SlotState.NOT_MINE),
    SlotEvent.CONFIRMED: {
        SlotState.NOT_MINE: SlotState.NOT_MINE,
        SlotState.HANDOFF: SlotState.SERVED,
        SlotState.SERVED: SlotState.SERVED,
    },
}
# The same table in the form that `bytearray.translate` takes: by event, indexed by state.
_NEXT = {
    event: bytes.maketrans(bytes(row.keys()), bytes(row.values()))
    for event, row in TRANSITIONS.items()
}


class SlotOwnership:
    """Tracks which slots this process owns, and which of those it may serve already.

    Each time that the process joins, it gets an incarnation ``process_id#n``, which starts
    with no slots.

    - ``slots``: a `SlotState` for each slot, as bytes, because the gate reads them for every
      request.
    - ``gained``: by slot, the ring version at which this node last gained it. The gate refuses
      requests that were routed by an older map.
    - ``agreed_at``: since when only the owners in this map can serve; infinite until the grantors
      have confirmed that.
    """

    def __init__(self, node: str, process_id: str) -> None:
        self._node = node
        self._process_id = process_id
        self.incarnation = ""
        self._map = TierMap()
        self._confirmed: dict[str, tuple[str, int]] = {}  # by grantor: incarnation, map version
        self._ahead: dict[str, tuple[str, int]] = {}  # confirmed maps that are newer than ours
        self._required = 0  # the map version that the grantors must confirm; 0: no handoff
        self._handoff_began = 0.0
        self._awaited = 0  # the same for `agreed_at`, even if this node gains no slot
        self.agreed_at = math.inf
        self._grantors: tuple[str, ...] = ()
        self._grantors_up: list[Member] = []
        self.slots = bytearray(SLOTS)
        self.gained = [0] * SLOTS

    @property
    def is_handoff_complete(self) -> bool:
        """Whether none of this node's slots still waits for its previous owner to stop."""
        return self._required == 0

    def handoff_s(self, now: float) -> float | None:
        """Return for how long the current lease handoff has lasted; None if there is none."""
        return None if self.is_handoff_complete else now - self._handoff_began

    @property
    def ring_version(self) -> int:
        return self._map.ring_version

    def _move_all(self, event: SlotEvent) -> None:
        self.slots = self.slots.translate(_NEXT[event])

    def _drop_all(self) -> None:
        """Stop serving all slots, and cancel any lease handoff in progress."""
        self._move_all(SlotEvent.UNASSIGNED)
        self._required = 0

    def use_map(self, new: TierMap, now: float) -> bool:
        """Apply a newer tier map: stop serving the lost slots, and prepare the gained ones.

        A gained slot is served only once its previous owner is known to have stopped.

        Returns:
            Whether the slots or this node's incarnation may have changed.
        """
        old, self._map = self._map, new
        self._catch_up_with_peers()
        self._use_grantors(new)
        me = new.member(self._node)
        was = old.member(self._node)
        has_backfilled = me and was and was.is_backfilling and was.incarnation == me.incarnation
        if new.ring_version != old.ring_version or (
            me and me.is_backfilling and not has_backfilled
        ):
            self._awaited = new.version
            self.agreed_at = math.inf
        if new.ring_version == old.ring_version and old.version:
            self._complete_handoff(now)
            return self._joined_without_serving(me)
        if me is None or not self._is_ours(me):
            self._drop_all()
            return True
        serves = me.serves and not new.is_stopped
        if me.incarnation != self.incarnation or not serves:
            self.incarnation = me.incarnation
            self._drop_all()
        if self.is_handoff_complete:
            self._handoff_began = now  # if this map begins one
        if serves:
            self._assign(new)
        # Also for a node that only backfills: the confirmations may all have come before the map.
        self._complete_handoff(now)
        return True

    def _joined_without_serving(self, me: Member | None) -> bool:
        """Adopt a new incarnation of this process that has joined without changing the ring.

        That happens when none of its tiers is readable. The node owns nothing, but must ping under
        the new incarnation.

        Returns:
            Whether there was such an incarnation.
        """
        if me is None or not self._is_ours(me):
            return False
        if me.incarnation == self.incarnation:
            return False
        self.incarnation = me.incarnation
        self._drop_all()
        return True

    def _is_ours(self, me: Member) -> bool:
        """Whether this member, which has our id, is this very process."""
        return me.process == self._process_id

    def _use_grantors(self, new: TierMap) -> None:
        """Take the set of lease-granting nodes from a new tier map.

        If the set has changed, slots that this node is still taking over need the new set to
        confirm this map.
        """
        before = self._grantors
        self._grantors = ids = new.grantors
        self._grantors_up = [m for m in new.members if m.id in ids and m.state is NodeState.UP]
        if self._required and ids != before:
            self._required = new.version

    def _assign(self, new: TierMap) -> None:
        """Work out from a new hash ring which slots this node owns.

        Gained slots, including those still waiting from earlier maps, are served only after the
        lease-granting nodes have confirmed this ring.
        """
        node = self._node
        slots = self.slots
        gained = self.gained
        ring_version = new.ring_version
        assigned = _NEXT[SlotEvent.ASSIGNED]
        unassigned = _NEXT[SlotEvent.UNASSIGNED]
        for slot, owner in enumerate(ring_of(new).owners(serving_nodes(new))):
            was = slots[slot]
            slots[slot] = (assigned if owner == node else unassigned)[was]
            if slots[slot] != was and slots[slot] == SlotState.HANDOFF:
                gained[slot] = ring_version
                self._required = max(self._required, ring_version)
        if self._required:
            # Slots that are still in HANDOFF wait for this ring, too:
            # 1. Map 5 gives us a slot of A. Map 6 gives it back to A, and map 7 to us again.
            # 2. We get 5 and then, by a snapshot, 7. A has applied 6, and serves the slot.
            # 3. A confirms 6. That would do for map 5, and we would serve beside A.
            self._required = max(self._required, ring_version)

    def confirm(self, node: str, incarnation: str, version: int, now: float) -> None:
        """Record a lease grantor's promise that no owner from before map ``version`` still serves.

        With enough such promises, this node starts serving the slots that it has gained. One about
        a tier map newer than ours counts only once we have applied that map, which may return those
        slots to their previous owner.
        """
        known = self._confirmed.get(node)
        if known is not None and known[0] == incarnation and known[1] >= version:
            return
        if version > self._map.version:
            self._ahead[node] = (incarnation, version)
            return
        self._confirmed[node] = (incarnation, version)
        self._complete_handoff(now)

    def _catch_up_with_peers(self) -> None:
        """Count the peers' confirmations of tier maps that this node has only now applied."""
        for node, (incarnation, version) in list(self._ahead.items()):
            if version <= self._map.version:
                del self._ahead[node]
                self._confirmed[node] = (incarnation, version)

    def _complete_handoff(self, now: float) -> None:
        """Start serving the gained slots, if their previous owners have certainly stopped.

        That is certain once half of the lease-granting nodes have confirmed the tier map.
        """
        # Nodes apply a map at different times:
        # 1. A map moves a slot from A to us. We apply it at once, and A a moment later.
        # 2. A client with the new map writes a key here, and is answered.
        # 3. A client with the old map reads that key at A, which has a lease and the old value.
        # A stops when it applies the map, or when its lease ends. The grantors know of both.
        needed = half_of(len(self._grantors))
        is_waiting = self._required or self._awaited
        if is_waiting and sum(map(self._has_confirmed, self._grantors_up)) >= needed:
            self._required = 0
            self._awaited = 0
            self.agreed_at = now
            self._move_all(SlotEvent.CONFIRMED)

    def _has_confirmed(self, member: Member) -> bool:
        """Return whether a lease-granting member has confirmed that previous slot owners stopped.

        The confirmation must date from after the member last joined. It must be for the tier map
        that this node's takeover waits for, or a later one.
        """
        incarnation, version = self._confirmed.get(member.id, ("", 0))
        return incarnation == member.incarnation and version >= max(self._required, self._awaited)
