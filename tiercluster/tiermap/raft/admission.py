"""Keeps a Raft member with an empty disk, which may have forgotten votes, from voting too soon.

The member first asks all other voters for their term and the end of their log. It may vote once its
own log has caught up with theirs.

A member without an admitted marker (first start, or a wiped disk: it cannot tell which) asks every
other voter. Each answers in a hello that echoes the member's session, so old answers do not count.

    COLLECTING --every other voter has answered--> CATCHING_UP --commit >= target--> VOTER
         |                                                                             ^
         +--a majority has answered, all of them empty, for ``timeout_s``-------------+

While COLLECTING, the member takes part in nothing. When all have answered, it adopts T, the highest
of their terms, as a term in which it has voted. Every candidate that ever got its vote knows the
term of that vote, so the member never votes twice in a term. ``target`` is the highest of their
last log indices: every entry that was committed with a forgotten acknowledgement is in some other
log, at or below ``target``. The member then accepts and acknowledges entries, but neither votes nor
stands for election until its own commit index, advanced only by leaders of terms >= T, has reached
the target. From then on it holds every committed entry, and votes. (When a peer begins a new
session, the leader forgets the acknowledgements of its earlier ones.)

The same rule covers a first start: if all others answer with term 0 and an empty log, the target is
reached at once. A majority of empty members is enough after ``timeout_s``, so that a cluster can
form while a minority has not been started yet. This is the only guess in the rule. It is wrong if a
member was wiped, the members that remember are down, and the rest was never started. Losing a
majority of the disks at once loses the cluster in any case.

It also covers a later group (groups.py) with too few admitted voters to elect its first leader. If
all others answer that no election has begun, there is nothing to catch up with. Such a member votes
before it has the group's initial state, but does not stand for election without it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

EMPTY_INDEX = 1  # every log starts with the same no-op
FIRST_TERM = 1  # of a later group, until its first election


class AdmissionPhase(Enum):
    """How far a Raft member that started with an empty disk has come toward being allowed to vote.

    It first collects its peers' log positions, then catches up with their logs, and then votes.
    """

    COLLECTING = "collecting"
    CATCHING_UP = "catching up"
    VOTER = "voter"


@dataclass(frozen=True, slots=True)
class Adopt:
    """The instruction to treat ``term`` as a term in which this member has already voted.

    The member may vote again only once the log index ``target`` is committed.
    """

    term: int
    target: int


@dataclass(frozen=True, slots=True)
class Admit:
    """The instruction to record on disk that this member may vote from now on."""


Step = Adopt | Admit


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The current term and the last log index that a peer has reported."""

    term: int
    last_index: int


class VoterAdmission:
    """Decides when a member with an empty or wiped disk may vote. Does no I/O.

    ``least`` is the log's initial index. After a change of voters (groups.py) it is above
    EMPTY_INDEX: some member must then have the new group's initial state.
    """

    def __init__(
        self,
        peers: frozenset[str],
        admitted: bool,
        now: float,
        timeout_s: float,
        least: int = EMPTY_INDEX,
    ) -> None:
        self._peers = peers
        self._timeout_s = timeout_s  # how long to wait for all peers, if a majority is empty
        self._started_at = now
        self._initial_index = least

        self.phase = AdmissionPhase.VOTER if admitted else AdmissionPhase.COLLECTING
        self._answers: dict[str, LogPosition] = {}  # what each peer has reported
        self._target_index = EMPTY_INDEX  # must be committed here before this member votes
        self._has_peer_with_newer_voters = False

    @property
    def may_vote(self) -> bool:
        return self.phase is AdmissionPhase.VOTER

    def may_lead(self, last_index: int) -> bool:
        """Whether this member may stand for election with a Raft log that ends at this index."""
        return self.may_vote and last_index >= self._initial_index

    @property
    def may_follow(self) -> bool:
        """Whether this member may accept and acknowledge entries."""
        return self.phase is not AdmissionPhase.COLLECTING

    def on_answer(self, peer: str, term: int, last_index: int) -> None:
        """Record the term and last log index that a peer has reported since this member started.

        They determine how far this member must catch up before it may vote.
        """
        if self.phase is not AdmissionPhase.COLLECTING or peer not in self._peers:
            return

        # The first answer is enough: by then, the peer no longer relies on anything that this
        # member acknowledged in an earlier run. It is replaced only if the peer's log was empty.
        earlier_answer = self._answers.get(peer)
        if earlier_answer is None or earlier_answer.last_index < self._initial_index:
            self._answers[peer] = LogPosition(term, last_index)

    def on_newer_voters(self, peer: str) -> None:
        """Record that a peer already belongs to a later set of voters than ours.

        That proves that our set has had a leader, so this member is not needed for a first
        election.
        """
        self._has_peer_with_newer_voters = True
        self.on_answer(peer, FIRST_TERM, EMPTY_INDEX)

    def forget_answers(self) -> None:
        """Discard the log positions that peers have reported, as our handshakes start over."""
        if self.phase is AdmissionPhase.COLLECTING:
            self._answers.clear()

    def decide(self, commit_index: int, now: float) -> Step | None:
        """Return the next step toward letting this member vote, or None if there is nothing to do.

        The member first asks all peers how far their logs reach. It then adopts their highest term
        (`Adopt`), and copies their log. Once it has caught up, it may vote (`Admit`).
        """
        if self.phase is AdmissionPhase.VOTER:
            return None
        if self.phase is AdmissionPhase.CATCHING_UP:
            has_caught_up = commit_index >= self._target_index
            return self._admit() if has_caught_up else None

        # The member is still collecting its peers' answers.
        have_all_answered = len(self._answers) == len(self._peers)
        if have_all_answered and self._is_initial_state_available():
            return self._begin_catching_up()

        # If most members have empty logs, the cluster is new. Let it form without the rest.
        has_waited_enough = now - self._started_at >= self._timeout_s
        if has_waited_enough and self._is_majority_empty():
            return self._admit()
        return None

    def _begin_catching_up(self) -> Adopt:
        """Derive from the peers' answers which term to adopt, and which log index to wait for."""
        self.phase = AdmissionPhase.CATCHING_UP
        answers = self._answers.values()

        # With only two voters there is no need to wait: the other one has every committed entry.
        if len(self._peers) > 1 and not self._is_needed_for_first_election():
            self._target_index = max(answer.last_index for answer in answers)

        highest_term = max((answer.term for answer in answers), default=0)
        return Adopt(term=highest_term, target=self._target_index)

    def _admit(self) -> Admit:
        self.phase = AdmissionPhase.VOTER
        return Admit()

    def _is_needed_for_first_election(self) -> bool:
        """Return whether a new set of voters cannot elect its first leader without our vote.

        If so, this member may vote without catching up, since there is no leader to catch up with.
        """
        if self._has_had_election():
            return False

        # If a majority has begun the new log, it can elect a leader without us. Our vote would then
        # be unsafe: if two of five disks were lost, the peers' answers may hide an election.
        answers = self._answers.values()
        peers_with_log = [answer for answer in answers if answer.last_index == self._initial_index]
        return not self._is_majority(len(peers_with_log))

    def _has_had_election(self) -> bool:
        """Return whether any peer shows that this set of voters has already held an election."""
        if self._has_peer_with_newer_voters:
            return True

        # Each set of voters begins a new log, at FIRST_TERM and `_initial_index`.
        return any(
            answer.term > FIRST_TERM or answer.last_index > self._initial_index
            for answer in self._answers.values()
        )

    def _is_majority(self, count: int) -> bool:
        """Return whether this many voters are more than half of all, including this member."""
        return 2 * count > len(self._peers) + 1

    def _is_initial_state_available(self) -> bool:
        """Return whether the log starts from nothing, or some peer has the state it starts from."""
        if self._initial_index == EMPTY_INDEX:
            return True
        return any(answer.last_index >= self._initial_index for answer in self._answers.values())

    def _is_majority_empty(self) -> bool:
        """Return whether the cluster looks new: a majority has answered, all with empty logs."""
        if self._initial_index != EMPTY_INDEX:
            return False

        answers = self._answers.values()
        empty_log = LogPosition(term=0, last_index=EMPTY_INDEX)
        are_all_empty = all(answer == empty_log for answer in answers)
        return are_all_empty and self._is_majority(len(answers) + 1)  # with this member
