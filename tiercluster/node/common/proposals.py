"""The commands this node wants committed, proposed until their outcome is known. Pure.

    WANTED --proposed--> IN FLIGHT --outcome applied--> DECIDED --a pause, still wanted--> WANTED
    IN FLIGHT --no longer wanted, or superseded--> dropped (its conditions make it harmless)

Each subject has at most one command in flight. It is proposed again under the same id, so a late
duplicate changes nothing. A report that a member is unreachable is never dropped: the member gets
no grants until the report's outcome is known.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, replace

from tiercluster.tiermap import Command, MapState, Outcome, OutcomeCode, ReportUnreachable

AGAIN_S = 0.3  # until a command without an outcome is proposed again
PAUSE_S: dict[OutcomeCode, float] = {  # until the same command is proposed under a new id
    OutcomeCode.DONE: 0.3,
    OutcomeCode.NOOP: 0.3,
    OutcomeCode.STALE: 0.3,
    OutcomeCode.UNKNOWN: 1.0,
    OutcomeCode.REFUSED: 5.0,
}


@dataclass(frozen=True, slots=True)
class Proposal:
    """A tier map command that a part of the control plane wants committed.

    That part submits the proposal again at every timer tick, for as long as it is wanted.

    Attributes:
        subject: What the command is about, such as a tier. A subject has one command in flight.
        key: Identifies the intent. While the key stays the same, the command in flight is kept,
            even if details such as its evidence have changed.
        command: The command, still without an id or a time.
    """

    subject: str
    key: Hashable
    command: Command


@dataclass(frozen=True, slots=True)
class DecidedProposal:
    """A command that this node has proposed, with the outcome that it had once it was committed."""

    subject: str
    command: Command
    outcome: Outcome


@dataclass(slots=True)
class _InFlight:
    """A proposed command without an outcome yet.

    Attributes:
        again_at: When it is sent next.
        is_new: It has not been sent yet.
    """

    key: Hashable
    command: Command
    again_at: float
    is_new: bool


class Proposer:
    """Turns proposals, which are repeated at every tick, into rate-limited consensus commands.

    ``new_id`` returns command ids that never repeat in the cluster.
    """

    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        self._in_flight: dict[str, _InFlight] = {}  # by subject: commands without an outcome yet
        # By subject: the key of the last decided proposal, and when it may be proposed again.
        self._pauses: dict[str, tuple[Hashable, float]] = {}
        self._last_seen = ""  # the command id of the newest outcome that `applied` has read

    @property
    def reports_in_flight(self) -> frozenset[str]:
        """The members that this node has reported as unreachable, with no outcome yet."""
        commands = (p.command for p in self._in_flight.values())
        reports = (c for c in commands if isinstance(c, ReportUnreachable))
        return frozenset(node for report in reports for node, _ in report.about)

    def applied(self, state: MapState, now: float) -> list[DecidedProposal]:
        """Return this node's pending commands whose outcomes appear in the new cluster state.

        Each is paused for PAUSE_S, so that a refused command is not proposed again at every tick.
        """
        subjects = {p.command.id: subject for subject, p in self._in_flight.items()}
        decided = []
        for outcome in _newer(state.outcomes, self._last_seen):
            subject = subjects.pop(outcome.command_id, None)
            if subject is not None:
                done = self._in_flight.pop(subject)
                self._pauses[subject] = (done.key, now + PAUSE_S[outcome.code])
                decided.append(DecidedProposal(subject, done.command, outcome))
        if state.outcomes:
            self._last_seen = state.outcomes[-1].command_id
        return decided

    def due(
        self, proposals: Iterable[Proposal], now: float, wall: float
    ) -> list[tuple[Command, bool]]:
        """Return the commands to send now, each with whether this is its first time.

        ``proposals`` must list everything that is still wanted. A command is sent at most once in
        AGAIN_S.
        """
        wanted = {proposal.subject: proposal for proposal in proposals}
        self._drop_unwanted(wanted)
        self._pauses = {s: p for s, p in self._pauses.items() if now < p[1]}
        for subject, proposal in wanted.items():
            if subject not in self._in_flight and not self._is_paused(proposal):
                command = replace(proposal.command, id=self._new_id(), time=wall)
                self._in_flight[subject] = _InFlight(proposal.key, command, now, is_new=True)
        return [self._proposed(p, now) for p in self._in_flight.values() if now >= p.again_at]

    def _drop_unwanted(self, wanted: dict[str, Proposal]) -> None:
        """Stop repeating commands that are no longer wanted, except `ReportUnreachable`."""
        for subject, flight in list(self._in_flight.items()):
            proposal = wanted.get(subject)
            is_wanted = proposal is not None and proposal.key == flight.key
            # Dropping a command does not take it back: Raft may still commit it. For a report:
            # 1. We report A, and the proposal is held up on its way to the leader.
            # 2. A pings again. We drop the report, and grant A a lease.
            # 3. The report is committed after all, and A is voted out while that lease runs.
            if not is_wanted and not isinstance(flight.command, ReportUnreachable):
                del self._in_flight[subject]

    def _is_paused(self, proposal: Proposal) -> bool:
        """Whether the same proposal was decided too recently to be made again."""
        pause = self._pauses.get(proposal.subject)
        return pause is not None and pause[0] == proposal.key

    def _proposed(self, flight: _InFlight, now: float) -> tuple[Command, bool]:
        """Mark a command as sent. Return it, and whether this is the first time."""
        is_new = flight.is_new
        flight.is_new = False
        flight.again_at = now + AGAIN_S
        return flight.command, is_new


def _newer(outcomes: tuple[Outcome, ...], last_seen: str) -> list[Outcome]:
    """Return the results of the tier map commands applied after the one with id ``last_seen``.

    If that command is no longer among ``outcomes``, return them all.
    """
    newer = []
    for outcome in reversed(outcomes):
        if outcome.command_id == last_seen:
            break
        newer.append(outcome)
    return newer[::-1]


def facts_of(command: Command) -> dict[str, object]:
    """Return a command's subject and evidence, as fields for a log line."""
    facts: dict[str, object] = {}
    for name in ("ref", "node", "generation", "incarnation", "reason", "keep"):
        value = getattr(command, name, None)
        if value is not None:
            facts[name] = str(value)
    if also := getattr(command, "also", ()):
        facts["also"] = ", ".join(node for node, _ in also)
    return facts | {"id": command.id, "evidence": dict(getattr(command, "evidence", ()))}
