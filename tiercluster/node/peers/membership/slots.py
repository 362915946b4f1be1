"""Tracks which slots this node owns, and serves a gained one once its old owner has stopped.

The grantors give each node its lease to serve, so they can confirm that a slot's previous owner has
stopped. The wait for that is the *handoff*.

    NOT_MINE --ASSIGNED--> HANDOFF --CONFIRMED--> SERVED
       ^                    |                      |
       '-----UNASSIGNED-----'----------------------'

A node stops serving a slot as soon as it applies a map that names another owner. A new owner first
waits for the lease handoff (`grants`). This is the second rule in docs/internals/protocol.md, and
keeps invariant I1: at most one node answers for a slot at any instant.

`TRANSITIONS` has every change of state. Which of a slot's entries the owner may serve is decided by
`replication.replica_state`. A pure core.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import IntEnum, StrEnum, auto
from typing import NamedTuple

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
_TRANSLATION_TABLES = {
    event: bytes.maketrans(bytes(row.keys()), bytes(row.values()))
    for event, row in TRANSITIONS.items()
}


class _Confirmation(NamedTuple):
    """A grantor's promise that no owner from before this tier map still serves on its lease."""

    incarnation: str
    map_version: int


class SlotOwnership:
    """Tracks which slots this process owns, and which of those it may serve already.

    Each time that the process joins, it gets an incarnation ``process_id#n``, which starts
    with no slots.

    - ``slots``: a `SlotState` for each slot, as bytes, because the gate reads them for every
      request.
    - ``gained_in_version``: by slot, the ring version at which this node last gained it. The gate
      refuses requests that were routed by an older map.
    - ``old_owners_stopped_at``: since when only the owners in this map can serve; infinite until
      the grantors have confirmed that.
    """

    def __init__(self, node: str, process_id: str) -> None:
        self._node = node
        self._process_id = process_id
        self.incarnation = ""
        self._map = TierMap()
        # By slot: its `SlotState`, and the map version in which this node last became its owner.
        self.slots = bytearray(SLOTS)
        self.gained_in_version = [0] * SLOTS

        # The grantors are the nodes that give out leases. A grantor "confirms" a tier map once no
        # previous owner of a slot can still be serving it.
        self._grantors: tuple[str, ...] = ()
        self._grantors_up: list[Member] = []
        self._confirmations: dict[str, _Confirmation] = {}  # by grantor
        self._early_confirmations: dict[str, _Confirmation] = {}  # of maps newer than ours

        # The handoff is the wait for that confirmation before serving newly gained slots.
        self._handoff_version: int | None = None  # the map to be confirmed; None without a handoff
        self._handoff_began = 0.0

        # Even a node that gains no slot needs to know when the previous owners have stopped.
        self._version_to_confirm: int | None = None
        self.old_owners_stopped_at = math.inf

    @property
    def is_handoff_complete(self) -> bool:
        """Whether none of this node's slots still waits for its previous owner to stop."""
        return self._handoff_version is None

    def handoff_s(self, now: float) -> float | None:
        """Return for how long the current lease handoff has lasted; None if there is none."""
        return None if self.is_handoff_complete else now - self._handoff_began

    @property
    def ring_version(self) -> int:
        return self._map.ring_version

    def _apply_to_all_slots(self, event: SlotEvent) -> None:
        self.slots = self.slots.translate(_TRANSLATION_TABLES[event])

    def _drop_all(self) -> None:
        """Stop serving all slots, and cancel any lease handoff in progress."""
        self._apply_to_all_slots(SlotEvent.UNASSIGNED)
        self._handoff_version = None

    def use_map(self, new: TierMap, now: float) -> bool:
        """Apply a newer tier map: stop serving the lost slots, and prepare the gained ones.

        A gained slot is not served at once, because its previous owner may still have the old map.
        The nodes that grant leases must first confirm that the previous owner has stopped.

        Returns:
            Whether the slots or this node's incarnation may have changed.
        """
        old = self._map
        self._map = new

        # Count the peers' confirmations of tier maps that this node has only now applied.
        for node, confirmation in list(self._early_confirmations.items()):
            if confirmation.map_version <= self._map.version:
                del self._early_confirmations[node]
                self._confirmations[node] = confirmation

        # If the grantors have changed, slots that this node is still taking over need the new
        # grantors to confirm this map.
        grantors = new.lease_grantors
        if grantors != self._grantors and not self.is_handoff_complete:
            self._handoff_version = new.version
        self._grantors = grantors
        self._grantors_up = [
            member
            for member in new.members
            if member.id in grantors and member.state is NodeState.UP
        ]

        me = new.member(self._node)
        has_new_ring = new.ring_version != old.ring_version
        # If owners have changed, or this node begins to copy its future slots, it needs a new
        # confirmation that no previous owner is serving.
        if has_new_ring or _begins_to_backfill(old.member(self._node), me):
            self._version_to_confirm = new.version
            self.old_owners_stopped_at = math.inf

        is_first_map = old.version == 0
        if has_new_ring or is_first_map:
            self._use_new_ring(me, now)
            return True

        self._complete_handoff_if_confirmed(now)

        # The owners are the same, but this node may have rejoined without getting any slot, because
        # none of its tiers is readable. It must still ping under the new incarnation.
        if me is None or not self._is_this_process(me):
            return False
        if me.incarnation == self.incarnation:
            return False
        self.incarnation = me.incarnation
        self._drop_all()
        return True

    def _use_new_ring(self, me: Member | None, now: float) -> None:
        """Recompute which slots this node owns, because the hash ring has changed.

        A newly gained slot is not served until its previous owner is confirmed to have stopped.
        That wait is the handoff. ``me`` is this node's record in the new tier map.
        """
        if me is None or not self._is_this_process(me):
            self._drop_all()
            return

        has_rejoined = me.incarnation != self.incarnation
        self.incarnation = me.incarnation
        is_serving = me.serves and not self._map.is_stopped
        if has_rejoined or not is_serving:  # A node that rejoins starts without slots.
            self._drop_all()

        # This map may begin a handoff. One that is already running keeps its starting time.
        if self.is_handoff_complete:
            self._handoff_began = now
        if is_serving:
            self._assign_slots(self._map)

        # The confirmations may have arrived before the map did.
        self._complete_handoff_if_confirmed(now)

    def _is_this_process(self, me: Member) -> bool:
        """Whether this member, which has our id, is this very process."""
        return me.process == self._process_id

    def _assign_slots(self, new: TierMap) -> None:
        """Work out from a new hash ring which slots this node owns.

        A gained slot enters the state HANDOFF. It is served once the nodes that grant leases have
        confirmed that all previous owners have applied this ring.
        """
        # Each table gives a slot's next state, indexed by its current state.
        state_if_assigned = _TRANSLATION_TABLES[SlotEvent.ASSIGNED]
        state_if_unassigned = _TRANSLATION_TABLES[SlotEvent.UNASSIGNED]
        owners = ring_of(new).owners(serving_nodes(new))
        has_gained_slots = False

        for slot, owner in enumerate(owners):
            old_state = self.slots[slot]
            if owner == self._node:
                new_state = state_if_assigned[old_state]
            else:
                new_state = state_if_unassigned[old_state]

            self.slots[slot] = new_state
            is_newly_gained = new_state != old_state and new_state == SlotState.HANDOFF
            if is_newly_gained:
                self.gained_in_version[slot] = new.ring_version
                has_gained_slots = True

        # Decide which tier map must be confirmed before this node serves its gained slots.
        if self._handoff_version is not None:
            # Slots that were already waiting must now wait for the newest map. Otherwise:
            # 1. Map 5 moves a slot from node A to us, map 6 moves it back, and map 7 to us again.
            # 2. We apply map 5, and skip to map 7. A is at map 6, and serves the slot.
            # 3. Map 6 is confirmed. If that were enough, we would serve the slot while A does.
            self._handoff_version = max(self._handoff_version, new.ring_version)
        elif has_gained_slots and new.ring_version > 0:
            self._handoff_version = new.ring_version

    def confirm(self, node: str, incarnation: str, version: int, now: float) -> None:
        """Record a promise that all owners from before map ``version`` have stopped serving.

        The promise comes from ``node``, one of the nodes that grant leases. With enough such
        promises, this node starts serving the slots that it has gained.
        """
        previous = self._confirmations.get(node)
        is_already_known = (
            previous is not None
            and previous.incarnation == incarnation
            and previous.map_version >= version
        )
        if is_already_known:
            return

        confirmation = _Confirmation(incarnation, version)
        if version > self._map.version:
            # That map may return our slots to their previous owner, so wait until we have it too.
            self._early_confirmations[node] = confirmation
        else:
            self._confirmations[node] = confirmation
            self._complete_handoff_if_confirmed(now)

    def _complete_handoff_if_confirmed(self, now: float) -> None:
        """Start serving the gained slots, if their previous owners have certainly stopped.

        Nodes apply a tier map at different times. A previous owner serves the old values until it
        applies the map, or its lease ends. The nodes that grant leases (the grantors) confirm when
        one of the two has happened, and half of them must have done so.
        """
        if self._handoff_version is None and self._version_to_confirm is None:
            return  # No confirmation is awaited.

        confirmed_by = [member for member in self._grantors_up if self._has_confirmed(member)]
        if len(confirmed_by) < half_of(len(self._grantors)):
            return

        self._handoff_version = None
        self._version_to_confirm = None
        self.old_owners_stopped_at = now
        self._apply_to_all_slots(SlotEvent.CONFIRMED)

    def _has_confirmed(self, member: Member) -> bool:
        """Return whether a grantor has confirmed that the previous slot owners have stopped.

        The confirmation must date from after the member last joined. It must be for the tier map
        that this node's takeover waits for, or a later one.
        """
        confirmation = self._confirmations.get(member.id)
        if confirmation is None or confirmation.incarnation != member.incarnation:
            return False

        awaited_versions = (self._handoff_version, self._version_to_confirm)
        return all(
            confirmation.map_version >= version
            for version in awaited_versions
            if version is not None
        )


def _begins_to_backfill(before: Member | None, after: Member | None) -> bool:
    """Return whether a member has begun to receive its slots' entries between two tier maps."""
    if after is None or not after.is_backfilling:
        return False
    if before is None:
        return True
    return not before.is_backfilling or before.incarnation != after.incarnation
