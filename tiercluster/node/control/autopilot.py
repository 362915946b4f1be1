"""Automatically grows a cluster from one Raft voter to three, once it has three machines.

A candidate offers its vote, and is the learner while its promotion is under way. The *designated
third voter* has shown that it could vote, and stands by until there is a second voter.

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
# These two durations are in multiples of `NodeSettings.stable_s`.
PROMOTION_TIMEOUT_FACTOR = 2
MAX_BACKOFF_FACTOR = 64  # after a failed offer; the pause doubles up to this


class _UnchangedTimer:
    """Measures how long a value has stayed the same."""

    def __init__(self) -> None:
        self._value: Hashable = None
        self._changed_at = 0.0

    def observe(self, value: Hashable, now: float) -> float:
        """Record the current value, and return the seconds since it last changed."""
        if value != self._value:
            self._value = value
            self._changed_at = now
        return now - self._changed_at


class Autopilot:
    """Grows the cluster to three Raft voters without an operator.

    On a non-voter, it proposes this node as a voter. On a voter, it cancels a change of voters that
    is stuck.

    Attributes:
        obstacle: Why this candidate's last offer has not succeeded; None if none has failed.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._health_timer = _UnchangedTimer()
        self._voter_change_timer = _UnchangedTimer()
        self._is_being_promoted = False
        self._offer_failed_at = -inf
        self._backoff_factor = 1
        self.obstacle: str | None = None

    def proposals(self, tier_map: TierMap, obstacle: str | None, now: float) -> list[Proposal]:
        """Offer this node as a Raft voter or, if it votes already, cancel a stuck promotion.

        While this node's own promotion is under way, ``obstacle`` says why it cannot vote yet.
        """
        me = tier_map.member(self._settings.id)
        if me is None:
            return []

        # The timers must be kept up to date on voters too.
        self._track_own_promotion(tier_map, me, obstacle, now)
        healthy_s = self._track_health(tier_map, me, now)

        if me.votes:
            return self._cancel_stuck_promotion(tier_map, now)
        if not self._is_offer_due(tier_map, me, healthy_s, now):
            return []
        if me not in growth.next_in_line(tier_map):
            return []

        offer = OfferVote(
            id="",
            by=me.id,
            node=me.id,
            incarnation=me.incarnation,
            raft=self._settings.raft_address,
        )
        return [Proposal(SUBJECT, key=tier_map.version, command=offer)]

    def _track_own_promotion(
        self, tier_map: TierMap, me: Member, obstacle: str | None, now: float
    ) -> None:
        """Notice when this node's promotion to Raft voter has failed, and delay the next attempt.

        During the promotion, ``obstacle`` says why this node cannot vote yet. That reason is kept
        after a failure, so that the operator can see it.
        """
        was_being_promoted = self._is_being_promoted
        self._is_being_promoted = tier_map.voter_change.learner == me.id
        if self._is_being_promoted:
            self.obstacle = obstacle
            return

        # If this node has no reason to offer its vote again, there is no failure to show or retry.
        is_candidate = me in growth.candidates(tier_map)
        is_accepted_as_third_voter = me == growth.designated_third_voter(tier_map)
        if is_accepted_as_third_voter or not is_candidate:
            self.obstacle = None
            return

        if was_being_promoted:  # The promotion has just ended, without success.
            self._backoff_factor = min(2 * self._backoff_factor, MAX_BACKOFF_FACTOR)
            self._offer_failed_at = now

    def _track_health(self, tier_map: TierMap, me: Member, now: float) -> float | None:
        """Return for how many seconds this node has been fit to be a voter; None if it is not."""
        is_healthy = me.serves and not me.unreachable_by and me in growth.candidates(tier_map)

        # The timer restarts if this node's health changes, if it rejoins, or if the voters change.
        # The last of these keeps us out of the way of an operator who adds several voters by hand.
        situation = (is_healthy, me.incarnation, tier_map.voters_since)
        unchanged_s = self._health_timer.observe(situation, now)
        return unchanged_s if is_healthy else None

    def _is_offer_due(
        self, tier_map: TierMap, me: Member, healthy_s: float | None, now: float
    ) -> bool:
        """Return whether this node has been healthy for long enough to offer itself as a voter."""
        # Two voters are less reliable than one, so the third follows the second without a wait.
        has_second_voter = bool(tier_map.autopilot.second)
        if has_second_voter and me == growth.designated_third_voter(tier_map):
            return True

        if healthy_s is None or healthy_s < self._settings.stable_s:
            return False

        # If an earlier offer has failed, pause before the next one.
        backoff_s = self._backoff_factor * self._settings.stable_s
        return now - self._offer_failed_at >= backoff_s

    def _cancel_stuck_promotion(self, tier_map: TierMap, now: float) -> list[Proposal]:
        """Propose cancelling the addition of a voter, if that has timed out or cannot finish."""
        began_in_version = growth.unfinished_since(tier_map)
        pending_s = self._voter_change_timer.observe(began_in_version, now)
        if not began_in_version:  # No addition is under way.
            return []

        has_timed_out = pending_s >= PROMOTION_TIMEOUT_FACTOR * self._settings.stable_s
        if not has_timed_out and not growth.is_third_voter_gone(tier_map):
            return []

        command = AbandonStep(id="", by=self._settings.id, since=began_in_version)
        return [Proposal(SUBJECT, key=began_in_version, command=command)]
