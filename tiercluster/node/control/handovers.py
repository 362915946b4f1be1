"""Limits how long a node that is stopped or drained waits for others to copy its values.

A drain empties a storage tier at an operator's request, and a forced drain may give up values.

    waits --progress--> waits for another HAND_OVER_S --none--> gives up

A drain that is not forced never gives up. Times are monotonic seconds.
"""

from __future__ import annotations

from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import AdminState, DrainStalled, Member, Tier

HAND_OVER_S = 60.0  # a handover times out if it makes no progress for this long


class HandoverDeadline:
    """When a stopping or draining node stops waiting for other members to copy its data.

    Progress (`store/progress.py`) by any member postpones the deadline, since this node may be
    waiting for that member: owners send the copies, shards of a machine leave together, and drains
    run one after another.

    Attributes:
        expires_at: The deadline, in monotonic seconds.
        missing_slots: By member, the number of slots that it last reported as missing.
    """

    def __init__(self, now: float) -> None:
        self.expires_at = now + HAND_OVER_S
        self.missing_slots: dict[str, int] = {}

    def postpone(self, now: float) -> None:
        """Allow at least another HAND_OVER_S seconds from now."""
        self.expires_at = max(self.expires_at, now + HAND_OVER_S)


class ForcedDrains:
    """Proposes ending this node's forced drains, despite uncopied data, once they have stalled.

    Attributes:
        deadline: None unless a tier is draining. It also runs for a drain that is not forced, so
            that forcing one which is stuck ends it at once.
    """

    def __init__(self) -> None:
        self.deadline: HandoverDeadline | None = None
        self._draining_tiers: set[Tier] = set()

    def proposals(self, me: Member, map_version: int, now: float) -> list[Proposal]:
        """Propose that a forced drain of this node stops waiting for copies, once it has stalled.

        A drain moves the data off a storage tier. One that was not forced waits indefinitely.
        """
        # Each new drain restarts the timeout.
        draining_tiers = _draining_tiers(me)
        has_new_drain = bool(draining_tiers - self._draining_tiers)
        self._draining_tiers = draining_tiers
        if has_new_drain:
            self.deadline = HandoverDeadline(now)
        elif not draining_tiers:
            self.deadline = None

        has_timed_out = self.deadline is not None and now >= self.deadline.expires_at
        is_forced = any(record.is_forced for record in me.tiers)
        if not (has_timed_out and is_forced):
            return []

        command = DrainStalled(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, known_version=map_version
        )
        return [Proposal("forced drain", key=map_version, command=command)]


def _draining_tiers(member: Member) -> set[Tier]:
    return {record.tier for record in member.tiers if record.admin is AdminState.DRAINING}
