"""When keys may move to their next owners, which need copies first. Pure.

    old_ring in the map --all serving and new members are fully synced--> Rebalanced
    this node stops, or is drained --all other serving members are fully synced--> HandedOver

A member is fully synced under a map if it has all entries that this map assigns to it. Members
report that in their pings. Nobody waits for one whose disk has left the placement, but for its
stand-ins (`relied_on`). The first serving member proposes `Rebalanced`. A member also stays
until it has passed on its parts of large values (`node/store/parts/replicator.py`).

Members of one machine that stop together, or are drained together, hand over in one step. Otherwise
each would wait until the previous member's keys had been copied again
(docs/design/placement.md#shards-and-machines).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from tiercluster.cluster.protocol.routing import holders, is_newcomer
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import HandedOver, Member, NodeState, Rebalanced, TierMap, relied_on


class Rebalancer:
    """Delays moving keys to new owners until those have copied all entries, so none is lost.

    ``node`` is this node's id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        # For each member: its incarnation, and the map version under which it is fully synced
        # (0 if it is not).
        self._fully_synced: dict[str, tuple[str, int]] = {}
        self._leaving: dict[str, str] = {}  # the incarnation of each member that announced its exit
        # By member, its last reported count of parts and values that it has yet to copy to others.
        self.sole_parts: dict[str, int] = {}
        # By member, whether it is stopping with costly values for which no other member had room.
        self.keeps_last_copies: dict[str, bool] = {}

    def note(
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
        self._fully_synced[node] = incarnation, version if is_fully_synced and not is_leaving else 0
        if is_leaving:
            self._leaving[node] = incarnation

    def proposals(self, tier_map: TierMap) -> list[Proposal]:
        """Propose `Rebalanced` once all serving members and newcomers are fully synced.

        That command moves the slots to their owners in the new ring. Only the first serving member
        proposes it.

        The move also waits while any of those members is reported as unreachable or is out of sync:
        right after the move, a new owner has the only valid copy of some keys.
        """
        serving = tier_map.serving
        if not tier_map.old_ring or not serving or serving[0].id != self._node:
            return []
        names = {m.id for m in serving}
        version = tier_map.version
        members = [m for m in tier_map.members if m.serves or is_newcomer(tier_map, m)]
        are_reached = all(names.isdisjoint(m.out_of_sync) and not m.unreachable_by for m in members)
        if not (are_reached and self._have_all(members, version)):
            return []
        command = Rebalanced(id="", by=self._node, known=version)
        return [Proposal("rebalance", version, command)]

    def serving_have_all(self, tier_map: TierMap) -> bool:
        """Return whether the serving members have all entries that this tier map gives them."""
        return self._have_all(tier_map.serving, tier_map.version)

    def _have_all(self, members: Sequence[Member], version: int) -> bool:
        """Return whether these members have reported having all their entries under this version.

        Reports from before a member last joined do not count. A member whose disk is drained or has
        long been failed is represented by the other ``members``, which store its copies.
        """
        said = self._fully_synced
        return all(said.get(m.id) == (m.incarnation, version) for m in relied_on(members))

    def has_to_hand_over(self, tier_map: TierMap) -> bool:
        """Return whether this node may hold entries, and another member stays to take them.

        That member need not be serving yet.
        """
        me = tier_map.member(self._node)
        has_keys = me is not None and me.has_tier
        return has_keys and self.others_stay(tier_map)

    def others_stay(self, tier_map: TierMap) -> bool:
        """Whether any other member is UP and has not announced its exit."""
        up = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        return any(self._leaving.get(m.id) != m.incarnation for m in up)

    def hand_over_proposals(self, tier_map: TierMap, is_stopping: bool) -> list[Proposal]:
        """Propose `HandedOver` if this node is stopping or drained, and others have its entries."""
        me = tier_map.member(self._node)
        if me is None or not (is_stopping or me.is_going) or not self.has_to_hand_over(tier_map):
            return []
        along = _leaving_together(me, tier_map, is_stopping)
        # If this node gave up its keys first, and let the others catch up afterwards:
        # 1. A replica of ours is still being backfilled, so we have the only copy of some keys.
        # 2. We hand over. The replica owns those keys now, and we keep nothing.
        # 3. Its backfill has no source any more, and planned work has lost acknowledged values.
        if me.serves and not self._others_have_all([me, *along], tier_map):
            return []
        if any(self.sole_parts.get(member.id) for member in (me, *along)):
            return []
        command = HandedOver(
            id="",
            by=self._node,
            node=self._node,
            incarnation=me.incarnation,
            known=tier_map.version,
            stops=is_stopping,
            along=tuple((m.id, m.incarnation) for m in along),
            keeping=tuple(m.id for m in (me, *along) if self.keeps_last_copies.get(m.id)),
        )
        return [Proposal("hand over", tier_map.version, command)]

    def _others_have_all(self, going: list[Member], tier_map: TierMap) -> bool:
        """Return whether other serving members remain, and have all entries of those ``going``.

        All of them must be fully synced, and none may be out of sync with a member that goes.
        """
        names = {m.id for m in going}
        version = tier_map.version
        others = [m for m in tier_map.serving if m.id not in names]
        are_in_sync = all(names.isdisjoint(m.out_of_sync) for m in others)
        return bool(others) and are_in_sync and self._have_all(others, version)


def _leaving_together(me: Member, tier_map: TierMap, is_stopping: bool) -> list[Member]:
    """Return the other members of this machine that can hand over in the same command as ``me``.

    They must be leaving for the same reason. The list is empty if together they have all copies of
    some slot: then they go one by one, and the slot is copied in between.
    """
    here = (m for m in tier_map.serving if m is not me and m.machine == me.machine)
    along = [m for m in here if (m.stopping if is_stopping else m.is_going)]
    return along if along and me.serves and _can_do_without([me, *along], tier_map) else []


def _can_do_without(going: list[Member], tier_map: TierMap) -> bool:
    """Return whether every slot would keep a copy if these members all left at once."""
    names = {m.id for m in going}
    members = (replace(m, handed_over=True) if m.id in names else m for m in tier_map.members)
    after = replace(tier_map, members=tuple(members))
    staying = {m.id for m in relied_on(after.serving)}
    changes = set(zip(holders(tier_map), holders(after), strict=True))
    return all(staying.intersection(was, will_be) for was, will_be in changes)
