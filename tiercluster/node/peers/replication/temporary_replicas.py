"""Tracks the slots that a node replicates only while another member restarts."""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.cluster.protocol.routing import holders, ring_of, serving_nodes
from tiercluster.tiermap import AdminState, Member, NodeState, Tier, TierMap

RESTART_S = 90.0  # how long a member is expected back after a clean stop
EXPECTED_BACKFILL_S = 900.0  # the same, for a member that has rejoined and is backfilling


class TemporaryReplicas:
    """The slots that a node replicates only until a member is back from a planned restart.

    Backfilling them would copy that member's whole share onto the others' disks, for a minute, and
    might evict what those hold. So the slots stay incomplete while the member is expected back,
    unless other planned work waits for complete copies. A slot that comes to this node after the
    stop has lost a copy for another reason, and is backfilled.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._stopped_at: dict[str, float] = {}
        # The slots that this node has stored without a break since the latest of those stops.
        self._slots_held_since_stop: set[int] = set()

    def use_map(self, tier_map: TierMap, now: float) -> None:
        """Record which members are restarting, and which slots this node has stored meanwhile.

        While a member restarts, other nodes stand in as replicas of its slots. They need not copy
        those slots, because the member will take them back.
        """
        previous_stops = self._stopped_at

        # A member counts as restarting from its clean stop until it has caught up again. Keep the
        # time at which this node first saw it stopped.
        stopped_at: dict[str, float] = {}
        for member in tier_map.members:
            is_catching_up = member.is_backfilling and member.id in self._stopped_at
            if _has_stopped(member) or is_catching_up:
                stopped_at[member.id] = self._stopped_at.get(member.id, now)
        self._stopped_at = stopped_at
        if not self._stopped_at:
            return

        held_slots = {slot for slot, nodes in enumerate(holders(tier_map)) if self._node in nodes}
        has_member_just_stopped = any(node not in previous_stops for node in self._stopped_at)
        if has_member_just_stopped:
            self._slots_held_since_stop = held_slots
        else:
            # A slot that we gain only now has nothing to do with the restart, so leave it out.
            self._slots_held_since_stop = held_slots & self._slots_held_since_stop

    def expected(self, tier_map: TierMap, now: float) -> set[str]:
        """Return the members that are likely to be back from a planned restart soon."""
        return {
            member.id
            for member in tier_map.members
            if member.id in self._stopped_at
            and _is_expected(member, away_s=now - self._stopped_at[member.id])
        }

    def usual_holders(self, tier_map: TierMap, now: float) -> Sequence[tuple[str, ...]]:
        """Return the holders that each slot will have once the restarting members are back.

        The result is empty if no member is expected back, or during a rebalance.
        """
        if tier_map.old_ring:  # A rebalance is in progress.
            return ()

        restarting_members = self.expected(tier_map, now)
        if not restarting_members:
            return ()

        candidates = serving_nodes(tier_map) | restarting_members
        return ring_of(tier_map).best(candidates, tier_map.copies, tier_map.excluded_disks)

    def slots(self, tier_map: TierMap, leaving: set[str], now: float) -> set[int]:
        """Return the slots not worth copying here, as a restarting member will take them back.

        Args:
            tier_map: The current map.
            leaving: The members that are about to stop, and wait to hand over their slots.
            now: Monotonic seconds.
        """
        # By slot, the nodes that will store it once the restarting members are back.
        usual_holders = self.usual_holders(tier_map, now)
        if not usual_holders:
            return set()

        # A stop or a drain waits until all copies are complete, so postpone nothing meanwhile.
        serving = {member.id for member in tier_map.serving}
        is_handover_waiting = not serving.isdisjoint(leaving)
        is_drain_waiting = any(_is_draining(member) for member in tier_map.serving)
        if is_handover_waiting or is_drain_waiting or self._node not in serving:
            return set()

        return {
            slot for slot in self._slots_held_since_stop if self._node not in usual_holders[slot]
        }


def _is_expected(member: Member, away_s: float) -> bool:
    """Whether a member that stopped ``away_s`` seconds ago is likely to take its slots back soon.

    A member that has rejoined but cannot receive copies is not expected. It may serve only once its
    temporary replicas have all entries (`control/replica_health`), so if they waited for it,
    neither side would proceed.
    """
    if not member.is_backfilling:
        return away_s < RESTART_S

    can_receive_copies = not member.out_of_sync and member.tier(Tier.COLD).is_usable
    return can_receive_copies and away_s < EXPECTED_BACKFILL_S


def _has_stopped(member: Member) -> bool:
    """Whether the member has made a planned stop with its data, and so is expected back."""
    is_memory_drained = all(
        member.tier(tier).admin is AdminState.OUT for tier in (Tier.HOT, Tier.WARM)
    )
    if is_memory_drained or not member.has_usable_tier:
        return False  # It was drained, or `node remove` is waiting for the copies.
    if member.state is NodeState.UP:
        return member.handed_over
    return member.has_stopped_cleanly


def _is_draining(member: Member) -> bool:
    return any(record.admin is AdminState.DRAINING for record in member.tiers)
