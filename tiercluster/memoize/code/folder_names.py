"""Reads bytecode to tell whether code uses the name of a folder, and not only the files in it.

Keys have the paths in a checkout in relative form, so that colleagues share results. That is wrong
for code such as ``Path(__file__).parent.name``, whose result differs in a copy of the project.

The *depth* of a path is the number of its segments below the folder: 0 for the folder itself, and 1
for a file in it. We follow each path through the variables that it is assigned to. Variables of the
same name are taken for one, which can only cause a needless miss.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple

from .bytecode import MAX_CODES, Instruction, analyze, instructions_of, operand_spans

ANY_DEPTH: Final = 1000

_SAME_PATH = frozenset(
    (
        *("Path", "PurePath", "str", "fspath", "abspath", "realpath", "normpath", "expanduser"),
        *("resolve", "absolute", "as_posix", "lower", "rstrip"),
    )
)
_LAST_SEGMENT = frozenset(
    (
        *("name", "stem", "suffix", "suffixes", "basename", "split", "rsplit", "partition"),
        *("rpartition", "endswith", "find", "rfind", "index", "encode", "parts"),
    )
)
_SEARCHES = frozenset(("search", "match", "fullmatch", "findall"))
_PARAMETERS = "*"  # stands for any parameter of a function


class Variable(NamedTuple):
    """A name that may hold a path.

    Attributes:
        name: That of a variable or an attribute, or of a function that returns the path.
        function: The function that the name is local to, if any.
        is_container: The path is not the value itself, but one of its items.
    """

    name: str
    function: str | None = None
    is_container: bool = False


class _Step(NamedTuple):
    """What code does with the path in a variable, after going up some levels from it.

    Attributes:
        target: The variable that gets the path. With None, the code reads its last segment.
    """

    source: Variable
    levels_up: int
    target: Variable | None


class _Argument(NamedTuple):
    """An argument of a call: the function's name, and the index of the calling instruction."""

    function: str
    call_index: int
    is_only_one: bool


def reads_folder_name(codes: Sequence[CodeType], depths: Mapping[Variable, int]) -> bool:
    """Return whether code may read the name of a folder, or of one above it.

    Args:
        codes: The functions that a call may run.
        depths: The variables that hold a path in the folder, each with the path's depth.
    """
    known = dict(depths)
    pending = list(known)
    while pending:
        variable = pending.pop()
        for step in _steps_from(variable, codes):
            depth = known[variable] - step.levels_up
            if step.target is None:
                if depth <= 0:
                    return True
            elif max(depth, 0) < known.get(step.target, ANY_DEPTH):
                known[step.target] = max(depth, 0)
                pending.append(step.target)
    return False


def name_in_calls(code: CodeType) -> str:
    """Return the name by which a function is called. For ``__init__``, that is its class's."""
    return code.co_qualname.removesuffix(".__init__").rpartition(".")[2]


def _steps_from(variable: Variable, codes: Sequence[CodeType]) -> Iterator[_Step]:
    for code in codes:
        # Most functions do not mention the variable, and need not be examined.
        if variable.function is None:
            is_mentioned = variable.name in analyze(code).names_read.union(code.co_freevars)
        else:
            is_mentioned = variable.function == name_in_calls(code)
        if is_mentioned:
            yield from (step for step in _steps_in(code, code) if step.source == variable)


@lru_cache(MAX_CODES)
def _steps_in(code: CodeType, function: CodeType) -> tuple[_Step, ...]:
    """Return what happens to each value that is loaded by ``code``, a part of ``function``."""
    steps = list(_PathTracer(code, function).trace())
    for constant in code.co_consts:
        if type(constant) is CodeType:
            steps += _steps_in(constant, function)
    return tuple(steps)


class _PathTracer:
    """Follows each value that some code loads, as if it were a path.

    The methods take the index of the instruction that leaves the value on the stack.
    """

    def __init__(self, code: CodeType, function: CodeType) -> None:
        self._function = function
        self._name = name_in_calls(function)
        self._instructions = list(_with_plain_calls(instructions_of(code)))
        self._arguments = dict(self._find_arguments())

    def trace(self) -> Iterator[_Step]:
        parameters = self._function.co_varnames[: self._function.co_argcount]
        for parameter in parameters:
            yield _Step(Variable(_PARAMETERS, self._name), 0, Variable(parameter, self._name))

        for index, instruction in enumerate(self._instructions):
            if not instruction.name.startswith("LOAD_") or instruction.name == "LOAD_CONST":
                continue
            source = self._variable_of(instruction)
            match self._following(index):
                case [("CALL", 0), *_]:  # as in ``Path.cwd()``
                    yield from self._follow(source, index + 1)
                case [("GET_ITER", _), ("FOR_ITER", _), *_] | [_, ("BINARY_OP", "[]"), *_]:
                    yield from self._follow(source._replace(is_container=True), index + 2)
                    yield from self._follow(source, index)
                case _:
                    yield from self._follow(source, index)

    def _follow(self, source: Variable, index: int) -> Iterator[_Step]:
        levels_up = 0
        while (conversion := self._find_conversion(index)) is not None:
            index, levels = conversion
            levels_up += levels

        segments_read = self._count_segments_read(index)
        if segments_read:
            yield _Step(source, levels_up + segments_read - 1, target=None)
        elif (target := self._find_target(index)) is not None:
            yield _Step(source, levels_up, target)

    def _find_conversion(self, index: int) -> tuple[int, int] | None:
        """If the path is turned into another, return where that ends, and how far up it leads."""
        argument = self._arguments.get(index)
        if argument is not None and argument.is_only_one:
            if argument.function in _SAME_PATH:
                return argument.call_index, 0
            if argument.function == "dirname":
                return argument.call_index, 1

        match self._following(index):
            case [("LOAD_ATTR", "parent"), *_]:
                return index + 1, 1
            case [("LOAD_ATTR", "parents"), ("LOAD_CONST", int(number)), ("BINARY_OP", "[]"), *_]:
                return index + 3, number + 1
            case [("LOAD_CONST", ".."), ("BINARY_OP", "/"), *_]:
                return index + 2, 1
            case [("LOAD_ATTR", name), ("CALL", 0), *_] if name in _SAME_PATH:
                return index + 2, 0
            case [("LOAD_ATTR", "rstrip"), _, ("CALL", 1), *_]:
                return index + 3, 0
        return None

    def _count_segments_read(self, index: int) -> int:
        """Return how many segments at the end of the path the code may read as text."""
        argument = self._arguments.get(index)
        if argument is not None and argument.function in _SEARCHES:
            return 2
        if argument is not None:
            return 1 if argument.is_only_one and argument.function in _LAST_SEGMENT else 0

        match self._following(index):
            case [("LOAD_ATTR", "parts"), ("LOAD_CONST", int(number)), *_] if number < 0:
                return -number
            case [("LOAD_ATTR", "parts"), *_]:
                return ANY_DEPTH
            case [("LOAD_ATTR", "split"), ("LOAD_CONST", "/"), _, ("LOAD_CONST", int(number))]:
                return -number if number < 0 else ANY_DEPTH
            case [("LOAD_ATTR", name), *_] if name in _LAST_SEGMENT:
                return 1
            case [("CONTAINS_OP", _), *_]:
                return 2
            case [("LOAD_CONST", slice()), *_] | [_, _, ("BUILD_SLICE" | "BINARY_SLICE", _), *_]:
                return 1
        return 0

    def _find_target(self, index: int) -> Variable | None:
        """Return the variable that the path is assigned or passed to, or the returning function."""
        if index in self._arguments:
            return Variable(_PARAMETERS, self._arguments[index].function)

        match self._following(index):
            case [("STORE_FAST" | "STORE_DEREF" | "STORE_GLOBAL", _), *_]:
                return self._variable_of(self._instructions[index + 1])
            case [("LOAD_FAST", _), ("STORE_ATTR", name), *_]:
                return Variable(name)
            case [("RETURN_VALUE", _), *_]:
                return Variable(self._name)
        return None

    def _variable_of(self, instruction: Instruction) -> Variable:
        name = str(instruction.argument)
        is_local = instruction.name.endswith(("_FAST", "_DEREF"))
        if is_local and name not in self._function.co_freevars:
            return Variable(name, self._name)
        return Variable(name)

    def _following(self, index: int) -> list[tuple[str, Any]]:
        return [(each.name, each.argument) for each in self._instructions[index + 1 : index + 5]]

    def _find_arguments(self) -> Iterator[tuple[int, _Argument]]:
        """Yield the index at which each argument of a call ends, with the facts about that call."""
        for index, call in enumerate(self._instructions):
            if call.name not in ("CALL", "CALL_KW") or not call.argument:
                continue
            count = call.argument + 1 if call.name == "CALL_KW" else call.argument  # with the names
            spans = list(operand_spans(self._instructions, index, count))
            function = str(self._instructions[spans[-1].start - 1].argument)
            for span in spans:
                yield span.end - 1, _Argument(function, index, is_only_one=count == 1)


def _with_plain_calls(instructions: Iterator[Instruction]) -> Iterator[Instruction]:
    """Merge the instructions that prepare a call before Python 3.13 into the call itself."""
    dropped_effect = 0
    for instruction in instructions:
        if instruction.name in ("PRECALL", "KW_NAMES"):
            dropped_effect += instruction.effect or 0
        elif instruction.name == "CALL":
            yield instruction._replace(effect=(instruction.effect or 0) + dropped_effect)
            dropped_effect = 0
        else:
            yield instruction
