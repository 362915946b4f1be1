"""What each key may hold, after calls that may not have been applied, and after crashes. Pure.

A key has a set of possible states. An acknowledged call changes each of them; any other call adds
the changed ones. A crash adds a miss if a value was too young for the promise. A read must fit one
of the states, and rules out the others. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import NamedTuple

DURABLE_S = 2.0  # the promise: an older value survives
EXPIRY_SLACK_S = 1.0  # a TTL travels as a duration, so it may end a little early or late
HISTORY_CALLS = 12  # that are kept for each key


class State(NamedTuple):
    """``number`` identifies the value; None is a miss. ``expiry``: the earliest and the latest."""

    number: int | None = None
    stored_at: float = -inf
    tag: str = ""
    expiry: tuple[float, float] = (inf, inf)


class Call(NamedTuple):
    began: float
    ended: float
    text: str
    error: str = ""  # empty if it was acknowledged

    def expiry(self, ttl: float | None) -> tuple[float, float]:
        ttl = inf if ttl is None else ttl
        return self.began + ttl - EXPIRY_SLACK_S, self.ended + ttl + EXPIRY_SLACK_S


MISS = State()
Change = Callable[[State, Call], State]


def stored(number: int, ttl: float | None = None, tag: str = "") -> Change:
    return lambda _, call: State(number, call.ended, tag, call.expiry(ttl))


def deleted(state: State, call: Call) -> State:
    return MISS


def touched(ttl: float | None) -> Change:
    return lambda state, call: MISS if state == MISS else state._replace(expiry=call.expiry(ttl))


def invalidated(tag: str) -> Change:
    return lambda state, _: MISS if state.tag == tag else state


def incremented(initial: int) -> Change:
    return lambda state, call: state._replace(
        number=(state.number or initial) + 1, stored_at=call.ended
    )


class Model:
    """The keys of one writer. ``counts``: reads by verdict; ``problems``: one text for each read
    that was stale or lost, with the key's history."""

    def __init__(self, keys: Iterable[str]) -> None:
        self._states = {key: {MISS} for key in keys}
        self._history: dict[str, list[Call]] = {key: [] for key in self._states}
        self._crashes: list[Call] = []
        self.counts = Counter[str]()
        self.problems: list[str] = []

    def is_absent(self, key: str) -> bool:
        return self._states[key] == {MISS}

    def apply(self, keys: Iterable[str], change: Change, call: Call) -> None:
        for key in keys:
            before = set(self._possible(key, call))
            after = {change(state, call) for state in before}
            self._update(key, before | after if call.error else after, call)

    def crash(self, at: float, how: str) -> None:
        self._crashes.append(Call(at, at, f"--- {how} ---"))
        for states in self._states.values():
            if any(state.stored_at > at - DURABLE_S for state in states):
                states.add(MISS)

    def observe(self, key: str, number: int | None, call: Call) -> None:
        possible = set(self._possible(key, call))
        fitting = {state for state in possible if state.number == number}
        if not fitting:
            self._report("lost" if number is None else "stale", key, number, call)
            fitting = {State(number)}
        elif fitting == possible:
            self.counts["ended" if number is None else "kept"] += 1
        else:
            self.counts["either"] += 1
        if fitting != self._states[key]:
            self._update(key, fitting, call._replace(text=f"{call.text} found {number}"))

    def _possible(self, key: str, call: Call) -> Iterator[State]:
        for state in self._states[key]:
            if state.expiry[0] <= call.ended:
                yield MISS
            if state.expiry[1] >= call.began:
                yield state

    def _update(self, key: str, states: set[State], call: Call) -> None:
        self._states[key] = states
        self._history[key] = [*self._history[key][1 - HISTORY_CALLS :], call]

    def _report(self, verdict: str, key: str, number: int | None, read: Call) -> None:
        self.counts[verdict] += 1
        calls, allowed = [*self._history[key], read], {s.number for s in self._possible(key, read)}
        crashes = [crash for crash in self._crashes if crash.began > calls[0].began]
        lines = [
            f"  {call.began - read.began:9.3f} s, for {call.ended - call.began:.3f}: {call.text}"
            + (f" UNACKNOWLEDGED ({call.error})" if call.error else "")
            for call in sorted(calls + crashes)
        ]
        head = f"{verdict.upper()} {key}: found {number}, expected one of {allowed}"
        self.problems.append("\n".join([head, *lines]))
