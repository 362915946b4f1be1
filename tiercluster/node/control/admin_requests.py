"""Tracks requests from operators and other members to commit a tier map command or test a tier.

A command is proposed repeatedly, unchanged and under its own id, until its outcome is applied here.
Without a quorum the answer is NO_QUORUM, at once if the quorum has been missing for a while.

If the breaker does not allow a probe yet, the probe is ordered again once the breaker is half-open,
provided that a request can wait that long.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import cbor2

from tiercluster.cluster.protocol.messages import (
    Decided,
    Probe,
    Propose,
    Refusal,
    Report,
    Result,
    Status,
)
from tiercluster.node.common.messages import AdminAnswer, AdminRequested, Probed, ProbeDenied
from tiercluster.tiermap import (
    TIERS,
    MapState,
    OutcomeCode,
    RecoverVoters,
    Tier,
    apply,
    decode_command,
    outcome_of,
)

from .quorum import LONG_QUORUM_LOSS_S

# Timeout for a command's outcome, so that operators get an answer within 2 s.
DECISION_TIMEOUT_S = 1.3
PROBE_RESULT_TIMEOUT_S = 1.3  # timeout for a probe's result
REPEAT_INTERVAL_S = 0.3  # between two proposals of the same command
QUORUM_TIMEOUT_S = 0.6  # without a quorum for this long, refuse commands; allows for an election
REQUESTS_LIMIT = 1000


@dataclass(slots=True)
class _PendingCommand:
    """A requested command whose outcome is not known yet."""

    request_id: int
    command_id: str
    frame: bytes
    deadline: float
    propose_at: float


class _PendingProbe(NamedTuple):
    """A request that waits for the result of a tier's probe."""

    request_id: int
    deadline: float


class AdminRequests:
    """Tracks operators' pending commands and tier probes, so each is answered once and in time.

    A request's ``request_id`` tells the shard where to send the answer.
    """

    def __init__(self) -> None:
        self._commands: dict[int, _PendingCommand] = {}  # by request id
        self._probes: dict[Tier, list[_PendingProbe]] = {tier: [] for tier in TIERS}
        # When to repeat a probe that the tier's circuit breaker has denied.
        self._retry_probe_at: dict[Tier, float] = {}

    def begin(
        self, event: AdminRequested, state: MapState, now: float
    ) -> AdminAnswer | Tier | RecoverVoters | None:
        """Accept a request to commit a command or to test (probe) a tier, and return the next step.

        Returns:
            One of these, for the caller to act on:

            - An `AdminAnswer`, to be sent to the requester.
            - A `Tier`, to be probed.
            - A `RecoverVoters` command, to be passed to `force_recovery`.
            - None, if the command was queued and there is nothing to do yet.
        """
        request_id = event.request_id
        if self._count_pending() >= REQUESTS_LIMIT:
            return _refusal(
                request_id,
                Status.SHED,
                "too many administrative requests are pending: try again shortly",
            )

        match event.request.fields:
            case Propose(command=frame):
                return self._accept_command(request_id, frame, state, now)
            case Probe(tier=name) if name in set(TIERS):
                tier = Tier(name)
                self._probes[tier].append(
                    _PendingProbe(request_id, deadline=now + PROBE_RESULT_TIMEOUT_S)
                )
                return tier
            case Probe(tier=name):
                return _refusal(request_id, Status.UNKNOWN_REF, f"no tier {name!r} here")
            case _:
                message = "not a request for the control worker"
                return _refusal(request_id, Status.BAD_REQUEST, message)

    @property
    def is_idle(self) -> bool:
        """Whether no request is waiting for an answer."""
        return self._count_pending() == 0

    def _count_pending(self) -> int:
        return len(self._commands) + sum(len(requests) for requests in self._probes.values())

    def _accept_command(
        self, request_id: int, frame: bytes, state: MapState, now: float
    ) -> AdminAnswer | RecoverVoters | None:
        """Queue a requested command, so that it is proposed until its outcome is known.

        Returns:
            None if the command was queued. Otherwise an answer for the requester, or the command
            itself if the caller has to apply it by force.
        """
        try:
            command = decode_command(frame)
        except ValueError as error:
            return _refusal(request_id, Status.BAD_REQUEST, f"invalid command: {error}")

        # The request may be a retry of a command that was committed already.
        answer = _answer_if_decided(state, request_id, command.id)
        if answer is not None:
            return answer

        # This command is meant for a cluster without a quorum, which could never commit it.
        if isinstance(command, RecoverVoters):
            return command

        self._commands[request_id] = _PendingCommand(
            request_id, command.id, frame, deadline=now + DECISION_TIMEOUT_S, propose_at=now
        )
        return None

    def answer_decided_commands(self, state: MapState) -> list[AdminAnswer]:
        """Remove the requests whose commands have an outcome in ``state``; return their answers."""
        answers = []
        for pending in list(self._commands.values()):
            answer = _answer_if_decided(state, pending.request_id, pending.command_id)
            if answer is not None:
                answers.append(answer)
                del self._commands[pending.request_id]
        return answers

    def answer_probe_requests(self, result: Probed) -> list[AdminAnswer]:
        """Remove the requests that were waiting for this probe result, and return their answers."""
        requests = self._probes[result.tier]
        self._probes[result.tier] = []
        self._retry_probe_at.pop(result.tier, None)

        report = _encode_probe_result(result)
        return [AdminAnswer(request.request_id, Status.OK, report) for request in requests]

    def reschedule_denied_probe(self, denial: ProbeDenied, now: float) -> list[AdminAnswer]:
        """Schedule another try of a tier's test (probe), which its circuit breaker has denied.

        Some requests for the probe cannot wait that long. Return the answers that tell them so.
        """
        tier = denial.tier
        retry_at = now + denial.wait_s

        detail = (
            "its circuit breaker is open after recent failures: the next probe is allowed in "
            f"{denial.wait_s:.1f} s"
        )
        report = _encode_report(tier, ok=False, failure="not_now", detail=detail, took_s=0.0)
        answers = self._expire_probe_requests(tier, due_by=retry_at, report=report)

        is_any_request_left = bool(self._probes[tier])
        if is_any_request_left:
            self._retry_probe_at[tier] = retry_at
        return answers

    def pop_probes_to_retry(self, now: float) -> list[Tier]:
        """Remove and return the tiers whose denied probe should be tried again now."""
        tiers = [tier for tier, retry_at in self._retry_probe_at.items() if now >= retry_at]
        for tier in tiers:
            del self._retry_probe_at[tier]
        return tiers

    def tick(
        self, quorum_lost_s: float, now: float, raft_problem: str | None = None
    ) -> tuple[list[bytes], list[AdminAnswer]]:
        """Return the commands to propose now, and the answers to requests that have timed out.

        Args:
            quorum_lost_s: How long there has been no quorum; 0 if there is one.
            now: Monotonic seconds.
            raft_problem: The cause of the missing quorum, if known.
        """
        # Answer the probe requests that are past their deadline.
        answers: list[AdminAnswer] = []
        for tier in TIERS:
            if not self._probes[tier]:
                continue

            detail = "the probe was not answered"
            report = _encode_report(
                tier, ok=False, failure="timeout", detail=detail, took_s=PROBE_RESULT_TIMEOUT_S
            )
            answers += self._expire_probe_requests(tier, due_by=now, report=report)

        # Commands that are past their deadline get NO_QUORUM. If the quorum has been missing for
        # longer than an election takes, all commands fail at once.
        if quorum_lost_s > QUORUM_TIMEOUT_S:
            cause = raft_problem or "too few voters can reach each other"
            message = f"no quorum for {quorum_lost_s:.1f} s: {cause}"
            request_ids = list(self._commands)
        else:
            message = (
                f"no quorum: not decided within {DECISION_TIMEOUT_S} s; it may still be applied"
            )
            request_ids = [
                pending.request_id for pending in self._commands.values() if now >= pending.deadline
            ]

        for request_id in request_ids:
            del self._commands[request_id]
        answers += [_refusal(request_id, Status.NO_QUORUM, message) for request_id in request_ids]

        frames = []
        for pending in self._commands.values():
            if now >= pending.propose_at:
                pending.propose_at = now + REPEAT_INTERVAL_S
                frames.append(pending.frame)
        return frames, answers

    def _expire_probe_requests(
        self, tier: Tier, due_by: float, report: Result
    ) -> list[AdminAnswer]:
        """Remove a tier's probe requests whose deadline is at or before ``due_by``.

        Returns:
            An answer with ``report`` for each removed request.
        """
        requests = self._probes[tier]
        expired = [request for request in requests if request.deadline <= due_by]
        self._probes[tier] = [request for request in requests if request.deadline > due_by]
        return [AdminAnswer(request.request_id, Status.OK, report) for request in expired]


def force_recovery(
    request_id: int, command: RecoverVoters, state: MapState, node: str, quorum_lost_s: float
) -> tuple[AdminAnswer, MapState]:
    """Replace lost Raft voters by force, by applying the command locally without a quorum.

    Bypassing the consensus risks a split brain. So only the node named in the command may do it,
    and only after it has been without a quorum for LONG_QUORUM_LOSS_S seconds.

    Returns:
        The answer for the operator, and the resulting state. That is ``state`` itself on failure.
    """
    if command.node != node:
        return _refusal(request_id, Status.REFUSED, f"only {command.node} can do that"), state
    if quorum_lost_s <= LONG_QUORUM_LOSS_S:
        wait_s = LONG_QUORUM_LOSS_S
        message = f"{node} has had a quorum within the last {wait_s:g} s: try again after that"
        return _refusal(request_id, Status.REFUSED, message), state

    new_state = apply(state, command)
    answer = _answer_if_decided(new_state, request_id, command.id)
    assert answer is not None

    was_rejected = new_state.map is state.map
    if was_rejected:
        return answer, state
    return answer, new_state


def _answer_if_decided(state: MapState, request_id: int, command_id: str) -> AdminAnswer | None:
    """Translate a command's outcome into an answer; None if the state has no outcome for it."""
    outcome = outcome_of(state, command_id)
    if outcome is None:
        return None

    match outcome.code:
        case OutcomeCode.DONE | OutcomeCode.NOOP | OutcomeCode.STALE:
            decided = Decided(str(outcome.code), outcome.reason, outcome.version)
            return AdminAnswer(request_id, Status.OK, decided)
        case OutcomeCode.REFUSED:
            return _refusal(request_id, Status.REFUSED, outcome.reason)
        case OutcomeCode.UNKNOWN:
            return _refusal(request_id, Status.UNKNOWN_REF, outcome.reason)


def _refusal(request_id: int, status: Status, text: str) -> AdminAnswer:
    return AdminAnswer(request_id, status, Refusal(text))


def _encode_probe_result(result: Probed) -> Result:
    """Encode the result of a probe that has run, for the operator."""
    failure = result.failure
    if failure is None:
        return _encode_report(result.tier, ok=True, failure="", detail="", took_s=result.took_s)
    return _encode_report(
        result.tier,
        ok=False,
        failure=str(failure.kind),
        detail=failure.detail,
        took_s=result.took_s,
    )


def _encode_report(tier: Tier, *, ok: bool, failure: str, detail: str, took_s: float) -> Result:
    """Encode the reply to an operator's probe request as CBOR."""
    fields = {
        "tier": str(tier),
        "ok": ok,
        "failure": failure,
        "detail": detail,
        "took_ms": round(took_s * 1000, 3),
    }
    return Report(cbor2.dumps(fields))
