"""Tracks the leases that this node grants, to confirm to new owners that old ones have stopped.

A node may serve only while it has leases from most *grantors*, a few nodes that monitor all others.
After keys have moved, a grantor *confirms* the new tier map once no previous owner can still be
using its lease.

    confirms --a new ring, other grantors, or a new incarnation of this node--> awaits
       ^--each member has applied that map, or is out and has no lease from us----'

Times are monotonic seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.common.addresses import is_name
from tiercluster.node.common.invariants import require
from tiercluster.node.common.map_view import MapView
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import Member, NodeState, ReasonCode
from tiercluster.tiermap.types import process_of

from .timeout_multiplier import MAX_MULTIPLIER

DRIFT_S = 0.01  # between two clocks, within one lease
ETCD_LOSS_DETECTION_S = 3.5  # until a node has surely noticed that it no longer reaches etcd


class _Process(NamedTuple):
    """One run of a member: a restarted member has the same ``node`` and a new ``process_id``."""

    node: str
    process_id: str


@dataclass(slots=True)
class _LeaseRecord:
    """What this node knows about the lease of one process of a member.

    Attributes:
        address: Where the process listens.
        version: The newest tier map version that the process has applied.
        granted_until: When this node's last grant to the process ends.
        unknown_lease_until: Until when it may have a lease that this incarnation did not grant.
    """

    address: str
    version: int = 0
    granted_until: float = -math.inf
    unknown_lease_until: float = -math.inf


class Grants:
    """Tracks the leases that this node has granted, to tell when previous owners have stopped.

    - ``is_grantor``: this process is UP, and one of the map's grantors.
    - ``is_map_confirmed``: no node that needs our grant serves under an earlier ring than that of
      our map.
    """

    def __init__(self, settings: DetectorSettings, view: MapView, now: float) -> None:
        self._view = view
        self._longest_lease_s = max(
            MAX_MULTIPLIER * settings.lease_s + DRIFT_S, ETCD_LOSS_DETECTION_S
        )
        self._records: dict[_Process, _LeaseRecord] = {}
        # Members that were removed or replaced while UP, each with the latest end of its lease.
        self._removed_while_up: list[tuple[Member, float]] = []

        self.is_grantor = False
        self._incarnation: str | None = None  # the last one with which this process was a grantor
        self._grantors_changed_at = now  # initially, when this process started
        self._granting_since_version = 0  # the map version at the last `_begin_granting`

        self.is_map_confirmed = False
        # The processes that may still serve under an earlier ring. Empty whenever
        # `is_map_confirmed`.
        self._awaited: set[_Process] = set()
        self._required_version = 0  # the map version that the awaited processes must apply

    def use_map(self, now: float) -> None:
        """Update the records of the leases that this node has granted, for a new tier map.

        If slots may have moved, the map is confirmed only after every process that may hold a lease
        has applied it, or has lost its lease.
        """
        view = self._view
        if view.has_new_grantors:
            self._grantors_changed_at = now
        # Only a process that has been a grantor keeps track of removed members.
        if self._incarnation is not None:
            self._note_removed_members(now)

        self.is_grantor = bool(view.incarnation) and view.node in view.lease_grantors
        if not self.is_grantor:
            self.is_map_confirmed = False
            self._awaited.clear()
            return

        for node in view.others_up:
            self._record_for(view.members[node])  # Creates the record if it is missing.

        # After a rejoin or a change of the grantors, there may be leases that we know nothing of.
        is_starting_afresh = view.has_new_grantors or view.incarnation != self._incarnation
        if is_starting_afresh:
            self._begin_granting(now)
        self._forget_ended_leases(now)

        # Decide which map version the other processes must apply before we confirm the map.
        if is_starting_afresh:
            self._await_all(view.version)
        elif view.map.ring_version != view.previous.ring_version:  # Slots may have moved.
            self._await_all(max(view.map.ring_version, self._granting_since_version))
        self._update_awaited(now)

    def _forget_ended_leases(self, now: float) -> None:
        """Drop the records of processes that are no longer UP, and whose leases have ended."""
        self._records = {
            process: record
            for process, record in self._records.items()
            if self._is_up(process) or not self._has_lease_ended(process, record, now)
        }

    def _await_all(self, version: int) -> None:
        """Withhold this node's confirmation until all known processes have applied this map."""
        self._required_version = version
        self._awaited = set(self._records)
        self.is_map_confirmed = False

    def _update_awaited(self, now: float) -> None:
        self._awaited = {process for process in self._awaited if self._must_wait_for(process, now)}

    def _note_removed_members(self, now: float) -> None:
        """Remember each member that was running when the new map removed or replaced it.

        Such a member may not know of its removal, and can go on serving until the leases from other
        grantors run out. So it stays in `_removed_while_up` for the longest possible lease. If
        those grantors are replaced meanwhile, this node waits for the member in their place
        (`_begin_granting`). Otherwise the member and its successor could serve the same keys.
        """
        # Forget the members whose leases have certainly ended.
        self._removed_while_up = [
            (member, lease_end) for member, lease_end in self._removed_while_up if now < lease_end
        ]

        # Add the newly removed members. This is the race that the list prevents:
        # 1. Node A no longer receives maps, and is removed by force. It has leases from the
        #    grantors B and C, but none from us.
        # 2. We report that no previous owner is serving. A's successor needs such reports from half
        #    of the three grantors, so it keeps waiting.
        # 3. C stops being a grantor. Our report is now enough, and the successor serves while A
        #    still does.
        for old_member in self._view.previous.up:
            member = self._view.members.get(old_member.id)
            if member is None or member.state is NodeState.LEFT:
                is_gone = True
            else:
                is_gone = member.process != old_member.process
            if is_gone:
                self._removed_while_up.append((old_member, now + self._longest_lease_s))

    def _record_for(self, member: Member) -> _LeaseRecord:
        """Return the lease record of the member's process, creating it on first use."""
        process = _Process(member.id, member.process)
        return self._records.setdefault(process, _LeaseRecord(member.address))

    def _begin_granting(self, now: float) -> None:
        """Start granting leases, after this node has rejoined or the set of grantors has changed.

        Each process is assumed to hold the longest possible lease, until it reports that it has
        applied the current map.
        """
        # Without that assumption, two nodes could serve the same keys:
        # 1. This node grants node A a long lease, and then restarts, which erases the record.
        # 2. A is cut off. We report it as dead after the usual, much shorter, timeout.
        # 3. A is voted out, and its successor serves while A's lease is still running.
        # We know equally little about leases from nodes that no longer grant any. And with etcd, a
        # lone node serves without a lease until it notices that it receives no new maps.
        view = self._view
        for member in self._possible_lease_holders():
            # Our previous process may have been granted a lease until it ended, just now.
            is_own_predecessor = member.id == view.node
            last_grant_at = now if is_own_predecessor else self._grantors_changed_at

            record = self._record_for(member)
            record.unknown_lease_until = max(
                last_grant_at + self._longest_lease_s,
                record.granted_until,
                record.unknown_lease_until,
            )

        self._incarnation = view.incarnation
        self._granting_since_version = view.version

    def _possible_lease_holders(self) -> list[Member]:
        """Return the members that may hold a lease of which this node has no record.

        They are UP, were UP in the previous map, or were removed without a vote.
        """
        view = self._view
        candidates = list(view.map.members)
        is_forced_reconfiguration = view.map.recovery_version != view.previous.recovery_version
        if not is_forced_reconfiguration:
            candidates.extend(view.previous.members)
        candidates.extend(member for member, _lease_end in self._removed_while_up)

        return [member for member in candidates if self._may_hold_unknown_lease(member)]

    def _may_hold_unknown_lease(self, member: Member) -> bool:
        """Return whether a member may be serving on a lease that this process has not granted.

        ``member`` comes from the current tier map or from an earlier one, so it may describe this
        node's previous process.
        """
        view = self._view
        if member.id == view.node:
            # Only our previous process counts, and only if other nodes could grant it a lease.
            process_id = member.process or None  # A restored member has none.
            is_our_previous_process = process_id == view.predecessor
            has_other_grantors = len(view.lease_grantors) > 1
            if not is_our_previous_process or not has_other_grantors:
                return False

        if member.state is NodeState.UP:
            return True

        # A member that was removed by force may still have its lease. If this process was granting
        # leases then, it has recorded the removal (`_note_removed_members`). Otherwise it must
        # assume that the lease is still running.
        has_granted_before = self._incarnation is not None
        return not has_granted_before and member.reason_code is ReasonCode.REMOVED_BY_FORCE

    def _is_up(self, process: _Process) -> bool:
        """Return whether the current tier map shows this very process as UP."""
        member = self._view.members.get(process.node)
        if member is None:
            return False
        return member.state is NodeState.UP and member.process == process.process_id

    def _has_lease_ended(self, process: _Process, record: _LeaseRecord, now: float) -> bool:
        """Return whether a process that is no longer UP has certainly stopped using our lease.

        That is so if the lease has expired, the process has stopped cleanly, or a successor has
        bound its port.
        """
        if now >= max(record.granted_until, record.unknown_lease_until):
            return True

        member = self._view.members.get(process.node)
        if member is None or not member.incarnation:
            return False  # The map no longer says what became of the process.
        if member.process == process.process_id:
            return member.has_stopped_cleanly

        # If the member's next process could bind the same port, this process has exited. That does
        # not follow for a host name, which may now point to another machine.
        return member.address == record.address and not is_name(record.address)

    def _must_wait_for(self, process: _Process, now: float) -> bool:
        """Return whether a process may still be serving slots that the new map has taken from it.

        The slots' new owners must wait until the process has applied that map, or until it is out
        of the cluster and its lease has ended.
        """
        record = self._records.get(process)
        if record is None:
            return False

        has_applied_map = record.version >= self._required_version
        # A map that is newer than ours may have given the process its slots back.
        is_ahead_of_us = record.version > self._view.version
        if has_applied_map and not is_ahead_of_us:
            return False

        # For a member that is UP, it is not enough that its lease has ended. If we did not wait for
        # it to apply the map, it could later serve a stale value:
        # 1. Map 6 moves a slot from node A to node B. A lags behind, and B accepts a write.
        # 2. B dies, and map 9 gives the slot back to A.
        # 3. A jumps straight to map 9, never learns that the slot was away, and serves its old
        #    value.
        if self._is_up(process):
            return True

        return not self._has_lease_ended(process, record, now)

    def note_applied_map(self, node: str, incarnation: str, version: int, now: float) -> None:
        """Record that a process has applied map ``version``, which may end the wait for it."""
        process = _Process(node, process_of(incarnation))
        record = self._records.get(process)
        if record is None:
            return

        record.version = max(record.version, version)
        if version >= self._granting_since_version:
            # Under this map, the process no longer relies on grants from before we began.
            record.unknown_lease_until = -math.inf

        if process in self._awaited and not self._must_wait_for(process, now):
            self._awaited.remove(process)

    def record_grant(self, member: Member, until: float) -> None:
        """Record that this node has granted the member a lease that ends at ``until``.

        If the member is removed, this node does not confirm the new map before then.
        """
        record = self._record_for(member)
        record.granted_until = max(record.granted_until, until + DRIFT_S)

    def tick(self, now: float) -> None:
        """Stop waiting for processes that are no longer UP and whose leases have expired.

        Otherwise a dead member would block the confirmation of the map, and so the lease handoff.
        """
        self._update_awaited(now)

    def confirm_if_safe(self) -> bool:
        """Confirm the tier map, if no process can still be serving under an earlier one.

        Returns:
            True only from the call that makes this change, so that the members are told once.
        """
        is_newly_confirmed = self.is_grantor and not self.is_map_confirmed and not self._awaited
        if is_newly_confirmed:
            self.is_map_confirmed = True

        require(
            not self.is_map_confirmed or (self.is_grantor and not self._awaited),
            "only a grantor that awaits nobody confirms a map",
        )
        return is_newly_confirmed

    @property
    def awaited_members(self) -> list[str]:
        """The live members that have not yet reported applying the new tier map, and need pings."""
        return sorted(process.node for process in self._awaited if self._is_up(process))

    def may_have_unknown_lease(self, node: str, now: float) -> bool:
        """Return whether the member may hold a lease that this process has not granted.

        It may come from an earlier process of this node, or from earlier grantors. The failure
        detector knows nothing of such a lease, so the member must not be reported yet.
        """
        member = self._view.members.get(node)
        if member is None:
            return False

        record = self._records.get(_Process(node, member.process))
        return record is not None and now < record.unknown_lease_until
