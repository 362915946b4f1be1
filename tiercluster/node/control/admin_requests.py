"""Requests from operators and subscribers to commit a command or to probe a tier. Pure.

A command is proposed repeatedly, unchanged and under its own id, until its outcome is applied here.
Without a quorum the answer is NO_QUORUM, at once if the quorum has been missing for a while.

If the breaker does not allow a probe yet, the probe is ordered again once the breaker is half-open,
provided that a request can wait that long.
"""

from __future__ import annotations

from dataclasses import dataclass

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

from .quorum import ALONE_S

DECIDE_S = 1.3  # timeout for a command's outcome, so that operators get an answer within 2 s
PROBE_S = 1.3
AGAIN_S = 0.3
QUORUM_TIMEOUT_S = 0.6  # without a quorum for this long, refuse commands; allows for an election
REQUESTS_LIMIT = 1000


@dataclass(slots=True)
class _Waiting:
    """A requested command whose outcome is not known yet.

    It is proposed next at ``again_at``, and times out at ``until``.
    """

    request_id: int
    command_id: str
    frame: bytes
    until: float
    again_at: float


class AdminRequests:
    """Tracks operators' pending commands and tier probes, so each is answered once and in time.

    A request's ``request_id`` tells the shard where to send the answer.
    """

    def __init__(self) -> None:
        self._commands: dict[int, _Waiting] = {}
        self._probes: dict[Tier, list[tuple[int, float]]] = {tier: [] for tier in TIERS}
        self._probe_at: dict[Tier, float] = {}  # when to repeat a probe that the breaker denied

    def begin(
        self, asked: AdminRequested, state: MapState, now: float
    ) -> AdminAnswer | Tier | RecoverVoters | None:
        """Accept a request, and return what the coordinator has to do about it.

        The result is an answer to send, a tier to probe, or a command to pass to `recover`. None
        means that a command was queued, which `tick` will propose.
        """
        if self._count() >= REQUESTS_LIMIT:
            return _refused(
                asked.request_id, Status.SHED, "too many requests are waiting for a decision"
            )
        match asked.request.fields:
            case Propose(command=frame):
                return self._propose(asked.request_id, frame, state, now)
            case Probe(tier=name) if name in set(TIERS):
                tier = Tier(name)
                self._probes[tier].append((asked.request_id, now + PROBE_S))
                return tier
            case Probe(tier=name):
                return _refused(asked.request_id, Status.UNKNOWN_REF, f"no tier {name!r} here")
            case _:
                return _refused(
                    asked.request_id, Status.BAD_REQUEST, "not a request for the control worker"
                )

    @property
    def is_idle(self) -> bool:
        return not self._count()

    def _count(self) -> int:
        return len(self._commands) + sum(map(len, self._probes.values()))

    def _propose(
        self, request_id: int, frame: bytes, state: MapState, now: float
    ) -> AdminAnswer | RecoverVoters | None:
        """Queue a command for proposing, or answer at once if it is invalid or decided already.

        `RecoverVoters` is returned instead, because it is meant for a cluster that cannot commit.
        """
        try:
            command = decode_command(frame)
        except ValueError as error:
            return _refused(request_id, Status.BAD_REQUEST, f"invalid command: {error}")
        answer = _answer_in(state, request_id, command.id)
        if answer is None and isinstance(command, RecoverVoters):
            return command
        if answer is None:
            waiting = _Waiting(request_id, command.id, frame, now + DECIDE_S, now)
            self._commands[request_id] = waiting
        return answer

    def applied(self, state: MapState) -> list[AdminAnswer]:
        """Answer the requests whose commands have an outcome in this state."""
        answers = [_answer_in(state, w.request_id, w.command_id) for w in self._commands.values()]
        return self._remove([a for a in answers if a is not None])

    def probed(self, report: Probed) -> list[AdminAnswer]:
        """Return the responses for all operators who were waiting for this tier probe's result."""
        waiting, self._probes[report.tier] = self._probes[report.tier], []
        self._probe_at.pop(report.tier, None)
        return [
            AdminAnswer(request_id, Status.OK, _probe_report(report)) for request_id, _ in waiting
        ]

    def denied(self, report: ProbeDenied, now: float) -> list[AdminAnswer]:
        """Reschedule a probe that the tier's open breaker has denied.

        Returns:
            The answers to the requests that would time out before the breaker is half-open.
        """
        tier = report.tier
        at = now + report.wait_s
        text = f"its breaker is open: the next probe is allowed in {report.wait_s:.1f} s"
        answers = self._give_up_probes(
            tier, at, _report(tier, ok=False, failure="not_now", detail=text, took_s=0.0)
        )
        if self._probes[tier]:
            self._probe_at[tier] = at
        return answers

    def probes_due(self, now: float) -> list[Tier]:
        """Remove and return the tiers whose probe waited for the circuit breaker and is due."""
        due = [tier for tier, at in self._probe_at.items() if now >= at]
        for tier in due:
            del self._probe_at[tier]
        return due

    def tick(
        self, quorum_lost_s: float, now: float, why: str = ""
    ) -> tuple[list[bytes], list[AdminAnswer]]:
        """Return the commands to propose now, and the answers to requests that have timed out.

        Args:
            quorum_lost_s: How long there has been no quorum; 0 if there is one.
            now: Monotonic seconds.
            why: The cause of the missing quorum, if known.
        """
        answers = self._late_probes(now)
        if quorum_lost_s > QUORUM_TIMEOUT_S:
            why = why or "too few voters can reach each other"
            text = f"no quorum for {quorum_lost_s:.1f} s: {why}"
            late = [_refused(request_id, Status.NO_QUORUM, text) for request_id in self._commands]
        else:
            text = f"no quorum: not decided within {DECIDE_S} s; it may still be applied"
            overdue = [w.request_id for w in self._commands.values() if now >= w.until]
            late = [_refused(request_id, Status.NO_QUORUM, text) for request_id in overdue]
        answers += self._remove(late)
        return [
            self._schedule_repeat(w, now) for w in self._commands.values() if now >= w.again_at
        ], answers

    def _schedule_repeat(self, waiting: _Waiting, now: float) -> bytes:
        """Schedule the next repetition of a command, and return its frame."""
        waiting.again_at = now + AGAIN_S
        return waiting.frame

    def _remove(self, answers: list[AdminAnswer]) -> list[AdminAnswer]:
        """Stop tracking the answered commands, and pass the answers on."""
        for answer in answers:
            del self._commands[answer.request_id]
        return answers

    def _late_probes(self, now: float) -> list[AdminAnswer]:
        """Answer the probe requests that have timed out."""
        late: list[AdminAnswer] = []
        for tier in filter(self._probes.get, TIERS):
            report = _report(
                tier,
                ok=False,
                failure="timeout",
                detail="the probe was not answered",
                took_s=PROBE_S,
            )
            late += self._give_up_probes(tier, now, report)
        return late

    def _give_up_probes(self, tier: Tier, by: float, report: Result) -> list[AdminAnswer]:
        """Remove a tier's probe requests that expire by ``by``, and respond with ``report``."""
        waiting = self._probes[tier]
        self._probes[tier] = [(request_id, until) for request_id, until in waiting if by < until]
        expired = [request_id for request_id, until in waiting if by >= until]
        return [AdminAnswer(request_id, Status.OK, report) for request_id in expired]


def recover(
    request_id: int, command: RecoverVoters, state: MapState, node: str, quorum_lost_s: float
) -> tuple[AdminAnswer, MapState]:
    """Replace lost Raft voters by force, by applying the command locally without a quorum.

    Bypassing the consensus risks a split brain, so only the node named in the command may do it,
    and only after ALONE_S without a quorum. If the map is unchanged, ``state`` itself is returned.

    Return the response for the operator, and the resulting state.
    """
    if command.node != node:
        return _refused(request_id, Status.REFUSED, f"only {command.node} can do that"), state
    if quorum_lost_s <= ALONE_S:
        text = f"{node} has had a quorum within the last {ALONE_S:g} s: try again after that"
        return _refused(request_id, Status.REFUSED, text), state
    after = apply(state, command)
    answer = _answer_in(after, request_id, command.id)
    assert answer is not None
    return answer, state if after.map is state.map else after


def _answer_in(state: MapState, request_id: int, command_id: str) -> AdminAnswer | None:
    """Translate a command's outcome into an answer; None if the state has no outcome for it."""
    outcome = outcome_of(state, command_id)
    if outcome is None:
        return None
    match outcome.code:
        case OutcomeCode.DONE | OutcomeCode.NOOP | OutcomeCode.STALE:
            decided = Decided(str(outcome.code), outcome.reason, outcome.version)
            return AdminAnswer(request_id, Status.OK, decided)
        case OutcomeCode.REFUSED:
            return _refused(request_id, Status.REFUSED, outcome.reason)
        case OutcomeCode.UNKNOWN:
            return _refused(request_id, Status.UNKNOWN_REF, outcome.reason)


def _refused(request_id: int, status: Status, text: str) -> AdminAnswer:
    return AdminAnswer(request_id, status, Refusal(text))


def _probe_report(probed: Probed) -> Result:
    failure = probed.failure
    kind, detail = (str(failure.kind), failure.detail) if failure is not None else ("", "")
    return _report(probed.tier, failure is None, kind, detail, probed.took_s)


def _report(tier: Tier, ok: bool, failure: str, detail: str, took_s: float) -> Result:
    """Encode the result of a probe for the operator."""
    plain = {
        "tier": str(tier),
        "ok": ok,
        "failure": failure,
        "detail": detail,
        "took_ms": round(took_s * 1000, 3),
    }
    return Report(cbor2.dumps(plain))
