"""Proposes to stop counting this node's disk as a copy during a long outage, and to resume after.

    included --no writes for LONG_OUTAGE_S--> excluded --it works, and has its copies--> included

While the disk is excluded, the next members on each slot's list store its copies
(`cluster/protocol/routing.py`). Ceph likewise marks a disk "out" some time after "down". A drain
needs no proposal: the map excludes a drained disk by itself. A read-only disk is reported at once,
because no breaker does that for it. See docs/design/failover.md#dead-disks.
"""

from __future__ import annotations

from math import inf

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import (
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
    Member,
    Tier,
    TierMap,
    evidence,
    has_working_disk,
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

        proposals = self._propose_read_only_change(me, shard_report.is_read_only)
        if not shard_report.writes_to_disk:
            proposals += self._exclude_after_long_outage(tier_map, me, now)
        elif has_all_copies:
            proposals += self._include_recovered_disk(tier_map, me)
        return proposals

    def _propose_read_only_change(self, me: Member, is_read_only: bool) -> list[Proposal]:
        """Propose recording whether the disk is read-only, unless the map already agrees."""
        if is_read_only == me.tier(Tier.COLD).is_read_only:
            return []

        command = DiskReadOnly(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, is_read_only=is_read_only
        )
        return [Proposal("read-only", key=(me.incarnation, is_read_only), command=command)]

    def _include_recovered_disk(self, tier_map: TierMap, me: Member) -> list[Proposal]:
        """Propose that the refilled disk counts as a copy again, once it is back in service."""
        is_back_in_service = me.serves and has_working_disk(me)
        if me.disk_counts_as_copy or not is_back_in_service:
            return []

        command = DiskIncluded(id="", by=me.id, node=me.id, known_version=tier_map.version)
        return [Proposal(SUBJECT, key=tier_map.version, command=command)]

    def _exclude_after_long_outage(
        self, tier_map: TierMap, me: Member, now: float
    ) -> list[Proposal]:
        """Let other nodes store this node's values instead, if its disk has been failing for long.

        Call this at every tick at which the disk accepts no writes.
        """
        # A disk that fails again soon continues its previous outage.
        is_new_outage = now > self._last_unwritable_at + MIN_HEALTHY_PERIOD_S
        if is_new_outage:
            self._outage_began_at = now
        self._last_unwritable_at = now

        outage_s = now - self._outage_began_at
        if not me.disk_counts_as_copy or outage_s < LONG_OUTAGE_S:
            return []
        would_be_refused = bool(refusal_of_exclusion(tier_map, me.id))
        if would_be_refused:
            return []

        command = DiskExcluded(
            id="",
            by=me.id,
            node=me.id,
            incarnation=me.incarnation,
            evidence=evidence(out_s=round(outage_s, 1)),
        )
        return [Proposal(SUBJECT, key=me.incarnation, command=command)]
