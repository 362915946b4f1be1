"""Proposes commands that change the tier map, and resends each one until its outcome is known.

A command's *subject* is what it is about, such as a node or a tier. Each subject has at most one
command in flight.

At every tick, the components say which proposals they still want.

    WANTED --proposed--> IN FLIGHT --outcome applied--> DECIDED --a pause, still wanted--> WANTED
    IN FLIGHT --no longer wanted, or superseded--> dropped (its conditions make it harmless)

A command is resent under the same id, so a late duplicate changes nothing. A report that a peer is
unreachable is never dropped, and the peer gets no lease until the report's outcome is known.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from tiercluster.tiermap import Command, MapState, Outcome, OutcomeCode, ReportUnreachable

RESEND_INTERVAL_S = 0.3  # until a command without an outcome is proposed again
PAUSE_S: dict[OutcomeCode, float] = {  # until the same command is proposed under a new id
    OutcomeCode.DONE: 0.3,
    OutcomeCode.NOOP: 0.3,
    OutcomeCode.STALE: 0.3,
    OutcomeCode.UNKNOWN: 1.0,
    OutcomeCode.REFUSED: 5.0,
}


@dataclass(frozen=True, slots=True)
class Proposal:
    """A command that a component wants committed. It submits this again at every tick.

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
        send_at: When it is sent next.
        is_new: It has not been sent yet.
    """

    key: Hashable
    command: Command
    send_at: float
    is_new: bool


class _Cooldown(NamedTuple):
    """The key of a subject's last decided proposal, and when it may be proposed again."""

    key: Hashable
    ends_at: float


class DueCommand(NamedTuple):
    """A command to send now, and whether it is sent for the first time."""

    command: Command
    is_new: bool


class Proposer:
    """Turns proposals, which are repeated at every tick, into rate-limited consensus commands.

    ``new_id`` returns command ids that never repeat in the cluster.
    """

    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        self._in_flight: dict[str, _InFlight] = {}  # by subject: commands without an outcome yet
        self._cooldowns: dict[str, _Cooldown] = {}  # by subject
        # The command id of the newest outcome that `pop_decided` has read.
        self._last_seen_id: str | None = None

    @property
    def reports_in_flight(self) -> frozenset[str]:
        """The nodes that this node has reported as unreachable, with no outcome yet."""
        reported_nodes: set[str] = set()
        for pending in self._in_flight.values():
            if isinstance(pending.command, ReportUnreachable):
                reported_nodes.update(node for node, _ in pending.command.about)
        return frozenset(reported_nodes)

    def pop_decided(self, state: MapState, now: float) -> list[DecidedProposal]:
        """Return this node's commands that the cluster has now decided, and stop resending them.

        Each command has a subject, such as a node or a tier. After a decision, the same command
        about that subject must wait a while. Otherwise a refused command would be proposed again at
        once.
        """
        subjects_by_command_id = {
            pending.command.id: subject for subject, pending in self._in_flight.items()
        }

        # The state lists the outcomes of all nodes' recent commands. Read only the new ones.
        decided = []
        for outcome in _outcomes_after(state.outcomes, self._last_seen_id):
            subject = subjects_by_command_id.pop(outcome.command_id, None)
            if subject is None:
                continue  # This node is not waiting for that command.

            pending = self._in_flight.pop(subject)
            cooldown_s = PAUSE_S[outcome.code]
            self._cooldowns[subject] = _Cooldown(pending.key, ends_at=now + cooldown_s)
            decided.append(DecidedProposal(subject, pending.command, outcome))

        if state.outcomes:
            self._last_seen_id = state.outcomes[-1].command_id
        return decided

    def commands_to_send(
        self, proposals: Iterable[Proposal], now: float, wall: float
    ) -> list[DueCommand]:
        """Return the commands to send now: new ones, and those that are due to be sent again.

        Each proposal has a subject, such as a node or a tier. A subject has at most one command in
        flight, which is repeated every RESEND_INTERVAL_S until it is decided or no longer wanted.

        Args:
            proposals: Everything that is still wanted.
            now: Monotonic seconds.
            wall: The Unix time, which is recorded in new commands.
        """
        wanted = {proposal.subject: proposal for proposal in proposals}
        self._drop_unwanted(wanted)
        self._drop_ended_cooldowns(now)

        # Start the new commands, except those that were decided only a moment ago.
        for subject, proposal in wanted.items():
            if subject not in self._in_flight and not self._is_cooling_down(proposal):
                command = replace(proposal.command, id=self._new_id(), time=wall)
                self._in_flight[subject] = _InFlight(
                    proposal.key, command, send_at=now, is_new=True
                )

        due_commands = []
        for pending in self._in_flight.values():
            if now >= pending.send_at:
                due_commands.append(DueCommand(pending.command, pending.is_new))
                pending.is_new = False
                pending.send_at = now + RESEND_INTERVAL_S
        return due_commands

    def _drop_ended_cooldowns(self, now: float) -> None:
        self._cooldowns = {
            subject: cooldown
            for subject, cooldown in self._cooldowns.items()
            if now < cooldown.ends_at
        }

    def _drop_unwanted(self, wanted: dict[str, Proposal]) -> None:
        """Stop repeating commands that are no longer wanted, except `ReportUnreachable`."""
        for subject, pending in list(self._in_flight.items()):
            proposal = wanted.get(subject)
            is_wanted = proposal is not None and proposal.key == pending.key
            # Dropping a command does not take it back: Raft may still commit it. For a report:
            # 1. We report A, and the proposal is held up on its way to the leader.
            # 2. A pings again. We drop the report, and grant A a lease.
            # 3. The report is committed after all, and A is voted out while that lease runs.
            if not is_wanted and not isinstance(pending.command, ReportUnreachable):
                del self._in_flight[subject]

    def _is_cooling_down(self, proposal: Proposal) -> bool:
        """Whether the same proposal was decided too recently to be made again."""
        pause = self._cooldowns.get(proposal.subject)
        return pause is not None and pause.key == proposal.key


def _outcomes_after(outcomes: tuple[Outcome, ...], last_seen_id: str | None) -> list[Outcome]:
    """Return the results of the tier map commands applied after the one with this id, in order.

    If that command is not among ``outcomes``, return them all.
    """
    newer_outcomes = []
    for outcome in reversed(outcomes):
        if outcome.command_id == last_seen_id:
            break
        newer_outcomes.append(outcome)

    newer_outcomes.reverse()
    return newer_outcomes


def facts_of(command: Command) -> dict[str, object]:
    """Return a command's subject and evidence, as fields for a log line."""
    # Each kind of command has only some of these attributes.
    log_fields: dict[str, object] = {}
    for name in ("ref", "node", "generation", "incarnation", "reason", "keep"):
        value = getattr(command, name, None)
        if value is not None:
            log_fields[name] = str(value)

    further_members = getattr(command, "also", ())
    if further_members:
        log_fields["also"] = ", ".join(node for node, _ in further_members)

    log_fields["id"] = command.id
    log_fields["evidence"] = dict(getattr(command, "evidence", ()))
    return log_fields
