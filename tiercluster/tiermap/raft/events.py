"""The events that a source of the map sends to its node: frozen, delivered from its own thread."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Generic, TypeVar

S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Applied(Generic[S]):
    """The applied state has changed since the last tick, by entries or by a snapshot."""

    state: S


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The leader, as far as this member can tell. ``quorum``: the leader and a majority have heard
    from each other within the fallback time. Act on leadership only if it is true."""

    leader: str | None
    is_leader: bool
    quorum: bool
    term: int


@dataclass(frozen=True, slots=True)
class RaftCounters:
    """Counters since the start of the process, and whose votes count; sent when they change."""

    denied: int = 0  # connections with an unknown key
    refused: int = 0  # messages that were invalid, or not for this member
    digest_mismatches: int = 0  # states of other members that differ after the same entry
    failed_frames: int = 0  # entries that raised, and so had no effect
    group: int = 0
    voters: tuple[str, ...] = ()  # sorted

    def __add__(self, other: RaftCounters) -> RaftCounters:
        return RaftCounters(
            self.denied + other.denied,
            self.refused + other.refused,
            self.digest_mismatches + other.digest_mismatches,
            self.failed_frames + other.failed_frames,
            other.group,
            other.voters,
        )


@dataclass(frozen=True, slots=True)
class BarrierDone:
    """``ok``: all entries committed before the barrier was requested have been applied here.
    ``version``: that of the state in which the log had the barrier, if the source can tell."""

    token: str
    ok: bool
    version: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Sick:
    """This member has stopped voting; ``reason`` says what happened and what to do."""

    reason: str


@dataclass(frozen=True, slots=True)
class Healed:
    """This member takes part again."""


@dataclass(frozen=True, slots=True)
class Stalled:
    """The Raft worker's loop is stuck (its disk hangs) or has resumed. Sent by its watchdog."""

    is_stalled: bool


@dataclass(frozen=True, slots=True)
class Superseded:
    """These voters, a majority, now belong to another cluster: ours will never decide again."""

    voters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """From the learner for the change asked for in version ``since``: the voters that it has a link
    with, or the ``problem`` with its own disk or port."""

    since: int
    voters: tuple[str, ...] = ()
    problem: str = ""


ConsensusEvent = (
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
