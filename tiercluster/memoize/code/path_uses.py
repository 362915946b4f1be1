"""Finds the strings and variables that code never uses as a path of their own.

``load(DATA)`` may read all of a folder. ``load(DATA / "a.csv")`` names only one file, like
``load("data/a.csv")``, and ``reply["data"]`` names nothing. Any use that is not recognized here may
mean the whole folder, so a gap in this analysis can only cause a needless miss.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from types import CodeType

from .bytecode import ITEM, MAX_CODES, Step, spans_of, steps_of

_LOADS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR")
_CALLS = ("PRECALL", "CALL")
_TAKE_KEYS = ("STORE_SUBSCR", "COMPARE_OP", "BUILD_CONST_KEY_MAP", "CALL_KW")


def never_whole(codes: Iterable[CodeType]) -> set[str]:
    """Return the variables, attributes and literal strings (as their `repr`) with no whole use."""
    uses = set[tuple[str, bool]]().union(*map(_uses_in, codes))
    return {symbol for symbol, _ in uses} - {symbol for symbol, is_whole in uses if is_whole}


@lru_cache(MAX_CODES)
def _uses_in(code: CodeType) -> frozenset[tuple[str, bool]]:
    nested = (_uses_in(inner) for inner in code.co_consts if type(inner) is CodeType)
    return frozenset(_Function(list(steps_of(code))).uses()).union(*nested)


class _Function:
    """The instructions of one function."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = steps
        self._names = dict(_names_in(steps))
        self._in_joins = set(_arguments_of_joins(steps))

    def uses(self) -> Iterator[tuple[str, bool]]:
        """Yield each symbol that is loaded, with whether it may then be used as a whole path."""
        ends = [
            (symbol, self._end_of_path(at))
            for at, step in enumerate(self._steps)
            for symbol in _symbols_of(step)
        ]
        whole = {symbol for symbol, end in ends if self._is_whole(end)}
        for symbol, end in ends:
            after = self._steps[end + 1]
            is_stored = after.name == "STORE_FAST"  # then the uses of that variable decide
            yield symbol, after.argument in whole if is_stored else self._is_whole(end)

    def _end_of_path(self, at: int) -> int:
        """Go from ``x`` to the instruction that completes ``ROOT / x`` or ``Path(x)``, if any."""
        while True:
            after = self._steps[at + 1]
            if after[:2] != ("BINARY_OP", "/") and not (
                after.name in _CALLS and at in self._in_joins
            ):
                return at
            at += 1

    def _is_whole(self, at: int) -> bool:
        before = self._steps[at - 1]
        after = self._steps[at + 1]
        if after.name == "LOAD_ATTR":
            return after.argument not in ("glob", "rglob", "mkdir")
        if after.name in _TAKE_KEYS or after[:2] == ("BINARY_OP", ITEM):
            return False
        if before[:2] == ("LOAD_ATTR", "makedirs"):
            return False
        if before[:2] == ("LOAD_ATTR", "get") and self._steps[at].name == "LOAD_CONST":
            return False
        return not self._is_continued(at)

    def _is_continued(self, at: int) -> bool:
        """Return whether a name follows, as in ``x / "a"``, ``join(x, "a")`` or ``f"{x}/a"``."""
        if self._steps[at + 1].name.startswith("FORMAT"):
            return at in self._names and str(self._steps[at + 2].argument).startswith("/")
        if (end := self._names.get(at + 1)) is None:
            return False
        after = self._steps[end + 1]
        return after.argument == "/" if after.name == "BINARY_OP" else at in self._in_joins


def _symbols_of(step: Step) -> list[str]:
    if step.name != "LOAD_CONST":
        return [step.argument] if step.name in _LOADS else []
    values = step.argument if type(step.argument) in (tuple, frozenset) else (step.argument,)
    return [repr(value) for value in values if type(value) is str]


def _names_in(steps: Sequence[Step]) -> Iterator[tuple[int, int]]:
    """Yield the first and last instruction of each literal name, or f-string with a suffix."""
    for at, step in enumerate(steps):
        if _is_word(step):
            yield at, at
        elif (
            step.name == "BUILD_STRING"
            and _is_word(steps[at - 1])
            and "." in steps[at - 1].argument
        ):
            yield min(start for start, _ in spans_of(steps, at)), at


def _is_word(step: Step) -> bool:
    is_text = step.name == "LOAD_CONST" and type(step.argument) is str
    return is_text and bool(re.search(r"\w", step.argument))


def _arguments_of_joins(steps: Sequence[Step]) -> Iterator[int]:
    """Yield the instructions between the parentheses of ``Path()`` and ``os.path.join()``."""
    for start, step in enumerate(steps):
        is_join = step.argument == "join" and steps[start - 1].argument == "path"
        if step.name in _LOADS and (is_join or step.argument == "Path"):
            depth = 0
            for at in range(start + 1, len(steps)):
                depth += steps[at].effect or 0
                if depth < 0 or (depth == 0 and steps[at].name == "CALL"):
                    break
                yield at
