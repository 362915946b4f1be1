"""Gives a cluster three voters once it has three machines, like Consul's autopilot. Pure.

    one voter --C offers, and is ready--> C stands by --B offers, and is ready--> two voters
        ^                                                                          |      |
        +-----------------------C is gone, or is not ready in time-----------------+      |
                                                   three voters <--C offers, and is ready-+

Voters change one at a time, and two are worse than one: the loss of either ends the quorum. So the
third shows that it could vote before the second gets its vote, and the second loses it again if
the third does not follow. Each candidate offers itself, because only it knows its Raft address.
See docs/design/voters.md#the-autopilot.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf

from tiercluster.node.common.proposals import Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import AbandonStep, Member, OfferVote, TierMap, growth

SUBJECT = "autopilot"  # of this module's proposals
# Both are multiples of `NodeSettings.stable_s`.
STEP_TIMEOUT = 2
MAX_PAUSE = 64  # after a failed offer; the pause doubles up to this


class _Timer:
    """Tells how long a value has stayed the same."""

    def __init__(self) -> None:
        self._value: Hashable = None
        self._since = 0.0

    def age_s(self, value: Hashable, now: float) -> float:
        if value != self._value:
            self._value = value
            self._since = now
        return now - self._since


class Autopilot:
    """Grows the cluster to three Raft voters without an operator.

    On a non-voter, it proposes this node as a voter. On a voter, it cancels a change of voters that
    is stuck.

    Attributes:
        obstacle: Why this candidate's last offer has not succeeded; empty if none has failed.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._stable = _Timer()
        self._step = _Timer()
        self._pause = 1
        self._is_learning = False
        self._failed_at = -inf
        self.obstacle = ""

    def proposals(self, tier_map: TierMap, obstacle: str, now: float) -> list[Proposal]:
        """Return any due command that makes this node a Raft voter or cancels a stuck promotion.

        Args:
            tier_map: The current map.
            obstacle: Why this node, as a Raft learner, cannot vote yet (`NextVoters.obstacle`).
            now: Monotonic seconds.
        """
        me = tier_map.member(self._settings.id)
        if me is None:
            return []
        self._note_outcome(tier_map, me, obstacle, now)
        is_stable = self._is_stable(tier_map, me, now)
        if me.votes:
            return self._abandon(tier_map, now)
        if not (is_stable and me in growth.next_in_line(tier_map)):
            return []
        raft = self._settings.raft_address
        offer = OfferVote(id="", by=me.id, node=me.id, incarnation=me.incarnation, raft=raft)
        return [Proposal(SUBJECT, tier_map.version, offer)]

    def _note_outcome(self, tier_map: TierMap, me: Member, obstacle: str, now: float) -> None:
        """Track this node's attempt to become a Raft voter; if it failed, double the retry delay.

        ``obstacle`` is the reason why the node cannot vote yet, if any.
        """
        was_learning, self._is_learning = self._is_learning, tier_map.voter_change.learner == me.id
        if self._is_learning:
            self.obstacle = obstacle
        elif me not in growth.candidates(tier_map) or me == growth.standby(tier_map):
            self.obstacle = ""
        elif was_learning:
            self._pause = min(2 * self._pause, MAX_PAUSE)
            self._failed_at = now

    def _is_stable(self, tier_map: TierMap, me: Member, now: float) -> bool:
        """Return whether this node has been a healthy candidate for `stable_s`.

        A change of voters restarts the wait, so that the autopilot does not interfere with an
        operator who adds one voter after another.
        """
        stable_s = self._settings.stable_s
        is_sound = me.serves and not me.unreachable_by and me in growth.candidates(tier_map)
        age_s = self._stable.age_s((is_sound, me.incarnation, tier_map.voters_since), now)
        if tier_map.autopilot.second and me == growth.standby(tier_map):
            return True
        return is_sound and age_s >= stable_s and now - self._failed_at >= self._pause * stable_s

    def _abandon(self, tier_map: TierMap, now: float) -> list[Proposal]:
        since = growth.unfinished_since(tier_map)
        is_late = self._step.age_s(since, now) >= STEP_TIMEOUT * self._settings.stable_s
        if not since or not (is_late or growth.is_stranded(tier_map)):
            return []
        return [Proposal(SUBJECT, since, AbandonStep(id="", by=self._settings.id, since=since))]
