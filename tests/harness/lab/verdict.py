"""Checks the results that the clients of a run recorded, after the run.

Keys with one writer: a read that started after write k was acknowledged returns k or more, or
misses; after an acknowledged delete, more than its number. Keys that all write: one order of all
calls explains the answers (`tests.harness.linearizability`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from tests.harness.figures import report
from tests.harness.linearizability import TooConcurrent, check
from tests.harness.promise import MAX_KEPT_BREACHES

from .records import Call, ClientHistory


@dataclass(frozen=True, slots=True)
class CutOff:
    """These clients were on the smaller side from ``since`` until all was healed at ``until``."""

    clients: frozenset[str]
    since: float
    until: float

    def covers(self, client: str, start: float, end: float) -> bool:
        return client in self.clients and end >= self.since and start <= self.until


class Cuts:
    """The periods in which clients were cut off."""

    def __init__(self, cuts: Sequence[CutOff]) -> None:
        self._cuts = cuts

    def covers(self, client: str, start: float, end: float) -> bool:
        """Return whether a call of the client was open while it was cut off."""
        return any(cut.covers(client, start, end) for cut in self._cuts)


@dataclass(slots=True)
class Verdict:
    """What the checks found in the histories of one run.

    Attributes:
        lost: The number of misses on keys whose newest write was acknowledged. The scenario knows
            whether its fault explains them.
        missing: The first of those misses.
        longest_s: The longest time that a connected client went without an answer about the keys of
            one node.
    """

    ops: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    stale: int = 0
    invented: int = 0
    lost: int = 0
    clash: str = ""
    longest_s: float = 0.0
    examples: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)

    @property
    def violations(self) -> int:
        return self.stale + self.invented + bool(self.clash)

    def report(self, scenario: str) -> None:
        report(
            scenario,
            ops=self.ops,
            errors=self.errors,
            longest_s=self.longest_s,
            violations=self.violations,
            lost=self.lost,
        )


def judge(histories: Sequence[ClientHistory], cuts: Sequence[CutOff] = ()) -> Verdict:
    """Check all histories. ``cuts`` affect only ``longest_s``, and excuse no result."""
    verdict = Verdict()
    for history in histories:
        verdict.ops += len(history.calls) + len(history.ops)
        for error, count in history.errors.items():
            verdict.errors[error] = verdict.errors.get(error, 0) + count
        verdict.longest_s = max(verdict.longest_s, longest_window(history, cuts))
    _judge_own(histories, verdict)
    _judge_shared(histories, verdict)
    return verdict


# --- keys with one writer -----------------------------------------------------------------------


class Numbers:
    """The writes to one key: when each number was begun and acknowledged."""

    def __init__(self) -> None:
        self._begun_at: list[float] = []
        self._known_at: list[float] = []
        self._floors: list[int] = []
        self._there: list[int] = []

    def wrote(self, call: Call) -> None:
        """Record the next write or delete. Calls must come in the order of their numbers."""
        self._begun_at.append(call.start)
        if call.stored and call.number is not None:
            self._known_at.append(call.end)
            self._floors.append(call.number + (call.f == "d"))
            self._there.append(call.number if call.f == "w" else 0)

    def floor(self, at: float) -> int:
        """Return the least number that a read which starts at this time may return."""
        known = bisect_left(self._known_at, at)
        return self._floors[known - 1] if known else 0

    def there(self, at: float) -> int:
        """Return the number last stored by this time; 0 if the key was absent."""
        known = bisect_left(self._known_at, at)
        return self._there[known - 1] if known else 0

    def begun(self, at: float) -> int:
        """Return the greatest number that may have been written by this time."""
        return bisect_right(self._begun_at, at)


def _judge_own(histories: Sequence[ClientHistory], verdict: Verdict) -> None:
    keys: dict[str, Numbers] = defaultdict(Numbers)
    for history in histories:
        for call in history.calls:
            if call.f != "r":
                keys[call.key].wrote(call)
    for history in histories:
        for call in history.calls:
            if call.f == "r" and call.number is not None:
                _judge_read(history.name, call, keys[call.key], verdict)
            elif call.f == "r" and not call.error:
                _judge_miss(history.name, call, keys[call.key], verdict)


def _judge_read(client: str, call: Call, numbers: Numbers, verdict: Verdict) -> None:
    assert call.number is not None
    floor = numbers.floor(call.start)
    begun = numbers.begun(call.end)
    if call.number > begun:
        verdict.invented += 1
        _example(verdict, f"{client} read {call} when {begun} was the last to be written")
    elif call.number < floor:
        verdict.stale += 1
        _example(verdict, f"{client} read {call}, at least {floor} was due")


def _judge_miss(client: str, call: Call, numbers: Numbers, verdict: Verdict) -> None:
    there = numbers.there(call.start)
    is_newest = 0 < there == numbers.begun(call.end)
    if is_newest:
        verdict.lost += 1
        if len(verdict.missing) < MAX_KEPT_BREACHES:
            verdict.missing.append(f"{client} missed {call}, {there} was there")


def _example(verdict: Verdict, text: str) -> None:
    if len(verdict.examples) < MAX_KEPT_BREACHES:
        verdict.examples.append(text)


# --- keys that all write ------------------------------------------------------------------------


def _judge_shared(histories: Sequence[ClientHistory], verdict: Verdict) -> None:
    ops = [op for history in histories for op in history.ops]
    try:
        clash = check(ops)
    except TooConcurrent as error:
        clash = ("too many calls of unknown outcome to judge", [])
        verdict.examples.append(str(error))
    if clash is not None:
        verdict.clash = f"{clash[0]}: " + "; ".join(map(str, clash[1][:MAX_KEPT_BREACHES]))


# --- how long it took ---------------------------------------------------------------------------


def longest_window(history: ClientHistory, cuts: Sequence[CutOff] = ()) -> float:
    """Return the longest time without an answer about the keys that one node first owned.

    That is the time from the last answer before a failed call to the next answer, or the length of
    one call. Time in which the client itself was cut off does not count.
    """
    cut_off = Cuts(cuts)
    groups: dict[str, list[Call]] = defaultdict(list)
    for call in history.calls:
        groups[history.owners.get(call.key, "")].append(call)
    return max(
        (
            _longest(calls, lambda c: cut_off.covers(history.name, c.start, c.end))
            for calls in groups.values()
        ),
        default=0.0,
    )


def _longest(calls: Iterable[Call], is_cut_off: Callable[[Call], bool]) -> float:
    longest = 0.0
    answered = None
    has_failed = False
    end = 0.0
    for call in sorted(calls, key=lambda c: c.end):
        if is_cut_off(call):
            answered = None
            has_failed = False
            continue
        longest = max(longest, call.end - call.start)
        end = call.end
        if call.error or (call.f == "w" and not call.stored):
            has_failed = True
            continue
        if has_failed and answered is not None:
            longest = max(longest, call.end - answered)
        answered = call.end
        has_failed = False
    return max(longest, end - answered) if has_failed and answered is not None else longest
