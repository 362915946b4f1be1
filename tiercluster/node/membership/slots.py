"""Which slots this node serves now. A gained slot settles first.

    not mine --the map names me--> settling --every UP member has applied it--> served
        ^-----------------the map names another (at once)-------------------------+

A pure core. It is the second rule in docs/protocol.md that keeps a key's owner unique at any time.
`replication.replica_state` decides which older entries a new owner may serve.
"""

from __future__ import annotations

import math
from enum import IntEnum

from tiercluster.addresses import is_name
from tiercluster.cluster.protocol.routing import SLOTS, ring_of, serving_nodes
from tiercluster.tiermap import STOPPED, Member, NodeState, TierMap


class SlotState(IntEnum):
    NOT_MINE = 0
    SETTLING = 1
    SERVED = 2


class SlotOwnership:
    """The slots of one process of one node. Each join or rejoin of the process ``token`` is an
    incarnation ``token#n``, and a new one starts with no slots. ``lease_wait_s`` is how long a
    lease may outlive its last grant: a member removed by force while UP gets that long to stop."""

    def __init__(self, node: str, token: str, lease_wait_s: float) -> None:
        self._node = node
        self._token = token
        self._lease_wait_s = lease_wait_s
        self.incarnation = ""
        self._map = TierMap()
        self._confirmed: dict[str, tuple[str, int]] = {}
        self._ahead: dict[str, tuple[str, int]] = {}  # confirmed maps that are newer than ours
        self._required = 0  # the ring version that every other UP member must have applied
        self._awaited = 0  # a version that they must have applied, even if no slot settles
        self._not_before = self._fills_since = 0.0
        self.leases_until = 0.0  # until then, leases may be longer than usual
        self._awaits_lease = False
        self._up_since = 0  # the version at which the newest of the UP members came
        self.slots = bytearray(SLOTS)  # SlotState
        self.gained = [0] * SLOTS  # the ring version at which each slot became mine
        self.newest_gain = 0

    @property
    def is_settled(self) -> bool:
        """Whether every slot of this node is served."""
        return self._required == 0

    @property
    def agreed_at(self) -> float:
        """For a member that fills: from when nobody can serve a slot but its owner in this map.
        Slots that it gained earlier would have to wait. Infinite while that is not known."""
        return math.inf if self._awaited else max(self._not_before, self._fills_since)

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
            self._awaits_lease, self._awaited = True, new.version
        self._up_since = max((m.since_version for m in new.members), default=0)
        me, was = new.member(self._node), old.member(self._node)
        if me is not None and me.fills:
            has_filled = was is not None and was.fills and was.incarnation == me.incarnation
            if not has_filled:
                self._fills_since = now
            if not has_filled or new.ring_version != old.ring_version:
                self._awaited = new.version
        if new.ring_version == old.ring_version and old.version:
            self._settle(now)
            return self._joined_without_serving(me)
        if me is None or not self._is_ours(me):
            self._drop_all()
            return True
        serves = me.serves and not new.is_stopped
        if me.incarnation != self.incarnation or not serves:
            self.incarnation = me.incarnation
            self._drop_all()
        if not serves:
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
        Usually it cannot: those that voted it out had waited for their grants to end, or it had
        stopped serving by itself."""
        if _somebody_moved(old, new):
            return True
        was = old.member(self._node)
        stopped = {(m.id, m.incarnation) for m in new.members if _has_stopped(m)}

        def may_serve(member: Member) -> bool:
            return member.id != self._node and (member.id, member.incarnation) not in stopped

        if was is None or was.state is not NodeState.UP or not self._is_ours(was):
            # A newcomer cannot tell when members went out, or whether LEFT ones were UP then.
            return any(m.state is not NodeState.UP and may_serve(m) for m in new.members)
        up = {m.id for m in new.members if m.state is NodeState.UP}
        gone = [m for m in old.members if m.state is NodeState.UP and m.id not in up]
        if not any(map(may_serve, gone)):
            return False
        if any(m.id in up and m.since_version > old.version for m in new.members):
            return True  # a member that came at the same time may have voted
        # One may have granted to the other until both were voted out:
        # 1. Of three members, C has reported A. That is no majority, and B still grants to A.
        # 2. A and C report B, and B is DOWN. Now C's report of A is a majority, in the same map.
        # 3. C owns everything, while A serves on B's last grant.
        if len(gone) > 1:
            return True
        # Nobody waited for the grants of a member that was removed by force. And one that did not
        # know all who voted it out may have a lease from too few of them.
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
            # Slots that are still settling wait for this ring, too:
            # 1. Map 5 gives us a slot of A. Map 6 gives it back to A, and map 7 to us again.
            # 2. We get 5 and then, by a snapshot, 7. A has applied 6, and serves the slot.
            # 3. A confirms 6. That would do for map 5, and we would serve beside A.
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
        """Finish settling once the last owner's lease must have ended."""
        self._settle(now)

    def _settle(self, now: float) -> None:
        # Nodes apply a map at different times:
        # 1. A map moves a slot from A to us. We apply it at once, and A a moment later.
        # 2. A client with the new map writes a key here, and is answered.
        # 3. A client with the old map reads that key at A, which has a lease and the old value.
        # A stops when it applies the map, so we wait until it says so. We ask all members,
        # because we may not know who served the slot last.
        is_waiting = self._required or self._awaited
        if not is_waiting or not all(map(self._has_confirmed, self._others())):
            return
        self._awaited = 0
        # From now on nobody grants to a member that is out. Its lease is waited out at once, even
        # if no slot settles: else the next planned move would pay for it, hours later.
        if self._awaits_lease:
            self._awaits_lease = False
            self._not_before = max(now + self._lease_wait_s, self.leases_until)
        if not self._required or now < self._not_before:
            return
        self._required = 0
        self.slots = self.slots.replace(bytes((SlotState.SETTLING,)), bytes((SlotState.SERVED,)))

    def _others(self) -> list[Member]:
        return [m for m in self._map.members if m.id != self._node and m.state is NodeState.UP]

    def _has_confirmed(self, member: Member) -> bool:
        incarnation, version = self._confirmed.get(member.id, ("", 0))
        return incarnation == member.incarnation and version >= max(self._required, self._awaited)


def _has_stopped(member: Member) -> bool:
    return member.state is NodeState.DOWN and member.reason == STOPPED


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
