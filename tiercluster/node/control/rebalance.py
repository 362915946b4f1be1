"""Decides when keys may move to their new owners, which must have copied the entries first.

A member is fully synced once it has all entries of the slots that it stores. A stopping or
drained member *hands over* its keys when the others are.

    old_ring in the map --all serving and new members are fully synced--> Rebalanced
    this node stops, or is drained --all other serving members are fully synced--> HandedOver

Members report in their pings under which map they are fully synced. Nobody waits for a member whose
disk is excluded, but for its stand-ins (`members_that_must_sync`). The first serving member
proposes `Rebalanced`. A member also stays until it has passed on its parts of large values
(`node/store/parts/replicator.py`). A drained member hands over only once its stand-ins have
replaced its disk (`tiermap/drains.py`).

Members of one machine that stop together, or are drained together, hand over in one step. Otherwise
each would wait until the previous member's keys had been copied again
(docs/design/placement.md#shards-and-machines).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import holders, is_newcomer
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import (
    AdminState,
    HandedOver,
    Member,
    NodeState,
    Rebalanced,
    TierMap,
    awaits_stand_ins,
    disks_awaited_by_drain,
    members_that_must_sync,
)


class _SyncedAt(NamedTuple):
    """The incarnation of a member, and the map version under which it has all its entries."""

    incarnation: str
    map_version: int


class Rebalancer:
    """Delays moving keys to new owners until those have copied all entries, so none is lost.

    ``node`` is this node's id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        # The members that were fully synced in their latest report.
        self._fully_synced: dict[str, _SyncedAt] = {}
        # By member, the incarnation that has announced its exit.
        self._leaving_incarnations: dict[str, str] = {}
        # By member, its last reported count of parts and values that it has yet to copy to others.
        self.uncopied_parts: dict[str, int] = {}
        # By member, whether it is stopping with valuable entries for which no peer had room.
        self.keeps_last_copies: dict[str, bool] = {}

    def record_sync_state(
        self,
        node: str,
        incarnation: str,
        version: int,
        is_fully_synced: bool,
        is_leaving: bool = False,
    ) -> None:
        """Record whether a member has all entries that the map of ``version`` assigns to it.

        A leaving member never counts as fully synced, because its copies are about to disappear.
        """
        if is_fully_synced and not is_leaving:
            self._fully_synced[node] = _SyncedAt(incarnation, version)
        else:
            self._fully_synced.pop(node, None)

        if is_leaving:
            self._leaving_incarnations[node] = incarnation

    def proposals(self, tier_map: TierMap) -> list[Proposal]:
        """Propose moving the keys to their new owners, once those have copied the entries."""
        # One proposal is enough, so only the first serving member makes it.
        serving = tier_map.serving
        is_proposer = bool(serving) and serving[0].id == self._node
        if not (tier_map.is_rebalancing and is_proposer):
            return []

        future_owners = [
            member for member in tier_map.members if member.serves or is_newcomer(tier_map, member)
        ]

        # Right after the move, a new owner has the only valid copy of some keys. So wait while any
        # of them seems unwell.
        serving_ids = {member.id for member in serving}
        for member in future_owners:
            is_missing_writes = bool(serving_ids.intersection(member.out_of_sync))
            if member.unreachable_by or is_missing_writes:
                return []
        if not self._are_fully_synced(future_owners, tier_map.version):
            return []

        command = Rebalanced(id="", by=self._node, known_version=tier_map.version)
        return [Proposal("rebalance", key=tier_map.version, command=command)]

    def are_serving_members_synced(self, tier_map: TierMap) -> bool:
        """Return whether the serving members have all entries that this tier map gives them."""
        return self._are_fully_synced(tier_map.serving, tier_map.version)

    def _are_fully_synced(self, members: Sequence[Member], map_version: int) -> bool:
        """Return whether these members have reported having all their entries under this version.

        Reports by earlier incarnations do not count. A member whose disk is excluded is skipped.
        """
        return all(
            self._fully_synced.get(member.id) == _SyncedAt(member.incarnation, map_version)
            for member in members_that_must_sync(members)
        )

    def has_to_hand_over(self, tier_map: TierMap) -> bool:
        """Return whether this node may hold entries, and another member stays to take them.

        That member need not be serving yet.
        """
        me = tier_map.member(self._node)
        has_keys = me is not None and me.can_hold_entries
        return has_keys and self.others_stay(tier_map)

    def others_stay(self, tier_map: TierMap) -> bool:
        """Whether any other member is UP and has not announced its exit."""
        return any(
            self._leaving_incarnations.get(member.id) != member.incarnation
            for member in tier_map.members
            if member.state is NodeState.UP and member.id != self._node
        )

    def hand_over_proposals(self, tier_map: TierMap, is_stopping: bool) -> list[Proposal]:
        """Propose giving up this node's keys, if it is stopping or drained and that is safe."""
        me = tier_map.member(self._node)
        if me is None:
            return []
        is_leaving = is_stopping or me.is_draining_all_tiers
        if not is_leaving or not self.has_to_hand_over(tier_map):
            return []

        # Other members on this machine may give up their keys in the same command.
        also_leaving = _find_members_leaving_with(me, tier_map, is_stopping)
        leaving = [me, *also_leaving]

        # A drained disk is erased after the handover, so other disks must have replaced it by then.
        # A stop does not wait for a disk that has failed, because that may take any time.
        is_giving_up_disk = any(member.disk.admin is AdminState.DRAINING for member in leaving)
        if is_giving_up_disk and awaits_stand_ins(tier_map):
            return []
        if not is_stopping and any(disks_awaited_by_drain(tier_map, member) for member in leaving):
            return []

        # The others need all entries. Even if this node does not serve yet, its disk may have some.
        may_have_entries = me.serves or is_giving_up_disk
        if may_have_entries and not self._others_have_entries_of(leaving, tier_map):
            return []

        # Large values are stored as files (parts), which are copied separately.
        if any(self.uncopied_parts.get(member.id) for member in leaving):
            return []

        # The map records who leaves with values for which no other member had room.
        with_last_copies = [
            member.id for member in leaving if self.keeps_last_copies.get(member.id)
        ]
        command = HandedOver(
            id="",
            by=self._node,
            node=self._node,
            incarnation=me.incarnation,
            known_version=tier_map.version,
            stops=is_stopping,
            along=tuple((member.id, member.incarnation) for member in also_leaving),
            keeping=tuple(with_last_copies),
        )
        return [Proposal("hand over", key=tier_map.version, command=command)]

    def _others_have_entries_of(self, leaving: list[Member], tier_map: TierMap) -> bool:
        """Return whether the serving members that stay have all entries of the leaving members."""
        leaving_ids = {member.id for member in leaving}
        staying = [member for member in tier_map.serving if member.id not in leaving_ids]
        if not staying:
            return False

        # None of them may have missed writes of a leaving member.
        if any(leaving_ids.intersection(member.out_of_sync) for member in staying):
            return False
        return self._are_fully_synced(staying, tier_map.version)


def _find_members_leaving_with(me: Member, tier_map: TierMap, is_stopping: bool) -> list[Member]:
    """Return the other members on this machine that can give up their keys together with ``me``.

    They must be leaving for the same reason: a stop if ``is_stopping``, and otherwise a drain.
    """
    same_machine = [
        member for member in tier_map.serving if member is not me and member.machine == me.machine
    ]
    if is_stopping:
        also_leaving = [member for member in same_machine if member.stopping]
    else:
        also_leaving = [member for member in same_machine if member.is_draining_all_tiers]
    if not also_leaving or not me.serves:
        return []

    # Together they may hold all copies of some keys. They must then leave one at a time, so that
    # those keys can be copied to another member after each departure.
    if not _can_do_without([me, *also_leaving], tier_map):
        return []
    return also_leaving


def _can_do_without(leaving: list[Member], tier_map: TierMap) -> bool:
    """Return whether every slot would keep a copy if these members left at once."""
    # Build the map as it would be after they have left.
    leaving_ids = {member.id for member in leaving}
    members_after = tuple(
        replace(member, handed_over=True) if member.id in leaving_ids else member
        for member in tier_map.members
    )
    map_after = replace(tier_map, members=members_after)
    staying_ids = {member.id for member in members_that_must_sync(map_after.serving)}

    # Each slot needs a member that stays, and that stores the slot both before and afterwards.
    # `holders` lists the members that store each slot. Many slots have the same, hence the set.
    holders_before_and_after = set(zip(holders(tier_map), holders(map_after), strict=True))
    return all(
        staying_ids.intersection(old_holders, new_holders)
        for old_holders, new_holders in holders_before_and_after
    )
