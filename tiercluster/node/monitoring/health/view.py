"""The input of the health checks: the tier map, and the status that each node reports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from tiercluster.cluster.protocol.node_status import NodeStatus, TierReport
from tiercluster.common.units import short_size, short_time
from tiercluster.node.common.messages import ConsensusReport, ServingChanged, ShardStats
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TIERS, Tier, TierMap, has_working_disk

MIN_TIMED_BYTES = 2**20  # the time to copy less depends on round trips, not on the size
_EMPTY_STATUS = NodeStatus()


class WaitReason(StrEnum):
    """Why a backfill is paused. If several reasons apply, the first is reported."""

    ROOM = "room"
    RESTART = "restart"

    @property
    def counter_name(self) -> str:
        """The name of the counter through which a node reports this reason."""
        return f"backfill_waits_for_{self}"


_BACKFILL_ACTIVITIES = {
    None: "is copying them",
    WaitReason.ROOM: "has no room for them until its disk is back",
    WaitReason.RESTART: "is waiting up to 90 s for a stopped node to return",
}


@dataclass(frozen=True, slots=True)
class View:
    """A snapshot of the cluster, from which its health is judged.

    Attributes:
        map: The tier map, including the members that have LEFT.
        statuses: The status of each node that has answered, by id.
        unasked: The members that were not queried this time. They are not reported as silent, and
            any status of theirs is from an earlier query.
    """

    map: TierMap
    statuses: Mapping[str, NodeStatus] = field(default_factory=dict)
    unasked: frozenset[str] = frozenset()

    @property
    def version(self) -> int:
        """The newest version of the tier map that anybody has."""
        return max([self.map.version, *(status.version for status in self.statuses.values())])

    @property
    def has_quorum(self) -> bool:
        return bool(self._statuses_with_quorum())

    @property
    def leader(self) -> str | None:
        """The Raft leader's id; None without a quorum, even if a member remembers a leader."""
        statuses_with_leader = [status for status in self._statuses_with_quorum() if status.leader]
        if not statuses_with_leader:
            return None

        newest_status = max(statuses_with_leader, key=lambda status: status.version)
        return newest_status.leader

    def _statuses_with_quorum(self) -> list[NodeStatus]:
        """Return the statuses that credibly report a quorum.

        A non-voter only repeats what it was told a moment ago (``hears_quorum``), so its report
        counts only if some voter did not answer.
        """
        is_any_voter_silent = any(
            member.raft and member.id not in self.statuses for member in self.map.present
        )
        return [
            status
            for status in self.statuses.values()
            if status.quorum or (status.hears_quorum and is_any_voter_silent)
        ]

    @property
    def absent(self) -> list[str]:
        """The ids of the configured voters that have never joined."""
        return [node for node, _ in self.map.raft_voters if self.map.member(node) is None]

    @property
    def stuck_voters(self) -> list[str]:
        """The ids of the nodes that cannot vote because the disk of their Raft log is stuck."""
        return sorted(node for node, status in self.statuses.items() if status.is_log_stuck)

    def status_of(self, node: str) -> NodeStatus:
        """Return a node's status, or an empty status if the node did not answer."""
        return self.statuses.get(node, _EMPTY_STATUS)

    def tier(self, node: str, tier: Tier) -> TierReport:
        """Return the node's report on one of its tiers; all zeros if the node did not answer."""
        return self.status_of(node).tier(tier)

    def values_at_risk(self, node: str) -> int:
        """Return how many of the node's valuable values have too few copies."""
        return self.status_of(node).count("values_at_risk")

    def backfill(self, node: str) -> BackfillStatus:
        return BackfillStatus.of(self.status_of(node).counters)

    @property
    def repair(self) -> RepairStatus | None:
        """An estimate of the data that is left to copy to replicas; None if there is none."""
        statuses = self.statuses.values()
        # Large values are counted exactly.
        remaining_bytes = sum(status.count("part_bytes_to_copy") for status in statuses)

        # Other entries are copied slot by slot. Assume that each slot will reach the average size.
        average_slot_bytes = self._average_slot_bytes()
        for member in self.map.present:
            backfill = self.backfill(member.id)
            is_copying = backfill.slots > 0 and backfill.waits_for is None
            if is_copying and has_working_disk(member):
                copied_bytes = self.statuses[member.id].count("incomplete_slot_bytes")
                remaining_bytes += max(backfill.slots * average_slot_bytes - copied_bytes, 0)

        if not remaining_bytes:
            return None
        bytes_per_s = sum(status.count("copied_bytes_per_second") for status in statuses)
        return RepairStatus(remaining_bytes, bytes_per_s)

    def _average_slot_bytes(self) -> int:
        """Return the average size of a complete slot, as measured by `store/slot_sizes.py`."""
        total_bytes = 0
        complete_slots = 0
        for status in self.statuses.values():
            if status.count("complete_slot_bytes"):
                total_bytes += status.count("complete_slot_bytes")
                complete_slots += status.count("slots_kept") - status.count("slots_to_backfill")
        return total_bytes // max(complete_slots, 1)


class RepairStatus(NamedTuple):
    """What the cluster has yet to copy, and how fast it has copied lately."""

    bytes_left: int
    bytes_per_s: int

    @property
    def seconds_left(self) -> int | None:
        """The estimated time until the copying ends; None if it cannot be estimated."""
        if self.bytes_left < MIN_TIMED_BYTES or not self.bytes_per_s:
            return None
        return self.bytes_left // self.bytes_per_s + 1

    @property
    def amount_text(self) -> str:
        return f"about {short_size(self.bytes_left)} left to copy"

    @property
    def text(self) -> str:
        if self.seconds_left is None:
            return self.amount_text
        rate = short_size(self.bytes_per_s)
        return f"{self.amount_text}, {short_time(self.seconds_left)} at {rate}/s"

    def document(self) -> dict[str, object]:
        """Return the fields for `status --json` and the dashboard."""
        return {**self._asdict(), "seconds_left": self.seconds_left, "text": self.text}


class BackfillStatus(NamedTuple):
    """A node's progress in copying the entries that it is missing.

    Attributes:
        slots: The number of incomplete slots, owned or replicated.
        waits_for: Why the copying is paused; None while the node copies, or has nothing to copy.
    """

    slots: int
    waits_for: WaitReason | None

    @classmethod
    def of(cls, counters: Mapping[str, int]) -> BackfillStatus:
        """Read the progress from the counters in a node's status."""
        slots = counters.get("slots_to_backfill", 0)
        if slots:
            for reason in WaitReason:
                if counters.get(reason.counter_name):
                    return cls(slots, waits_for=reason)
        return cls(slots, waits_for=None)

    @property
    def text(self) -> str:
        """A description to print after the node's name; empty if no slot is incomplete."""
        if not self.slots:
            return ""
        slots = "1 slot" if self.slots == 1 else f"{self.slots} slots"
        return f"is missing replicas of {slots}, and {_BACKFILL_ACTIVITIES[self.waits_for]}"


def node_status(
    settings: NodeSettings,
    tier_map: TierMap,
    consensus: ConsensusReport,
    serving: ServingChanged,
    stats: ShardStats | None,
) -> NodeStatus:
    """Build a node's status from the reports of its shard and its control worker.

    Facts about the process, such as its id and uptime, are left out. ``stats`` is None until the
    shard's first report.
    """
    return NodeStatus(
        id=settings.id,
        cluster=tier_map.cluster,
        version=tier_map.version,
        ring_version=tier_map.ring_version,
        digest=tier_map.digest,
        replicas=tier_map.replicas,
        raft=settings.raft_address,
        leader=consensus.leader,
        quorum=consensus.quorum and consensus.is_first_hand,
        hears_quorum=consensus.quorum,  # even if only another member has said so
        voting=consensus.voting,
        note=consensus.note,
        cannot_vote_yet=consensus.cannot_vote_yet,
        is_log_stuck=consensus.is_log_stuck,
        other_voters=consensus.other_voters,
        strangers=consensus.strangers,
        digest_mismatches=consensus.digest_mismatches,
        failed_frames=consensus.failed_frames,
        serving=serving.serving,
        serving_reason=serving.reason,
        awaits_disk=serving.awaits_disk,
        is_in_minority=serving.is_in_minority,
        handoff_s=serving.handoff_s,
        tiers=_tier_reports(stats, consensus.latched) if stats else (),
        counters=dict(stats.counters) if stats else {},
        allows_faults=settings.allow_faults,
    )


def _tier_reports(stats: ShardStats, latched: tuple[Tier, ...]) -> tuple[TierReport, ...]:
    """Build a report on each tier from the shard's statistics.

    ``latched`` lists the tiers that stay out of service until an operator restores them.
    """
    return tuple(
        TierReport(
            tier=str(tier),
            entries=figures.entries,
            bytes=figures.bytes,
            capacity_bytes=figures.capacity_bytes,
            hits=figures.hits,
            misses=figures.misses,
            breaker=breaker,
            note=figures.note,
            errors=figures.errors,
            latched=tier in latched,
            waiting_share=figures.waiting_share,
            is_slow=tier is Tier.COLD and stats.slow_disk is not None,
        )
        for tier, figures, breaker in zip(TIERS, stats.tiers, stats.breakers, strict=True)
    )
