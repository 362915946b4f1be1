"""Tells from bytecode whether code reads a folder's name, as ``Path(__file__).parent.name`` does.

Keys have the paths in a checkout in relative form, so that colleagues share results. That is wrong
for such code, whose result differs in a copy of the project.

The *depth* of a path is the number of its segments below the folder: 0 for the folder itself, and 1
for a file in it. We follow each path through the variables that it is assigned to. Variables of the
same name are taken for one, which can only cause a needless miss.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple

from .bytecode import analyze
from .instructions import MAX_CODES, Instruction, instructions_of, operand_spans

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


class _Flow(NamedTuple):
    """Where the path in a variable goes. ``root = file.parent`` goes one level up, into ``root``.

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


class _Conversion(NamedTuple):
    """An expression that turns a path into another, such as ``.parent`` or ``abspath(...)``.

    Attributes:
        end_index: The index of the instruction that leaves the new path on the stack.
    """

    end_index: int
    levels_up: int


def reads_folder_name(codes: Sequence[CodeType], depths: Mapping[Variable, int]) -> bool:
    """Return whether code may read the name of a folder, or of one above it.

    This follows each path from variable to variable, until the code reads its last segment.

    Args:
        codes: The functions that a call may run.
        depths: The variables that hold a path in the folder, each with the number of levels that
            the path is below the folder.
    """
    lowest_depths = dict(depths)
    pending = list(lowest_depths)
    while pending:
        variable = pending.pop()
        for flow in _flows_from(variable, codes):
            # At depth 0, the path is the folder itself, or one above it.
            depth = max(lowest_depths[variable] - flow.levels_up, 0)

            if flow.target is None:  # the code reads the path's last segment, as with ``.name``
                if depth == 0:
                    return True
                continue

            # The path goes into another variable. Follow it, unless we have already done so with
            # a path that was at least as close to the folder.
            if depth < lowest_depths.get(flow.target, ANY_DEPTH):
                lowest_depths[flow.target] = depth
                pending.append(flow.target)
    return False


def name_in_calls(code: CodeType) -> str:
    """Return the name by which a function is called. For ``__init__``, that is its class's."""
    return code.co_qualname.removesuffix(".__init__").rpartition(".")[2]


def _flows_from(variable: Variable, codes: Sequence[CodeType]) -> Iterator[_Flow]:
    """Yield each place to which these functions pass the path in a variable."""
    for code in codes:
        # Most functions do not mention the variable, and need not be examined.
        if variable.function is None:
            is_mentioned = variable.name in analyze(code).names_read.union(code.co_freevars)
        else:
            is_mentioned = variable.function == name_in_calls(code)
        if is_mentioned:
            yield from (flow for flow in _flows_in(code, code) if flow.source == variable)


@lru_cache(MAX_CODES)
def _flows_in(code: CodeType, function: CodeType) -> tuple[_Flow, ...]:
    """Return what happens to each value that is loaded by ``code``, a part of ``function``."""
    flows = list(_PathTracer(code, function).trace())
    for constant in code.co_consts:
        if type(constant) is CodeType:
            flows += _flows_in(constant, function)
    return tuple(flows)


class _PathTracer:
    """Follows each value that some code loads, as if it were a path.

    The methods take the index of the instruction that leaves the value on the stack.
    """

    def __init__(self, code: CodeType, function: CodeType) -> None:
        self._function = function
        self._function_name = name_in_calls(function)
        self._instructions = list(_with_plain_calls(instructions_of(code)))
        self._arguments_by_index = dict(self._find_arguments())

    def trace(self) -> Iterator[_Flow]:
        """Yield all flows in the code, treating each variable as if it held a path."""
        # We do not match arguments to parameters, so any argument may flow into any parameter.
        any_argument = Variable(_PARAMETERS, self._function_name)
        for parameter in self._function.co_varnames[: self._function.co_argcount]:
            yield _Flow(any_argument, levels_up=0, target=Variable(parameter, self._function_name))

        for index, instruction in enumerate(self._instructions):
            loads_name = instruction.name.startswith("LOAD_") and instruction.name != "LOAD_CONST"
            if not loads_name:
                continue

            source = self._variable_of(instruction)
            match self._instructions_after(index):
                case [("CALL", 0), *_]:  # ``source()`` may return a path, as ``Path.cwd()`` does
                    call_index = index + 1
                    yield from self._follow(source, call_index)
                case [("GET_ITER", _), ("FOR_ITER", _), *_] | [_, ("BINARY_OP", "[]"), *_]:
                    # In ``for x in source`` or ``source[key]``, an item may be the path. In both,
                    # the second of the following instructions produces that item.
                    item_index = index + 2
                    yield from self._follow(source._replace(is_container=True), item_index)
                    yield from self._follow(source, index)
                case _:
                    yield from self._follow(source, index)

    def _follow(self, source: Variable, index: int) -> Iterator[_Flow]:
        """Yield where the path that the instruction at ``index`` loads ends up, if anywhere.

        For ``root = Path(source).parent``, it goes one level up, and then into ``root``.
        """
        levels_up = 0
        while (conversion := self._find_conversion(index)) is not None:
            index = conversion.end_index
            levels_up += conversion.levels_up

        segments_read = self._count_segments_read(index)
        if segments_read:
            # Reading two segments reveals as much as going up once and reading one.
            yield _Flow(source, levels_up + segments_read - 1, target=None)
            return

        target = self._find_target(index)
        if target is not None:
            yield _Flow(source, levels_up, target)

    def _find_conversion(self, index: int) -> _Conversion | None:
        """Recognize an expression like ``path.parent`` that converts the path at ``index``.

        Return the index of the expression's last instruction, and how many directories it goes up.
        Return None if the code does something else with the path.
        """
        argument = self._arguments_by_index.get(index)
        if argument is not None and argument.is_only_one:
            if argument.function in _SAME_PATH:  # such as ``abspath(path)``
                return _Conversion(argument.call_index, levels_up=0)
            if argument.function == "dirname":
                return _Conversion(argument.call_index, levels_up=1)

        match self._instructions_after(index):
            case [("LOAD_ATTR", "parent"), *_]:
                return _Conversion(index + 1, levels_up=1)  # path.parent
            case [("LOAD_ATTR", "parents"), ("LOAD_CONST", int(number)), ("BINARY_OP", "[]"), *_]:
                return _Conversion(index + 3, levels_up=number + 1)  # path.parents[1]
            case [("LOAD_CONST", ".."), ("BINARY_OP", "/"), *_]:
                return _Conversion(index + 2, levels_up=1)  # path / ".."
            case [("LOAD_ATTR", name), ("CALL", 0), *_] if name in _SAME_PATH:
                return _Conversion(index + 2, levels_up=0)  # path.resolve()
            case [("LOAD_ATTR", "rstrip"), _, ("CALL", 1), *_]:
                return _Conversion(index + 3, levels_up=0)  # path.rstrip("/")
        return None

    def _count_segments_read(self, index: int) -> int:
        """Return how many segments at the end of the path at ``index`` the code may read as text.

        A search in the path is taken to read two: the name of a file, and that of its folder.
        """
        argument = self._arguments_by_index.get(index)
        if argument is not None:
            if argument.function in _SEARCHES:
                return 2  # re.search(pattern, path)
            if argument.is_only_one and argument.function in _LAST_SEGMENT:
                return 1  # basename(path)
            return 0

        match self._instructions_after(index):
            case [("LOAD_ATTR", "parts"), ("LOAD_CONST", int(number)), *_] if number < 0:
                return -number  # path.parts[-2]
            case [("LOAD_ATTR", "parts"), *_]:
                return ANY_DEPTH
            case [("LOAD_ATTR", "split"), ("LOAD_CONST", "/"), _, ("LOAD_CONST", int(number))]:
                return -number if number < 0 else ANY_DEPTH  # path.split("/")[-2]
            case [("LOAD_ATTR", name), *_] if name in _LAST_SEGMENT:
                return 1  # path.name
            case [("CONTAINS_OP", _), *_]:
                return 2  # "test" in path
            case [("LOAD_CONST", slice()), *_] | [_, _, ("BUILD_SLICE" | "BINARY_SLICE", _), *_]:
                return 1  # path[-4:]
        return 0

    def _find_target(self, index: int) -> Variable | None:
        """Return the variable that receives the path at ``index``, if any.

        A returned path is treated as a variable that has the name of the function.
        """
        if index in self._arguments_by_index:  # load(path)
            return Variable(_PARAMETERS, self._arguments_by_index[index].function)

        match self._instructions_after(index):
            case [("STORE_FAST" | "STORE_DEREF" | "STORE_GLOBAL", _), *_]:  # root = path
                return self._variable_of(self._instructions[index + 1])
            case [("LOAD_FAST", _), ("STORE_ATTR", name), *_]:  # self.root = path
                return Variable(name)
            case [("RETURN_VALUE", _), *_]:  # return path
                return Variable(self._function_name)
        return None

    def _variable_of(self, instruction: Instruction) -> Variable:
        name = str(instruction.argument)
        is_local = instruction.name.endswith(("_FAST", "_DEREF"))
        if is_local and name not in self._function.co_freevars:
            return Variable(name, self._function_name)
        return Variable(name)

    def _instructions_after(self, index: int) -> list[tuple[str, Any]]:
        """Return the name and argument of the next four instructions, for a ``match``."""
        return [(op.name, op.argument) for op in self._instructions[index + 1 : index + 5]]

    def _find_arguments(self) -> Iterator[tuple[int, _Argument]]:
        """Yield each argument of each call, with the index of the argument's last instruction."""
        for index, call in enumerate(self._instructions):
            if call.name not in ("CALL", "CALL_KW") or not call.argument:
                continue

            operand_count = call.argument
            if call.name == "CALL_KW":
                operand_count += 1  # for the tuple of the keywords

            # Each operand is a range of instructions, and they are listed from last to first.
            spans = list(operand_spans(self._instructions, index, operand_count))
            first_operand = spans[-1]
            load_of_function = self._instructions[first_operand.start - 1]
            argument = _Argument(
                function=str(load_of_function.argument),
                call_index=index,
                is_only_one=operand_count == 1,
            )
            for span in spans:
                yield span.end - 1, argument


def _with_plain_calls(instructions: Iterator[Instruction]) -> Iterator[Instruction]:
    """Merge the instructions that prepare a call before Python 3.13 into the call itself."""
    dropped_effect = 0
    for instruction in instructions:
        if instruction.name in ("PRECALL", "KW_NAMES"):
            dropped_effect += instruction.stack_effect or 0
        elif instruction.name == "CALL":
            yield instruction._replace(
                stack_effect=(instruction.stack_effect or 0) + dropped_effect
            )
            dropped_effect = 0
        else:
            yield instruction
