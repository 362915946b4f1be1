"""How long a stop or a forced drain waits for other members to take this node's values. Pure.

    waits --progress--> waits for another HAND_OVER_S --none--> gives up

A drain that is not forced never gives up. Times are monotonic seconds.
"""

from __future__ import annotations

from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import AdminState, DrainStalled, Member, Tier

HAND_OVER_S = 60.0  # a handover times out if it makes no progress for this long


class HandoverDeadline:
    """When a stopping or draining node stops waiting for other members to copy its data.

    The progress (`store/progress.py`) of any member counts, since this node may be waiting for it:
    owners send the copies, shards of a machine leave together, and drains take turns.

    Each sign of progress postpones the deadline.

    Attributes:
        at: The deadline, in monotonic seconds.
        lacking: By member, the number of slots that it has last said it lacks.
    """

    def __init__(self, now: float) -> None:
        self.at = now + HAND_OVER_S
        self.lacking: dict[str, int] = {}

    def postpone(self, now: float) -> None:
        self.at = max(self.at, now + HAND_OVER_S)


class ForcedDrains:
    """Proposes ending this node's forced drains, despite uncopied data, once they have stalled.

    Attributes:
        deadline: None unless a tier is draining. It also runs for a drain that is not forced, so
            that forcing one which is stuck ends it at once.
    """

    def __init__(self) -> None:
        self.deadline: HandoverDeadline | None = None
        self._draining: set[Tier] = set()

    def proposals(self, me: Member, version: int, now: float) -> list[Proposal]:
        """Track this node's drains, and return `DrainStalled` if a forced one has timed out."""
        draining = _draining_tiers(me)
        if draining - self._draining:
            self.deadline = HandoverDeadline(now)
        elif not draining:
            self.deadline = None
        self._draining = draining
        is_stalled = self.deadline is not None and now >= self.deadline.at
        if not is_stalled or not any(record.is_forced for record in me.tiers):
            return []
        command = DrainStalled(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, known=version
        )
        return [Proposal("forced drain", version, command)]


def _draining_tiers(member: Member) -> set[Tier]:
    return {record.tier for record in member.tiers if record.admin is AdminState.DRAINING}
