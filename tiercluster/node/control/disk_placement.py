"""Proposes to stop counting this node's disk as a copy during a long outage, and to resume after.

    included --no writes for LONG_OUTAGE_S--> excluded --it works, and has its copies--> included

While the disk is excluded, the next members on each slot's list store its copies
(`cluster/protocol/routing.py`). Ceph likewise marks a disk "out" some time after "down". A disk
that is being drained is excluded at once: by the map itself, or by a proposal from here if the
whole node is drained. A read-only disk is reported at once too, because no breaker does that for
it. See docs/design/failover.md#dead-disks.
"""

from __future__ import annotations

from math import inf

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import (
    Command,
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
    Member,
    TierMap,
    evidence,
    has_working_disk,
    needs_stand_ins,
    refusal_of_exclusion,
)

LONG_OUTAGE_S = 15.0  # a shorter outage is not worth copying a whole disk
# Failures that are closer together count as one outage, to catch a flapping disk.
MIN_HEALTHY_PERIOD_S = 60.0
SUBJECT = "placement"  # of this module's proposals


class DiskPlacement:
    """Proposes that other nodes replace this node's disk in a long outage, until it recovers."""

    def __init__(self) -> None:
        self._outage_began_at = -inf
        self._last_unwritable_at = -inf

    def proposals(
        self,
        tier_map: TierMap,
        me: Member,
        shard_report: ShardTurn,
        has_all_copies: bool,
        now: float,
    ) -> list[Proposal]:
        """Return the commands that record whether this disk is writable and counts as a copy.

        Args:
            tier_map: The current map.
            me: This node's record in the map.
            shard_report: The shard's latest report.
            has_all_copies: Whether this node has all copies that the map assigns to it.
            now: Monotonic seconds.
        """
        is_report_outdated = shard_report.version < tier_map.version
        if is_report_outdated or not me.can_hold_entries:
            return []

        proposals = []
        command: Command

        is_read_only = shard_report.is_read_only
        if is_read_only != me.disk.is_read_only:
            command = DiskReadOnly(
                id="", by=me.id, node=me.id, incarnation=me.incarnation, is_read_only=is_read_only
            )
            proposals.append(Proposal("read-only", (me.incarnation, is_read_only), command))

        # A drained disk is erased, so other disks must get its copies first.
        if needs_stand_ins(tier_map, me):
            command = DiskExcluded(id="", by=me.id, node=me.id, incarnation=me.incarnation)
            proposals.append(Proposal(SUBJECT, key=tier_map.version, command=command))
            return proposals

        # A disk that is back in service counts as a copy again once it is refilled.
        if shard_report.writes_to_disk:
            is_back_in_service = me.serves and has_working_disk(me)
            if is_back_in_service and has_all_copies and not me.disk_counts_as_copy:
                command = DiskIncluded(id="", by=me.id, node=me.id, known_version=tier_map.version)
                proposals.append(Proposal(SUBJECT, key=tier_map.version, command=command))
            return proposals

        # The disk takes no writes. One that fails again soon continues its previous outage.
        if now > self._last_unwritable_at + MIN_HEALTHY_PERIOD_S:
            self._outage_began_at = now
        self._last_unwritable_at = now

        # After a long outage, other nodes store this node's values instead, if the map allows it.
        outage_s = now - self._outage_began_at
        is_due = me.disk_counts_as_copy and outage_s >= LONG_OUTAGE_S
        if is_due and not refusal_of_exclusion(tier_map, me.id):
            command = DiskExcluded(
                id="",
                by=me.id,
                node=me.id,
                incarnation=me.incarnation,
                evidence=evidence(out_s=round(outage_s, 1)),
            )
            proposals.append(Proposal(SUBJECT, key=me.incarnation, command=command))
        return proposals
