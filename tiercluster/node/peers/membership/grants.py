"""Tracks the leases that this node grants, to confirm to new owners that old ones have stopped.

A node may serve only while it has leases from most grantors, a few nodes that monitor all others.
After keys have moved, a grantor confirms the new tier map once no previous owner can still be
using its lease.

    confirms --a new ring, other grantors, or a new incarnation of this node--> awaits
       ^--each member has applied that map, or is out and has no lease from us----'

A grantor that starts afresh assumes that each member holds an *unknown lease*. With etcd, that also
covers a lone node, which serves without a lease until it notices that it receives no new maps.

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
        applied_version: The newest tier map version that the process has applied.
        granted_until: When this node's last grant to the process ends.
        unknown_lease_until: Until when it may have a lease that this incarnation did not grant.
    """

    address: str
    applied_version: int = 0
    granted_until: float = -math.inf
    unknown_lease_until: float = -math.inf

    @property
    def ends_at(self) -> float:
        """When the process's lease has certainly ended, whoever has granted it."""
        return max(self.granted_until, self.unknown_lease_until)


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
        self._leases: dict[_Process, _LeaseRecord] = {}
        # Members that were removed while running, each with the time by which its lease has ended.
        self._removed_while_up: list[tuple[Member, float]] = []

        # Only a few nodes, the grantors, give out leases.
        self.is_grantor = False
        self._granting_incarnation: str | None = None  # None if this process never granted any
        self._granting_since_version = 0  # the map version when it last began to grant
        self._grantors_changed_at = now

        # When a new tier map moves slots, their old owners serve them until they apply that map. So
        # a grantor waits for all processes to apply `_required_version`. It then confirms the map,
        # which lets the new owners start.
        self._required_version = 0
        self._awaited_processes: set[_Process] = set()
        self.is_map_confirmed = False

    def use_map(self, now: float) -> None:
        """Apply a new tier map, which says whether this node is one of the few that grant leases.

        Such a node (a grantor) also tells the members when it is safe to serve the slots that they
        have gained. That is called confirming the map.
        """
        view = self._view
        if view.has_new_grantors:
            self._grantors_changed_at = now

        # A removed member may still be using a lease that we have granted.
        has_granted_before = self._granting_incarnation is not None
        if has_granted_before:
            self._note_removed_members(now)

        is_member = bool(view.incarnation)
        self.is_grantor = is_member and view.node in view.lease_grantors
        if self.is_grantor:
            self._wait_for_previous_owners(now)
        else:
            self.is_map_confirmed = False
            self._awaited_processes.clear()

    def _wait_for_previous_owners(self, now: float) -> None:
        """As a node that grants leases, decide whom to wait for before confirming a new tier map.

        The map may give slots to new owners, who must not serve while the old owners still do. So
        this node waits until every process has applied the map, or has lost its lease.
        """
        view = self._view
        for node in view.others_up:
            self._record_for(view.members[node])  # Creates the record if it is missing.

        # If we have rejoined, or the set of nodes that grant leases has changed, there may be
        # leases that we know nothing of.
        has_rejoined = view.incarnation != self._granting_incarnation
        is_starting_afresh = has_rejoined or view.has_new_grantors
        if is_starting_afresh:
            self._begin_granting(now)

        # Drop the records of processes that are no longer UP, and whose leases have ended.
        self._leases = {
            process: record
            for process, record in self._leases.items()
            if self._is_up(process) or not self._has_lease_ended(process, record, now)
        }

        # Decide which map version the other processes must apply: the last one that has moved
        # slots, but none from before this node began to grant leases.
        have_slots_moved = view.map.ring_version != view.previous.ring_version
        if is_starting_afresh:
            self._await_all(view.version)
        elif have_slots_moved:
            self._await_all(max(view.map.ring_version, self._granting_since_version))
        self._update_awaited(now)

    def _await_all(self, version: int) -> None:
        """Withhold this node's confirmation until all known processes have applied this map."""
        self._required_version = version
        self._awaited_processes = set(self._leases)
        self.is_map_confirmed = False

    def _update_awaited(self, now: float) -> None:
        self._awaited_processes = {
            process for process in self._awaited_processes if self._must_wait_for(process, now)
        }

    def _note_removed_members(self, now: float) -> None:
        """Remember each member that was running when the new tier map removed or replaced it.

        The member may not know of its removal, and go on serving with leases from other grantors.
        If the set of grantors changes before those leases end, this node must wait for the member.
        """
        # Forget the members whose leases have certainly ended.
        self._removed_while_up = [
            (member, lease_end) for member, lease_end in self._removed_while_up if now < lease_end
        ]

        # Add the members that this map removes. If they were not remembered:
        # 1. Node A is cut off and removed. It has leases from B and C, but none from us.
        # 2. We confirm the map to D, the new owner of A's slots. D still needs B or C to agree.
        # 3. C ceases to be a grantor. Our confirmation is now enough, so A and D both serve.
        for old_member in self._view.previous.up:
            member = self._view.members.get(old_member.id)
            is_removed = member is None or member.state is NodeState.LEFT
            is_replaced = member is not None and member.process != old_member.process
            if is_removed or is_replaced:
                self._removed_while_up.append((old_member, now + self._longest_lease_s))

    def _record_for(self, member: Member) -> _LeaseRecord:
        """Return the lease record of the member's process, creating it on first use."""
        process = _Process(member.id, member.process)
        return self._leases.setdefault(process, _LeaseRecord(member.address))

    def _begin_granting(self, now: float) -> None:
        """Start granting leases, after this node has rejoined or the set of grantors has changed.

        This node does not know which leases were granted before, by its previous process or by
        other nodes. So it assumes that every member holds the longest possible lease. The
        assumption ends when the member reports that it has applied the current tier map.
        """
        # Otherwise two nodes could serve the same keys:
        # 1. This node grants node A a long lease, and then restarts, which erases the record.
        # 2. A is cut off. We report it as dead after the usual, much shorter, timeout.
        # 3. A is voted out, and its successor serves while A's lease is still running.
        view = self._view
        for member in self._possible_lease_holders():
            # This node's previous process may have had its lease renewed until it ended, just now.
            is_our_previous_process = member.id == view.node
            last_grant_at = now if is_our_previous_process else self._grantors_changed_at

            record = self._record_for(member)
            assumed_end = last_grant_at + self._longest_lease_s
            record.unknown_lease_until = max(assumed_end, record.ends_at)

        self._granting_incarnation = view.incarnation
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
        """Return whether a member may be serving with a lease of which this process has no record.

        ``member`` may come from an earlier tier map. If it has this node's id, it may therefore
        describe the process that ran here before the last restart.
        """
        has_our_id = member.id == self._view.node
        if has_our_id and not self._is_previous_process_with_lease(member):
            return False

        if member.state is NodeState.UP:
            return True

        # A member that an operator removed by force may still be running, and have its lease. We
        # have a record of that lease only if this process was already granting leases then.
        was_removed_by_force = member.reason_code is ReasonCode.REMOVED_BY_FORCE
        has_never_granted = self._granting_incarnation is None
        return was_removed_by_force and has_never_granted

    def _is_previous_process_with_lease(self, member: Member) -> bool:
        """Return whether a member is this node's last process, and others could grant it leases."""
        process_id = member.process or None  # A restored member has none.
        has_other_grantors = len(self._view.lease_grantors) > 1
        return process_id == self._view.predecessor and has_other_grantors

    def _is_up(self, process: _Process) -> bool:
        """Return whether the current tier map shows this very process as UP."""
        member = self._view.members.get(process.node)
        if member is None:
            return False
        return member.state is NodeState.UP and member.process == process.process_id

    def _has_lease_ended(self, process: _Process, record: _LeaseRecord, now: float) -> bool:
        """Return whether a process that is no longer UP has certainly stopped using our lease.

        That is so if the lease has expired, or if the process is known to have exited.
        """
        if now >= record.ends_at:
            return True

        member = self._view.members.get(process.node)
        if member is None or not member.incarnation:
            return False  # The map no longer says what became of the process.
        if member.process == process.process_id:
            return member.has_stopped_cleanly

        # The member has a new process. If that listens at the same IP address and port, the old one
        # must have exited. A host name proves nothing, as it may now point to another machine.
        return member.address == record.address and not is_name(record.address)

    def _must_wait_for(self, process: _Process, now: float) -> bool:
        """Return whether a process may still be serving slots that the new map has taken from it.

        The slots' new owners must wait until the process has applied that map, or until it is out
        of the cluster and its lease has ended.
        """
        record = self._leases.get(process)
        if record is None:
            return False

        has_applied_map = record.applied_version >= self._required_version
        # A map that is newer than ours may have given the process its slots back.
        is_ahead_of_us = record.applied_version > self._view.version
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
        record = self._leases.get(process)
        if record is None:
            return

        record.applied_version = max(record.applied_version, version)
        if version >= self._granting_since_version:
            # The process has caught up, and no longer uses leases from before we began to grant.
            record.unknown_lease_until = -math.inf

        if process in self._awaited_processes and not self._must_wait_for(process, now):
            self._awaited_processes.remove(process)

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
        may_confirm = self.is_grantor and not self._awaited_processes
        if self.is_map_confirmed:
            require(may_confirm, "only a grantor that awaits nobody confirms a map")
            return False

        self.is_map_confirmed = may_confirm
        return may_confirm

    @property
    def awaited_members(self) -> list[str]:
        """The live members that have not yet reported applying the new tier map, and need pings."""
        return sorted(process.node for process in self._awaited_processes if self._is_up(process))

    def may_have_unknown_lease(self, node: str, now: float) -> bool:
        """Return whether the member may hold a lease that this process has not granted.

        It may come from an earlier process of this node, or from earlier grantors. The failure
        detector knows nothing of such a lease, so the member must not be reported yet.
        """
        member = self._view.members.get(node)
        if member is None:
            return False

        record = self._leases.get(_Process(node, member.process))
        return record is not None and now < record.unknown_lease_until
