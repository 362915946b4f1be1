"""Pre-votes: before a member raises its term, it asks whether others would vote for it.

So a member that is isolated, or that only the leader cannot reach, uses up no terms and deposes no
leader (Ongaro's thesis, 9.6).
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class PreVote:
    """One member's pre-vote rounds. Pure: times and answers in, decisions out."""

    voters: int  # all of them, including this member
    retry_s: float
    valid_s: float
    round: int = 0
    _asked_at: float = float("-inf")
    _granted: set[str] = field(default_factory=set)

    def has_won(self, now: float) -> bool:
        """Whether a majority would vote for this member now. If so, the answers are used up."""
        won = 2 * (1 + len(self._granted)) > self.voters
        if won and (self.voters == 1 or now - self._asked_at <= self.valid_s):
            self._granted.clear()
            return True
        return False

    def begins_round(self, now: float) -> bool:
        """Begin a new round if it is time to ask again; returns whether it did."""
        if now - self._asked_at < self.retry_s:
            return False
        self.round += 1
        self._asked_at = now
        self._granted.clear()
        return True

    def granted(self, peer: str, asked_round: int) -> None:
        """Count a granted pre-vote, unless it answers an earlier round."""
        if asked_round == self.round:
            self._granted.add(peer)
