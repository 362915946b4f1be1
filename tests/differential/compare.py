"""Finds the first difference between two servers in a case, and makes the case short."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from .cases import Step, case_of
from .commands import YEAR_2100, Request
from .known import KNOWN, Known, Pair
from .play import Answer, Record, play, shown

QUEUED = Answer("+", b"QUEUED")
ABSENT = [Answer("nil$", b"-1"), Answer(":", b"-2")]
COMPARED, WHOLE = "answers compared", "cases compared to the end, with their keys"


class Difference(NamedTuple):
    """``where``: the command, or the key that differs after the case."""

    where: str
    redis: Answer
    ours: Answer


@dataclass
class Servers:
    """The port of each connection, at Redis and here. ``counts``: what was compared, and how often
    each known difference was seen."""

    redis: Sequence[int]
    ours: Sequence[int]
    counts: Counter[str] = field(default_factory=Counter)

    def report(self, seed: int) -> str:
        """The difference in this seed's case, with only the steps that lead to it; or nothing."""
        steps = case_of(seed)
        found = self.difference(steps, self.counts)
        if found is None:
            return ""
        lines = ["  (it did not happen a second time)"]
        if self._recurs(steps, found):
            lines = [line for step in self._shortened(steps, found) for line in _lines(step)]
        lines += [f"differs: {found.where}", f"  Redis: {found.redis}", f"  here:  {found.ours}"]
        return "\n".join([f"python -m tests.differential {seed}", *lines])

    def difference(self, steps: Sequence[Step], counts: Counter[str]) -> Difference | None:
        began = time.monotonic()
        redis, ours = play(steps, self.redis), play(steps, self.ours)
        return first_difference(steps, redis, ours, time.monotonic() - began, counts)

    def _shortened(self, steps: list[Step], found: Difference) -> list[Step]:
        size = len(steps)
        while size := size // 2:
            for at in reversed(range(0, len(steps), size)):
                fewer = steps[:at] + steps[at + size :]
                steps = fewer if self._recurs(fewer, found) else steps
        return steps

    def _recurs(self, steps: Sequence[Step], found: Difference) -> bool:
        again = self.difference(steps, Counter())
        return again is not None and _outline(again) == _outline(found)


def _outline(found: Difference) -> tuple[str, str, str]:
    return found.where, found.redis.mark, found.ours.mark


def _lines(step: Step) -> Iterator[str]:
    """A plus: it is sent without waiting for the answer before."""
    for at, request in enumerate(step.requests):
        yield f"  {step.connection + 1}{'+' if at or step.is_pipelined else ' '} {_text(request)}"


def _text(request: Request) -> str:
    is_script = request[0].upper().startswith((b"EVAL", b"SCRIPT"))
    return " ".join(shown(word, 900 if is_script else 30) for word in request)


def first_difference(
    steps: Sequence[Step], redis: Record, ours: Record, took_s: float, counts: Counter[str]
) -> Difference | None:
    """``took_s``: by so much the two may disagree about a time that counts from now."""
    for where, request, *answers in (*_answers(steps, redis, ours), *_keys(redis, ours)):
        counts[COMPARED] += 1
        name = request[0].upper()
        pairs = [Pair(name, request, *two) for two in _differing(*_comparable(request, *answers))]
        reasons = [_known(pair) for pair in pairs if not _is_same_time(pair, took_s)]
        counts.update(known.documented for known in reasons if known)
        if any(known and known.ends_case for known in reasons):
            return None
        if None in reasons:
            return Difference(where or _text(request), *answers)
    counts[WHOLE] += 1
    return None


def _known(pair: Pair) -> Known | None:
    return next((known for known in KNOWN if known.explains(pair)), None)


_Asked = tuple[str, Request, Answer, Answer]


def _answers(steps: Sequence[Step], redis: Record, ours: Record) -> Iterator[_Asked]:
    """Each command with its two answers; those in the answer of EXEC, too."""
    sent = [(step.connection, request) for step in steps for request in step.requests]
    queued = defaultdict[int, list[Request]](list)
    for (connection, request), one, other in zip(sent, redis.answers, ours.answers, strict=True):
        name = request[0].upper()
        if name == b"EXEC" and one.items and one[:2] == other[:2]:
            for each in zip(queued[connection], one.items, other.items, strict=True):
                yield "", *each
        else:
            yield "", request, one, other
        if one == QUEUED:
            queued[connection].append(request)
        elif name == b"MULTI" and one.mark == "+":
            queued[connection].clear()


def _keys(redis: Record, ours: Record) -> Iterator[_Asked]:
    for place in sorted(redis.keys | ours.keys):
        database, key = place
        answers = (redis.keys.get(place, ABSENT), ours.keys.get(place, ABSENT))
        for name, one, other in zip((b"GET", b"PEXPIRETIME"), *answers, strict=True):
            yield f"at the end, {_text((name, key))} in database {database}", (name,), one, other


def _comparable(request: Request, redis: Answer, ours: Answer) -> Sequence[Answer]:
    """Without what is up to each server: orders, the size of a page, ids, versions, flags."""
    answers = (redis, ours)
    if not (redis.items and ours.items):
        return answers
    match [word.upper() for word in request[:2]]:
        case [b"KEYS", _]:
            return [one._replace(items=sorted(one.items)) for one in answers]
        case [b"SCAN", cursor]:
            is_whole = cursor == redis.items[0].text == ours.items[0].text == b"0"
            return [one._replace(items=sorted(one.items[1].items) * is_whole) for one in answers]
        case [b"CONFIG", b"GET"]:
            return [one._replace(items=_sorted_by_name(one.items)) for one in answers]
        case [b"HELLO", *_]:  # the version, the id and the mode
            return [_without(one, 3, 7, 9) for one in answers]
        case [b"COMMAND", b"INFO"]:  # all but the arity and the places of keys
            return [
                one._replace(items=[_without(each, 2, 6, 7, 8, 9) for each in one.items])
                for one in answers
            ]
    return answers


def _without(answer: Answer, *places: int) -> Answer:
    return answer._replace(items=[one for at, one in enumerate(answer.items) if at not in places])


def _sorted_by_name(items: Sequence[Answer]) -> list[Answer]:
    return [one for pair in sorted(zip(items[::2], items[1::2], strict=True)) for one in pair]


def _differing(redis: Answer, ours: Answer) -> Iterator[tuple[Answer, Answer]]:
    """The smallest parts that differ."""
    if redis[:2] != ours[:2] or len(redis.items) != len(ours.items):
        yield redis, ours
        return
    for parts in zip(redis.items, ours.items, strict=True):
        yield from _differing(*parts)


def _is_same_time(pair: Pair, took_s: float) -> bool:
    """An expiry that was given as an absolute time must come back exactly."""
    is_time = pair.name.endswith((b"TTL", b"EXPIRETIME"))
    if not (is_time and pair.redis.mark == pair.ours.mark == ":"):
        return False
    unit = 1000 if pair.name.startswith(b"P") else 1
    redis, ours = int(pair.redis.text), int(pair.ours.text)
    is_exact = pair.name.endswith(b"TIME") and 0 <= redis / unit - YEAR_2100 <= 1000
    return not is_exact and min(redis, ours) > 0 and abs(redis - ours) <= took_s * unit + 1
