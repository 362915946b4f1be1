"""The results of a game day: figures and verdict, as text and as a document. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from tiercluster.cli.lab.checks import INF, Breach, HistoryOp, TooConcurrent, breaches, check
from tiercluster.cli.lab.measuring import Timeline
from tiercluster.cli.lab.picture.scene import Mark, Scene
from tiercluster.tiermap import Event

from .plan import Plan, Step
from .traffic import CONTENDED, CallLog, FailedCall

MAX_LISTED = 3  # problems of one kind that are listed


@dataclass(frozen=True, slots=True)
class Moments:
    """Times in monotonic seconds. ``ended`` is the end of the fault; a kill ends at once.
    ``recovered`` is None if the cluster did not recover in time."""

    injected: float
    ended: float
    recovered: float | None


@dataclass(frozen=True)
class Round:
    """The record of one scenario. ``committed``: when the failover was first seen by anyone, and by
    each client that learned of it. ``states``: each tier's state history. ``earlier``: previous
    calls on keys that are still in use. ``ended_early``: the errors that ended clients too soon."""

    step: Step
    timeout_s: float
    duration_s: float
    moments: Moments
    decisions: tuple[Event, ...]
    call_logs: tuple[CallLog, ...]
    committed: tuple[float, tuple[float, ...]] | None
    states: Mapping[str, Sequence[tuple[float, str]]] = field(default_factory=dict)
    earlier: tuple[HistoryOp, ...] = ()
    ended_early: tuple[str, ...] = ()

    # --- what the clients saw -------------------------------------------------------------------

    @cached_property
    def ops(self) -> list[HistoryOp]:
        return [op for call_log in self.call_logs for op in call_log.ops]

    @cached_property
    def failures(self) -> list[FailedCall]:
        return sorted((t for d in self.call_logs for t in d.failures), key=lambda t: t.at)

    @cached_property
    def breaches(self) -> list[Breach]:
        """The broken promises on keys with one writer."""
        history = [*self.earlier, *(op for op in self.ops if not _is_contended(op))]
        return breaches(history)

    @cached_property
    def clash(self) -> str:
        """Why no order of the calls explains the answers for a key with several writers; empty if
        one does."""
        history = [op for op in self.ops if _is_contended(op)]
        try:
            found = check(history)
        except TooConcurrent as error:
            return f"could not check the calls on keys with several writers: {error}"
        if found is None:
            return ""
        key, ops = found
        calls = "; ".join(_describe(op) for op in ops[:MAX_LISTED])
        return (
            f"{key}: not linearizable: no order of its calls explains their results ({calls} ...)"
        )

    @property
    def errors(self) -> Counter[str]:
        return Counter(
            f"{'read' if failure.is_read else 'write'}: {failure.kind}" for failure in self.failures
        )

    @property
    def refused_s(self) -> tuple[str, float]:
        """The key whose writes failed for the longest time without a break, and the seconds."""
        return longest_refusal(op for op in self.ops if op.f != "r")

    # --- figures --------------------------------------------------------------------------------

    @property
    def seconds(self) -> dict[str, float | None]:
        """Seconds since the start of the fault; the recovery counts from its end."""
        moments, injected = self.moments, self.moments.injected
        first_error = next((t.at for t in self.failures if t.at >= injected), None)
        commit, routed = self.committed or (None, ())
        last = max(routed) if len(routed) == len(self.call_logs) and routed else None
        return {
            "to_first_error": _between(injected, first_error),
            "to_failover": _between(injected, commit),
            "to_last_client": _between(injected, last),
            "fault": _between(injected, moments.ended),
            "to_recovery": _between(moments.ended, moments.recovered),
            "slowest_call": round(
                max((op.ret - op.call for op in self.ops if op.ret != INF), default=0.0), 3
            ),
        }

    @cached_property
    def problems(self) -> list[str]:
        """Promises that the cluster broke, or that could not be checked."""
        found = [f"a client exited early: {text}" for text in self.ended_early]
        if not any(op.ret != INF for op in self.ops):
            found.append("no call succeeded")
        found += [str(breach) for breach in self.breaches[:MAX_LISTED]]
        if self.breaches[MAX_LISTED:]:
            found.append(f"{len(self.breaches) - MAX_LISTED} more reads like these")
        found += [self.clash] if self.clash else []
        return [*found, *self._missing()]

    def _missing(self) -> list[str]:
        targets = ", ".join(map(str, self.step.targets))
        found = []
        if self.step.scenario.must_fail_over and self.committed is None:
            found.append(f"{targets} did not fail over within {self.duration_s:g} s")
        elif self.committed is not None and self.seconds["to_last_client"] is None:
            found.append("not every client learned of the failover")
        if self.moments.recovered is None:
            found.append(self._not_back(targets))
        return found

    def _not_back(self, targets: str) -> str:
        if not self.step.scenario.ends:
            return (
                f"{targets} did not recover within {self.timeout_s:g} s: nothing restarted the "
                "killed process; start it"
            )
        return f"not everything was UP again within {self.timeout_s:g} s: see `tiercluster status`"

    @property
    def is_good(self) -> bool:
        return not self.problems

    @property
    def word(self) -> str:
        return "held" if self.is_good else "FAILED"

    def document(self) -> dict[str, Any]:
        reads = [op for op in self.ops if op.f == "r"]
        key, refused_s = self.refused_s
        return {
            "scenario": self.step.scenario.name,
            "targets": list(map(str, self.step.targets)),
            "ok": self.is_good,
            "problems": self.problems,
            "operations": len(self.ops),
            "reads": len(reads),
            "hits": sum(op.out is not None for op in reads),
            "writes": len(self.ops) - len(reads),
            "clients": len(self.call_logs),
            "errors": dict(self.errors),
            "refused_writes": {"key": key or None, "longest_s": round(refused_s, 3)},
            "seconds": self.seconds,
            "failed_over": self.committed is not None,
            "decisions": [_decision(event) for event in self.decisions],
            "stale_reads": len(self.breaches),
            "linearizable": not self.clash,
        }


def longest_refusal(writes: Iterable[HistoryOp]) -> tuple[str, float]:
    """The key whose writes failed for the longest time, and the seconds. Counts from the first
    failed write to the end of the next successful one, or to the start of the last attempt if none
    succeeded."""
    since: dict[str, float] = {}
    worst = ("", 0.0)
    for op in sorted(writes, key=lambda op: op.call):
        key = str(op.key)
        if op.ret == INF:
            since.setdefault(key, op.call)
        if key in since:
            until = op.call if op.ret == INF else op.ret
            worst = max(worst, (key, until - since[key]), key=lambda found: found[1])
        if op.ret != INF:
            since.pop(key, None)
    return worst


def _is_contended(op: HistoryOp) -> bool:
    """True if the key has several writers."""
    return str(op.key).startswith(CONTENDED)


def _describe(op: HistoryOp) -> str:
    out = "unknown" if op.ret == INF else op.out
    return f"client {op.client} {op.f} {op.arg if op.f != 'r' else ''} -> {out}"


def _between(start: float, end: float | None) -> float | None:
    return None if end is None else round(max(0.0, end - start), 3)


def _decision(event: Event) -> dict[str, Any]:
    return {
        "version": event.version,
        "ref": event.ref,
        "from": event.from_state,
        "to": event.to_state,
        "reason": event.reason,
        "evidence": dict(event.evidence),
    }


@dataclass(frozen=True, slots=True)
class DayReport:
    """The whole game day. ``rounds`` is shorter than the plan's steps if the day ended early."""

    plan: Plan
    rounds: Sequence[Round] = field(default_factory=tuple)

    @property
    def not_played(self) -> list[str]:
        return [step.scenario.name for step in self.plan.steps[len(self.rounds) :]]

    @property
    def is_good(self) -> bool:
        return not self.not_played and all(played.is_good for played in self.rounds)

    def document(self) -> dict[str, Any]:
        """For ``--json``."""
        return {
            "ok": self.is_good,
            "plan": self.plan.document(),
            "scenarios": [played.document() for played in self.rounds],
            "not_played": self.not_played,
        }

    def rows(self) -> list[tuple[object, ...]]:
        """One row per scenario, for COLUMNS."""
        return [_row(played) for played in self.rounds]

    def lines(self) -> list[str]:
        """The lines below the table."""
        found = [line for played in self.rounds for line in _lines(played)]
        if self.not_played:
            found.append(f"not run: {', '.join(self.not_played)}")
        if self.is_good:
            found.append(
                "All guarantees held: no read was stale, every result was consistent, and "
                "everything recovered."
            )
        return found


COLUMNS = (
    "scenario",
    "target",
    "#calls",
    "#errors",
    "#first error",
    "#failover",
    "#last client",
    "#writes refused",
    "#recovery",
    "#stale",
    "verdict",
)


def _row(played: Round) -> tuple[object, ...]:
    seconds = played.seconds
    return (
        played.step.scenario.name,
        ", ".join(map(str, played.step.targets)),
        len(played.ops),
        len(played.failures),
        _time(seconds["to_first_error"]),
        _time(seconds["to_failover"]),
        _time(seconds["to_last_client"]),
        _time(played.refused_s[1]),
        _time(seconds["to_recovery"]),
        len(played.breaches),
        played.word,
    )


def _time(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.2f} s"


def _lines(played: Round) -> list[str]:
    name = played.step.scenario.name
    found = [f"{name}: FAILED: {problem}" for problem in played.problems]
    for event in played.decisions:
        facts = ", ".join(f"{k} {v}" for k, v in event.evidence)
        found.append(
            f"{name}: {event.ref} {event.from_state} -> {event.to_state}: {event.reason}"
            + (f" ({facts})" if facts else "")
        )
    if played.errors:
        counts = ", ".join(f"{count} {what}" for what, count in played.errors.most_common())
        found.append(f"{name}: clients saw {counts}")
    return found


# --- The picture of one scenario ------------------------------------------------------------------


def scene(played: Round) -> Scene:
    """The reads and the tiers during this scenario, with its moments."""
    summary = (
        f"{len(played.ops):,} calls, {len(played.failures)} failed, "
        f"{len(played.breaches)} reads stale: {played.word}"
    )
    answered = [op.ret for op in played.ops if op.ret != INF]
    last = max([*answered, played.moments.ended, played.moments.recovered or 0.0])
    return Scene(str(played.step), summary, _reads(played), last, played.states, _marks(played))


def _reads(played: Round) -> Timeline:
    reads = Timeline(min((op.call for op in played.ops), default=played.moments.injected))
    for op in played.ops:
        if op.f == "r" and op.ret != INF:
            reads.record(op.ret, op.ret - op.call)
    for failure in played.failures:
        if failure.is_read:
            reads.fail(failure.at)
    return reads


def _marks(played: Round) -> list[Mark]:
    moments = played.moments
    errors = (t.at for t in played.failures if t.at >= moments.injected)
    committed, routed = played.committed or (None, ())
    named = (
        (moments.injected, "fault"),
        (next(errors, None), "first failed call"),
        (committed, "committed"),
        (
            max(routed, default=None) if len(routed) == len(played.call_logs) else None,
            "last client rerouted",
        ),
        (moments.ended if played.step.scenario.ends else None, "healed"),
        (moments.recovered, "in service"),
    )
    marks = [Mark(at, text) for at, text in named if at is not None]
    return sorted(marks, key=lambda mark: mark.at)
