"""A grantor's record of its leases, from which it decides when a new owner may serve. Pure.

    confirms --a new ring, other grantors, or a new incarnation of this node--> awaits
       ^--each member has applied that map, or is out and has no lease from us----'

To *confirm* a map is to promise that no node serves under an earlier ring on this grantor's lease.
A lease needs a majority of the grantors, and a lease handoff needs the confirmation of half of them
(`slots`). So at least one grantor is in both groups, and the previous owner has stopped before the
new one begins.

Times are monotonic seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from tiercluster.common.addresses import is_name
from tiercluster.node.common.invariants import require
from tiercluster.node.common.map_view import MapView
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import Member, NodeState, ReasonCode
from tiercluster.tiermap.types import process_of

from .timeout_multiplier import MAX_MULTIPLIER

DRIFT_S = 0.01  # between two clocks, within one lease
ETCD_BLIND_S = 3.5  # until a node has surely noticed that it no longer reaches etcd

_Process = tuple[str, str]  # a member's id, and that of its process


@dataclass(slots=True)
class _Holder:
    """A member's process to which this node may have granted a lease to serve requests."""

    address: str
    version: int = 0  # of the newest map that it has applied
    granted_until: float = -math.inf
    doubted_until: float = -math.inf  # it may have a lease that this incarnation did not grant


class Grants:
    """Tracks the leases that this node has granted, to tell when previous owners have stopped.

    A *grantor* is a node that grants the leases which members need in order to serve. It *confirms*
    a tier map once no member can still use its lease to serve under an older assignment of slots.
    New owners wait for these confirmations.

    - ``is_grantor``: this process is UP, and one of the map's grantors.
    - ``confirms``: no node that needs our grant serves under an earlier ring than that of our map.
    """

    def __init__(self, settings: DetectorSettings, view: MapView, now: float) -> None:
        self._view = view
        self._longest_s = max(MAX_MULTIPLIER * settings.lease_s + DRIFT_S, ETCD_BLIND_S)
        self._holders: dict[_Process, _Holder] = {}
        # The processes that may still serve under an earlier ring. Empty whenever `confirms`.
        self._awaited: set[_Process] = set()
        # Members that were removed or replaced while UP, each with the latest end of its lease.
        self._ousted: list[tuple[Member, float]] = []
        self._incarnation = ""  # the last one with which this process was a grantor
        self._changed_at = now  # when this process began, or saw the grantors change
        self._began_in = 0  # the map version at the last `_begin`
        self._required = 0  # the map version that the awaited processes must apply
        self.is_grantor = self.confirms = False

    def use_map(self, now: float) -> None:
        """Update the lease records for a new tier map.

        If the hash ring or the set of lease-granting nodes has changed, withhold this node's
        confirmation, for which new owners wait. It is given again once every possible lease holder
        has applied the map, or is out and has no lease.
        """
        view = self._view
        if view.has_new_grantors:
            self._changed_at = now
        if self._incarnation:
            self._note_ousted(now)
        self.is_grantor = bool(view.incarnation) and view.node in view.grantors
        if not self.is_grantor:
            self.confirms = False
            self._awaited.clear()
            return
        for node in view.others_up:
            self._holder(view.members[node])
        begins = view.has_new_grantors or view.incarnation != self._incarnation
        if begins:
            self._begin(now)
        self._holders = {
            process: holder
            for process, holder in self._holders.items()
            if self._is_up(process) or not self._has_ended(process, holder, now)
        }
        if begins or view.map.ring_version != view.previous.ring_version:
            self._required = view.version
            self._awaited = set(self._holders)
            self.confirms = False
            if not begins:
                self._required = max(view.map.ring_version, self._began_in)
        self._awaited = {process for process in self._awaited if self._is_awaited(process, now)}

    def _note_ousted(self, now: float) -> None:
        """Remember the processes that were removed or replaced while they were UP.

        A later `_begin` must still wait for their leases to end.
        """
        # No vote has ended their leases, which may rest on the grants of others:
        # 1. A is cut off from the map, has the grants of B and C, and is removed by force.
        # 2. A has no grant of ours, so we confirm. One of three grantors is too few for A's
        #    successor.
        # 3. C ceases to be a grantor. One of two is enough, and the successor would serve beside A.
        self._ousted = [(member, until) for member, until in self._ousted if now < until]
        for was in self._view.previous.up:
            member = self._view.members.get(was.id)
            if member is None or member.state is NodeState.LEFT or member.process != was.process:
                self._ousted.append((was, now + self._longest_s))

    def _holder(self, member: Member) -> _Holder:
        """Return the lease record of the member's process, creating it on first use."""
        return self._holders.setdefault((member.id, member.process), _Holder(member.address))

    def _begin(self, now: float) -> None:
        """Start granting leases, after this node has rejoined or the set of grantors has changed.

        Each process is assumed to hold the longest possible lease, until it reports that it has
        applied the current map.
        """
        # Until a member has applied this map, it may hold a lease of which we know nothing:
        # 1. On a busy host our last process grants A three seconds, and is restarted.
        # 2. A is cut off. We do not hear it, and would report it after half a second.
        # 3. A is voted out, and its successor serves while A still counts on that grant.
        # The same holds for the grants of earlier grantors. And on etcd a node that is alone needs
        # no grants, until it notices that it is cut off from the map that brings us in.
        view = self._view
        until = self._changed_at + self._longest_s
        for member in self._may_serve():
            holder = self._holder(member)
            ends = now + self._longest_s if member.id == view.node else until
            holder.doubted_until = max(ends, holder.granted_until, holder.doubted_until)
        self._incarnation = view.incarnation
        self._began_in = view.version

    def _may_serve(self) -> list[Member]:
        """Return the members that may hold a lease of which this grantor has no record.

        They are UP, were UP in the previous map, or were removed without a vote.
        """
        view = self._view
        is_recovery = view.map.recovered_in != view.previous.recovered_in  # which ends no lease
        members = view.map.members + (() if is_recovery else view.previous.members)
        members += tuple(member for member, _ in self._ousted)
        is_first = not self._incarnation
        return [
            m
            for m in members
            if m.state is NodeState.UP
            or (is_first and m.reason_code is ReasonCode.REMOVED_BY_FORCE)
            if m.id != view.node or (m.process == view.predecessor and len(view.grantors) > 1)
        ]

    def _is_up(self, process: _Process) -> bool:
        member = self._view.members.get(process[0])
        return member is not None and member.state is NodeState.UP and member.process == process[1]

    def _has_ended(self, process: _Process, holder: _Holder, now: float) -> bool:
        """Return whether a process that is no longer UP has certainly stopped using our lease.

        That is so if the lease has expired, the process has stopped cleanly, or a successor has
        bound its port.
        """
        member = self._view.members.get(process[0])
        if now >= max(holder.granted_until, holder.doubted_until):
            return True
        if member is None or not member.incarnation:
            return False
        if member.process == process[1]:
            return member.has_stopped_cleanly
        # The next process could bind the port, so this one has exited. That does not follow for a
        # host name, which may now point to another machine.
        return member.address == holder.address and not is_name(holder.address)

    def _is_awaited(self, process: _Process, now: float) -> bool:
        """Return whether new owners must wait for a process that may still serve its old slots."""
        holder = self._holders.get(process)
        # A map newer than ours does not count: it may have given the member its slots back.
        if holder is None or self._required <= holder.version <= self._view.version:
            return False
        # A member that is UP must report the map even if its lease is over:
        # 1. Map 6 moves a slot from A to B, and A is late. B serves, and acknowledges a write.
        # 2. B dies, and map 9 gives the slot back to A.
        # 3. A gets map 9 by a snapshot. It was and is the owner, so it serves its old value.
        return self._is_up(process) or not self._has_ended(process, holder, now)

    def heard(self, node: str, incarnation: str, version: int, now: float) -> None:
        """Record that a process has applied map ``version``, which may end the wait for it."""
        process = node, process_of(incarnation)
        if (holder := self._holders.get(process)) is None:
            return
        holder.version = max(holder.version, version)
        if version >= self._began_in:
            holder.doubted_until = -math.inf
        if process in self._awaited and not self._is_awaited(process, now):
            self._awaited.remove(process)

    def granted(self, member: Member, until: float) -> None:
        """Record that this node has granted the member a lease that ends at ``until``.

        If the member is removed, this node does not approve the takeover of its slots before then.
        """
        holder = self._holder(member)
        holder.granted_until = max(holder.granted_until, until + DRIFT_S)

    def tick(self, now: float) -> None:
        """Stop waiting for processes that are no longer UP and whose leases have expired.

        Otherwise a dead member would block the confirmation of the map, and so the lease handoff.
        """
        self._awaited = {process for process in self._awaited if self._is_awaited(process, now)}

    def begins_to_confirm(self) -> bool:
        """Approve the tier map's new owners, if no process can still be serving its old slots.

        Returns:
            True only from the call that makes this change, so that the members are told once.
        """
        is_due = self.is_grantor and not self.confirms and not self._awaited
        self.confirms |= is_due
        require(
            not self.confirms or (self.is_grantor and not self._awaited),
            "only a grantor that awaits nobody confirms a map",
        )
        return is_due

    @property
    def awaited(self) -> list[str]:
        """The live members that have not yet reported applying the new tier map, and need pings."""
        return sorted(process[0] for process in self._awaited if self._is_up(process))

    def is_doubted(self, node: str, now: float) -> bool:
        """Return whether the member may hold a lease that this process has not granted.

        It may come from an earlier process of this node, or from earlier grantors. The failure
        detector knows nothing of such a lease, so the member must not be reported yet.
        """
        member = self._view.members.get(node)
        holder = self._holders.get((node, member.process)) if member else None
        return holder is not None and now < holder.doubted_until
