"""Which slots this node serves now. A gained slot settles first.

    not mine --the map names me--> settling --every UP member has applied it--> served
        ^-----------------the map names another (at once)-------------------------+

A pure core. It is the second rule in decision 0004 that keeps a key's owner unique at any time.
`replica_state` decides which older entries a new owner may serve.
"""

from __future__ import annotations

from enum import IntEnum

from tiercluster.addresses import is_name
from tiercluster.cluster.protocol.routing import SLOTS, ring_of, serving_nodes
from tiercluster.tiermap import Member, NodeState, TierMap


class SlotState(IntEnum):
    NOT_MINE = 0
    SETTLING = 1
    SERVED = 2


class SlotOwnership:
    """The slots of one process of one node. Each join or rejoin of the process ``token`` is an
    incarnation ``token#n``, and a new one starts with no slots. ``fence_s`` is how long a lease may
    outlive its last grant: a member removed by force while UP gets that long to stop by itself."""

    def __init__(self, node: str, token: str, fence_s: float) -> None:
        self._node = node
        self._token = token
        self._fence_s = fence_s
        self.incarnation = ""
        self._map = TierMap()
        self._confirmed: dict[str, tuple[str, int]] = {}
        self._ahead: dict[str, tuple[str, int]] = {}  # confirmed maps that are newer than ours
        self._required = 0  # the ring version that every other UP member must have applied
        self._not_before = 0.0
        self.leases_until = 0.0  # until then, leases may be longer than usual
        self._fencing = False
        self._up_since = 0  # the version at which the newest of the UP members came
        self.slots = bytearray(SLOTS)  # SlotState
        self.gained = [0] * SLOTS  # the ring version at which each slot became mine
        self.newest_gain = 0

    @property
    def is_settled(self) -> bool:
        """Whether every slot of this node is served."""
        return self._required == 0

    @property
    def ring_version(self) -> int:
        return self._map.ring_version

    def _drop_all(self) -> None:
        self.slots = bytearray(SLOTS)
        self._required = 0

    def is_mine(self, slot: int) -> bool:
        """Whether the map names this node as the owner, served or settling."""
        return self.slots[slot] != SlotState.NOT_MINE

    def use_map(self, new: TierMap, now: float) -> bool:
        """Take a newer map; True if the slots of this node may have changed."""
        old, self._map = self._map, new
        self._catch_up_with_peers()
        if self._may_be_leased(old, new):
            self._fencing = True
        self._up_since = max((m.since_version for m in new.members), default=0)
        me = new.member(self._node)
        if new.ring_version == old.ring_version and old.version:
            self._settle(now)
            return self._joined_without_serving(me)
        if me is None or not self._is_ours(me):
            self._drop_all()
            return True
        if me.incarnation != self.incarnation or not me.serves:
            self.incarnation = me.incarnation
            self._drop_all()
        if not me.serves:
            return True
        self._assign(new)
        self._settle(now)
        return True

    def _joined_without_serving(self, me: Member | None) -> bool:
        """Whether this process has a new incarnation that left the ring unchanged, because none of
        its tiers is readable. It still takes part, and pings under its new name."""
        if me is None or not self._is_ours(me):
            return False
        if me.incarnation == self.incarnation:
            return False
        self.incarnation = me.incarnation
        self._drop_all()
        return True

    def _is_ours(self, me: Member) -> bool:
        """Whether this member, which has our id, is this very process."""
        return me.process == self._token

    def _may_be_leased(self, old: TierMap, new: TierMap) -> bool:
        """Whether a member that is now out may still hold a lease after all others have confirmed.
        - It was removed while UP.
        - It went out together with a member that may have granted to it.
        - It had not applied a map that includes all members that voted it out.
        - Another process joined under its id elsewhere.
        Such a lease also needs grants from lagging members, which stop granting when they
        confirm."""
        if _somebody_moved(old, new):
            return True
        was = old.member(self._node)
        if was is None or was.state is not NodeState.UP or not self._is_ours(was):
            # A newcomer cannot tell when members went out, or whether LEFT ones were UP then.
            return any(m.state is not NodeState.UP and m.id != self._node for m in new.members)
        up = {m.id for m in new.members if m.state is NodeState.UP}
        gone = [m for m in old.members if m.state is NodeState.UP and m.id not in up]
        if all(m.id == self._node for m in gone):
            return False
        if any(m.id in up and m.since_version > old.version for m in new.members):
            return True  # a member that came at the same time may have voted
        if len(gone) > 1:
            return True  # one may have granted to the other until both were voted out
        return _somebody_was_removed(old, new) or not all(map(self._knew_all, gone))

    def _knew_all(self, member: Member) -> bool:
        """Whether the member had applied a map with every member that could vote it out."""
        incarnation, version = self._confirmed.get(member.id, ("", 0))
        return incarnation == member.incarnation and version >= self._up_since

    def _assign(self, new: TierMap) -> None:
        node, slots, gained, ring_version = self._node, self.slots, self.gained, new.ring_version
        for slot, owner in enumerate(ring_of(new).owners(serving_nodes(new))):
            if owner != node:
                slots[slot] = SlotState.NOT_MINE
            elif slots[slot] == SlotState.NOT_MINE:
                slots[slot] = SlotState.SETTLING
                gained[slot] = ring_version
                self._required = self.newest_gain = ring_version
        if self._required:
            # Slots still settling wait for this ring, too. Maps may arrive several at once, and a
            # peer may have served these slots under one that this node skipped.
            self._required = ring_version

    def confirm(self, node: str, incarnation: str, version: int, now: float) -> None:
        """The shard of ``node`` has applied the map of ``version``. A map newer than ours counts
        only once we have applied it too: it may return our settling slots to that peer."""
        known = self._confirmed.get(node)
        if known is not None and known[0] == incarnation and known[1] >= version:
            return
        if version > self._map.version:
            self._ahead[node] = (incarnation, version)
            return
        self._confirmed[node] = (incarnation, version)
        self._settle(now)

    def _catch_up_with_peers(self) -> None:
        for node, (incarnation, version) in list(self._ahead.items()):
            if version <= self._map.version:
                del self._ahead[node]
                self._confirmed[node] = (incarnation, version)

    def tick(self, now: float) -> None:
        """Finish settling once the fence has expired."""
        self._settle(now)

    def _settle(self, now: float) -> None:
        if not self._required or not all(map(self._has_confirmed, self._others())):
            return
        if self._fencing:
            self._fencing = False
            self._not_before = max(now + self._fence_s, self.leases_until)
        if now < self._not_before:
            return
        self._required = 0
        self.slots = self.slots.replace(bytes((SlotState.SETTLING,)), bytes((SlotState.SERVED,)))

    def _others(self) -> list[Member]:
        return [m for m in self._map.members if m.id != self._node and m.state is NodeState.UP]

    def _has_confirmed(self, member: Member) -> bool:
        incarnation, version = self._confirmed.get(member.id, ("", 0))
        return incarnation == member.incarnation and version >= self._required


def _somebody_moved(old: TierMap, new: TierMap) -> bool:
    """Whether a member's previous process may still be running. At the same IP address it cannot
    be, as the port was free; a host name may now point to another machine."""
    now = {m.id: m for m in new.members if m.state is NodeState.UP}
    return any(
        m.state is NodeState.UP and _may_be_elsewhere(m, now.get(m.id, m)) for m in old.members
    )


def _may_be_elsewhere(before: Member, after: Member) -> bool:
    if before.process == after.process:
        return False
    return before.address != after.address or is_name(before.address)


def _somebody_was_removed(old: TierMap, new: TierMap) -> bool:
    up = {m.id for m in old.members if m.state is NodeState.UP}
    now_up_or_down = {m.id for m in new.present}
    return not up <= now_up_or_down
