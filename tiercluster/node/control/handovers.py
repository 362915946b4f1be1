"""How long a stop or a forced drain waits for other members to take this node's values. Pure.

    waits --progress--> waits for another HAND_OVER_S --none--> gives up

A drain that is not forced never gives up. Times are monotonic seconds.
"""

from __future__ import annotations

from tiercluster.node.common.messages import PingReceived
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import AdminState, DrainStalled, Member, Tier

HAND_OVER_S = 60.0  # a handover times out if it makes no progress for this long


class HandoverDeadline:
    """The time at which a handover gives up, which each sign of progress postpones.

    Only a new low counts as progress, so a full member that keeps gaining and losing slots cannot
    postpone it for ever.

    Attributes:
        at: That time.
        sole_parts: By leaving member, the fewest parts and rows that it has had to pass on since it
            had the most. The count rises at first, while the member finds out what others lack.
    """

    def __init__(self, now: float) -> None:
        self.at = now + HAND_OVER_S
        self.sole_parts: dict[str, int] = {}
        self._most_sole_parts: dict[str, int] = {}
        # For each member: its map version, and the fewest slots that it has lacked under that map.
        self._lacking: dict[str, tuple[int, int]] = {}

    @property
    def lacking(self) -> dict[str, int]:
        """By member, the number of slots that it still lacks, if any."""
        return {node: fewest for node, (_, fewest) in self._lacking.items() if fewest}

    def postpone(self, now: float) -> None:
        self.at = max(self.at, now + HAND_OVER_S)

    def ping_received(self, ping: PingReceived) -> None:
        """Postpone if the member lacks fewer slots than ever before under its current map."""
        version, fewest = self._lacking.get(ping.node, (-1, 0))
        if ping.map_version > version:
            self._lacking[ping.node] = ping.map_version, ping.lacking
        elif ping.map_version == version and ping.lacking < fewest:
            self._lacking[ping.node] = version, ping.lacking
            self.postpone(ping.at)

    def note_sole_parts(self, member: Member | None, count: int, now: float) -> None:
        """Postpone if a member that stops or drains has passed more on.

        This node may be waiting for it: shards of a machine leave together, and drains take turns.
        """
        if member is None or not (member.stopping or _draining_tiers(member)):
            return
        if count > self._most_sole_parts.get(member.id, -1):
            self._most_sole_parts[member.id] = count
            self.sole_parts[member.id] = count
        elif count < self.sole_parts[member.id]:
            self.sole_parts[member.id] = count
            self.postpone(now)


class ForcedDrains:
    """Proposes that this node's forced drains give up, once they have stalled.

    Attributes:
        deadline: None unless a tier is draining. It also runs for a drain that is not forced, so
            that forcing one which is stuck ends it at once.
    """

    def __init__(self) -> None:
        self.deadline: HandoverDeadline | None = None
        self._draining: set[Tier] = set()

    def proposals(self, me: Member, version: int, now: float) -> list[Proposal]:
        """Follow this node's drains in the map of ``version``, and return what is due."""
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
