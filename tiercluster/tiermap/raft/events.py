"""The immutable events that the thread for Raft, etcd or a map subscription sends to its node."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Applied[S]:
    """Announces a new replicated state, after committed log entries or a snapshot were applied."""

    state: S


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """Who leads the consensus, as far as this member can tell.

    Attributes:
        leader: The leader's id; None if it is unknown.
        is_leader: Whether this member leads. Act on that only if ``quorum`` is true.
        quorum: Whether the leader and a majority have been in contact within the fallback time.
        term: The current Raft term.
    """

    leader: str | None
    is_leader: bool
    quorum: bool
    term: int


@dataclass(frozen=True, slots=True)
class RaftCounters:
    """Raft's error counts since the process started, and its voters; sent when they change."""

    denied: int = 0  # connections with an unknown key
    refused: int = 0  # messages that were invalid, or not for this member
    digest_mismatches: int = 0  # states of other members that differ after the same entry
    failed_frames: int = 0  # entries that raised, and so had no effect
    group: int = 0
    voters: tuple[str, ...] = ()  # sorted

    def __add__(self, other: RaftCounters) -> RaftCounters:
        """Add up the counts. The group and its voters are those of ``other``, the later member."""
        return RaftCounters(
            denied=self.denied + other.denied,
            refused=self.refused + other.refused,
            digest_mismatches=self.digest_mismatches + other.digest_mismatches,
            failed_frames=self.failed_frames + other.failed_frames,
            group=other.group,
            voters=other.voters,
        )


@dataclass(frozen=True, slots=True)
class BarrierDone:
    """The result of a barrier: a request to catch up with all earlier commits.

    Attributes:
        barrier_id: The requester's name for the barrier.
        ok: True if all entries committed before the request have been applied here; False on a
            timeout.
        version: The state's version when the barrier was applied, if the source can tell.
    """

    barrier_id: str
    ok: bool
    version: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Sick:
    """This member has stopped voting; ``reason`` says what happened and what to do."""

    reason: str


@dataclass(frozen=True, slots=True)
class Healed:
    """Announces that this member takes part in the consensus again after a failure (`Sick`)."""


@dataclass(frozen=True, slots=True)
class Stalled:
    """The Raft worker's loop is stuck (its disk hangs) or has resumed. Sent by its watchdog."""

    is_stalled: bool


@dataclass(frozen=True, slots=True)
class Superseded:
    """Announces that a majority of our Raft voters now belongs to another cluster.

    This node's cluster can therefore never reach a quorum again.
    """

    voters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """The result of a prospective voter's check that it would be able to vote.

    Attributes:
        since: The map version in which the change of voters was requested.
        voters: The voters to which it has a link.
        problem: What is wrong with its own disk or port; empty if nothing is.
    """

    since: int
    voters: tuple[str, ...] = ()
    problem: str = ""


type ConsensusEvent[S] = (
    Applied[S]
    | LeaderStatus
    | RaftCounters
    | BarrierDone
    | Sick
    | Healed
    | Stalled
    | Superseded
    | LearnerStatus
)
