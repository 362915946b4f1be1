"""Finds the strings and variables that code never uses as a path of their own.

``load(DATA)`` may read all of a folder. ``load(DATA / "a.csv")`` names only one file, like
``load("data/a.csv")``, and ``reply["data"]`` names nothing. Any use that is not recognized here may
mean the whole folder, so a gap in this analysis can only cause a needless miss.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from types import CodeType

from .bytecode import (
    ITEM,
    MAX_CODES,
    Instruction,
    instructions_of,
    operand_spans,
    unassigned_parameters,
)

_LOADS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR")
_CALLS = ("PRECALL", "CALL")
_TAKE_KEYS = ("STORE_SUBSCR", "COMPARE_OP", "BUILD_CONST_KEY_MAP", "CALL_KW")
_FILE_NAME = re.compile(r"/?[A-Za-z][\w/-]*\.\w+")


def never_whole(codes: Iterable[CodeType], own: CodeType | None, known: frozenset[str]) -> set[str]:
    """Return the variables, attributes and literal strings (as their `repr`) with no whole use.

    Args:
        codes: The code that a call may run.
        own: The code of the cached function.
        known: Its parameters that hold the name of a file or folder, as a literal would.
    """
    uses = {use for code in codes for use in _uses_in(code, known if code is own else frozenset())}
    return {symbol for symbol, _ in uses} - {symbol for symbol, is_whole in uses if is_whole}


@lru_cache(MAX_CODES)
def replacements_in(code: CodeType) -> tuple[tuple[str, str], ...]:
    """Return the literal arguments of each call such as ``path.replace("images", "masks")``."""
    found = [pair for inner in _nested(code) for pair in replacements_in(inner)]
    steps = [step[:2] for step in instructions_of(code)] if "replace" in code.co_names else []
    for at in range(len(steps)):
        match steps[at : at + 3]:
            case [("LOAD_ATTR", "replace"), ("LOAD_CONST", str(old)), ("LOAD_CONST", str(new))]:
                found.append((old, new))
    return tuple(found)


def _nested(code: CodeType) -> list[CodeType]:
    return [inner for inner in code.co_consts if type(inner) is CodeType]


@lru_cache(MAX_CODES)
def _uses_in(code: CodeType, known: frozenset[str]) -> frozenset[tuple[str, bool]]:
    steps = list(instructions_of(code))
    uses = _Function(steps, known & unassigned_parameters(code, steps)).uses()
    return frozenset(uses).union(*(_uses_in(inner, frozenset()) for inner in _nested(code)))


class _Function:
    """The instructions of one function."""

    def __init__(self, steps: Sequence[Instruction], known: Collection[str]) -> None:
        self._known = [(load, name) for load in ("LOAD_FAST", "LOAD_DEREF") for name in known]
        self._keys = set(_literal_keys(steps))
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
            if after.name == "BUILD_CONST_KEY_MAP" and "/" in symbol:
                yield symbol, True  # as in ``{"models/a": 0.7, "models/b": 0.3}``
            else:
                yield symbol, after.argument in whole if is_stored else self._is_whole(end)

    def _end_of_path(self, at: int) -> int:
        """Go from ``x`` to the instruction that completes ``ROOT / x`` or ``Path(x)``, if any."""
        while True:
            after = self._steps[at + 1]
            is_in_join = after.name in _CALLS and at in self._in_joins
            if after[:2] != ("BINARY_OP", "/") and not is_in_join:
                return at
            at += 1

    def _is_whole(self, at: int) -> bool:
        before = self._steps[at - 1]
        after = self._steps[at + 1]
        if after.name == "LOAD_ATTR":
            return after.argument not in ("glob", "rglob", "mkdir")
        if after.name in _TAKE_KEYS or after[:2] == ("BINARY_OP", ITEM) or at in self._keys:
            return False
        if before[:2] == ("LOAD_ATTR", "makedirs"):
            return False
        if before[:2] == ("LOAD_ATTR", "get") and self._steps[at].name == "LOAD_CONST":
            return False
        return not (self._is_continued(at) or self._is_joined_to_known(at))

    def _is_joined_to_known(self, at: int) -> bool:
        """Return whether a known parameter follows as it is, as in ``x / name``."""
        match [step[:2] for step in self._steps[at + 1 : at + 6]]:
            case [load, ("BINARY_OP", "/"), *_]:
                return load in self._known
            case [_, ("LOAD_CONST", "/"), load, _, ("BUILD_STRING", _)]:
                return load in self._known
            case [load, *rest] if load in self._known and at in self._in_joins:
                names = (name for name, _ in rest if name not in ("LOAD_FAST", "LOAD_CONST"))
                return next(names, "") in _CALLS
        return False

    def _is_continued(self, at: int) -> bool:
        """Return whether a name follows, as in ``x / "a"``, ``join(x, "a")`` or ``f"{x}/a"``."""
        if self._steps[at + 1].name.startswith("FORMAT"):
            return at in self._names and str(self._steps[at + 2].argument).startswith("/")
        if (end := self._names.get(at + 1)) is None:
            return False
        after = self._steps[end + 1]
        if after[:2] == ("BINARY_OP", "+"):
            return bool(_FILE_NAME.fullmatch(str(self._steps[end].argument)))
        return after.argument == "/" if after.name == "BINARY_OP" else at in self._in_joins


def _symbols_of(step: Instruction) -> list[str]:
    if step.name != "LOAD_CONST":
        return [step.argument] if step.name in _LOADS else []
    values = step.argument if type(step.argument) in (tuple, frozenset) else (step.argument,)
    return [repr(value) for value in values if type(value) is str]


def _names_in(steps: Sequence[Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the first and last instruction of each literal name, or f-string with a suffix."""
    for at, step in enumerate(steps):
        if _is_word(step):
            yield at, at
        elif (
            step.name == "BUILD_STRING"
            and _is_word(steps[at - 1])
            and "." in steps[at - 1].argument
        ):
            yield min(start for start, _ in operand_spans(steps, at, step.argument)), at


def _literal_keys(steps: Sequence[Instruction]) -> Iterator[int]:
    """Yield the instructions that load the word in ``{"data": x}`` or ``"data" in x``."""
    for at, step in enumerate(steps):
        pairs = {"CONTAINS_OP": 1, "BUILD_MAP": step.argument}.get(step.name, 0)
        for start, end in list(operand_spans(steps, at, 2 * pairs))[1::2]:
            if end - start == 1 and _is_word(steps[start]) and "/" not in steps[start].argument:
                yield start


def _is_word(step: Instruction) -> bool:
    is_text = step.name == "LOAD_CONST" and type(step.argument) is str
    return is_text and bool(re.search(r"\w", step.argument))


def _arguments_of_joins(steps: Sequence[Instruction]) -> Iterator[int]:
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
