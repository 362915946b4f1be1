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

_KEEP_SAME_PATH = frozenset(
    (
        *("Path", "PurePath", "str", "fspath", "abspath", "realpath", "normpath", "expanduser"),
        *("resolve", "absolute", "as_posix", "lower", "rstrip"),
    )
)
_READ_LAST_SEGMENT = frozenset(
    (
        *("name", "stem", "suffix", "suffixes", "basename", "split", "rsplit", "partition"),
        *("rpartition", "endswith", "find", "rfind", "index", "encode", "parts"),
    )
)
_SEARCHES = frozenset(("search", "match", "fullmatch", "findall"))
_SEGMENTS_IN_SEARCH = 2  # a text search is assumed to see the file's name, and that of its folder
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


class _PathUse(NamedTuple):
    """Where the path in a variable goes. ``root = file.parent`` goes one level up, into ``root``.

    Attributes:
        target: The variable that gets the path. With None, the code reads its last segment.
    """

    source: Variable
    levels_up: int
    target: Variable | None

    def depth_reached_from(self, source_depth: int) -> int:
        """Return the new path's depth. A folder above ours gets 0, since its name matters too."""
        return max(source_depth - self.levels_up, 0)


class _Call(NamedTuple):
    """A call that is given a path: the function's name, and the calling instruction's index."""

    function: str
    call_index: int
    has_one_argument: bool

    def count_segments_read(self) -> int:
        """Return how many segments at the end of the path the function may read as text."""
        if self.function in _SEARCHES:
            return _SEGMENTS_IN_SEARCH  # re.search(pattern, path)
        if self.has_one_argument and self.function in _READ_LAST_SEGMENT:
            return 1  # basename(path)
        return 0


class _Conversion(NamedTuple):
    """An expression that turns a path into another, such as ``.parent`` or ``abspath(...)``.

    Attributes:
        end_index: The index of the instruction that leaves the new path on the stack.
    """

    end_index: int
    levels_up: int


def reads_folder_name(codes: Sequence[CodeType], depths: Mapping[Variable, int]) -> bool:
    """Return whether code may read the name of a certain folder, or of a folder above it.

    Say that ``file`` is "app/a.csv", which has the *depth* 1 below the folder "app". After
    ``root = file.parent``, the variable ``root`` has the depth 0. So ``root.name`` reads the
    folder's name, while ``file.name`` does not. We follow each path from variable to variable in
    this way.

    Args:
        codes: The functions to examine.
        depths: The variables that are known to hold a path in the folder, each with its depth.
    """
    lowest_depths = dict(depths)
    variables_to_follow = list(lowest_depths)
    while variables_to_follow:
        variable = variables_to_follow.pop()
        for use in _uses_of_path_in(variable, codes):
            depth = use.depth_reached_from(lowest_depths[variable])
            reads_last_segment = use.target is None
            if reads_last_segment and depth == 0:
                return True

            # Follow a variable again only if it now gets a path that is closer to the folder.
            if use.target is not None and depth < lowest_depths.get(use.target, ANY_DEPTH):
                lowest_depths[use.target] = depth
                variables_to_follow.append(use.target)
    return False


def name_in_calls(code: CodeType) -> str:
    """Return the name by which a function is called. For ``__init__``, that is its class's."""
    return code.co_qualname.removesuffix(".__init__").rpartition(".")[2]


def _uses_of_path_in(variable: Variable, codes: Sequence[CodeType]) -> Iterator[_PathUse]:
    """Yield each place to which these functions pass the path in a variable."""
    for code in codes:
        # Most functions do not mention the variable, and need not be examined.
        if variable.function is None:
            is_mentioned = variable.name in analyze(code).names_read.union(code.co_freevars)
        else:
            is_mentioned = variable.function == name_in_calls(code)
        if is_mentioned:
            yield from (use for use in _path_uses_in(code, code) if use.source == variable)


@lru_cache(MAX_CODES)
def _path_uses_in(code: CodeType, function: CodeType) -> tuple[_PathUse, ...]:
    """Return what happens to each value that is loaded by ``code``, a part of ``function``."""
    path_uses = list(_PathTracer(code, function).trace())
    for constant in code.co_consts:
        if type(constant) is CodeType:
            path_uses += _path_uses_in(constant, function)
    return tuple(path_uses)


class _PathTracer:
    """Follows each value that some code loads, as if it were a path.

    The methods take the index of the instruction that leaves the value on the stack.
    """

    def __init__(self, code: CodeType, function: CodeType) -> None:
        self._function = function
        self._function_name = name_in_calls(function)
        self._instructions = list(instructions_of(code))
        self._calls_by_argument_index = dict(self._find_arguments())

    def trace(self) -> Iterator[_PathUse]:
        """Yield what the code does with each variable, assuming that the variable holds a path.

        For ``root = file.parent``, the result says that ``file`` goes one level up, and into
        ``root``.
        """
        # A path that a caller passes to this function may arrive in any of its parameters.
        any_argument = Variable(_PARAMETERS, self._function_name)
        for name in self._function.co_varnames[: self._function.co_argcount]:
            yield _PathUse(any_argument, levels_up=0, target=Variable(name, self._function_name))

        for index, instruction in enumerate(self._instructions):
            loads_name = instruction.name.startswith("LOAD_") and instruction.name != "LOAD_CONST"
            if loads_name:
                yield from self._trace_variable(self._variable_of(instruction), load_index=index)

    def _trace_variable(self, variable: Variable, load_index: int) -> Iterator[_PathUse]:
        """Yield what the code does with a variable that the instruction at ``load_index`` loads.

        The path may be the variable's value, the result of calling it, or one of its items.
        """
        match self._instructions_after(load_index):
            case [("CALL", 0), *_]:  # it may return a path, like `Path.cwd`
                call_index = load_index + 1
                yield from self._trace_path(variable, call_index)
                return
            case [("GET_ITER", _), ("FOR_ITER", _), *_] | [_, ("BINARY_OP", "[]"), *_]:
                # In ``for item in value`` and ``value[key]``, it may hold a list of paths.
                item_index = load_index + 2
                yield from self._trace_path(variable._replace(is_container=True), item_index)
        yield from self._trace_path(variable, load_index)

    def _trace_path(self, source: Variable, index: int) -> Iterator[_PathUse]:
        """Yield what becomes of the path in ``source``, which the instruction at ``index`` loads.

        The code may first go up some folders, as with ``.parent``. It may then read a folder's
        name, as with ``.name``, or store the path in another variable. Otherwise nothing is
        yielded.
        """
        end_index, levels_up = self._follow_conversions(index)

        segments_read = self._count_segments_read(end_index)
        if segments_read:
            # ``path.parts[-2]`` reads the same name as ``path.parent.name``, one level further up.
            levels_up += segments_read - 1
            yield _PathUse(source, levels_up, target=None)
            return

        receiving_variable = self._find_receiving_variable(end_index)
        if receiving_variable is not None:
            yield _PathUse(source, levels_up, target=receiving_variable)

    def _follow_conversions(self, index: int) -> _Conversion:
        """Combine a chain of conversions, such as ``Path(x).parent.parent``, into a single one."""
        levels_up = 0
        while (conversion := self._find_conversion(index)) is not None:
            index = conversion.end_index
            levels_up += conversion.levels_up
        return _Conversion(end_index=index, levels_up=levels_up)

    def _find_conversion(self, index: int) -> _Conversion | None:
        """Recognize an expression that turns the path loaded at ``index`` into another path."""
        # The path may be passed to a function, as in ``abspath(path)`` or ``dirname(path)``.
        call = self._calls_by_argument_index.get(index)
        if call is not None and call.has_one_argument:
            if call.function in _KEEP_SAME_PATH:
                return _Conversion(call.call_index, levels_up=0)
            if call.function == "dirname":
                return _Conversion(call.call_index, levels_up=1)

        # Or the conversion is written after the path, as in ``path.parent``.
        # In each case, the expression ends with the last instruction that the pattern lists.
        match self._instructions_after(index):
            case [("LOAD_ATTR", "parent"), *_]:
                return _Conversion(index + 1, levels_up=1)  # path.parent
            case [("LOAD_ATTR", "parents"), ("LOAD_CONST", int(number)), ("BINARY_OP", "[]"), *_]:
                return _Conversion(index + 3, levels_up=number + 1)  # parents[0] is the parent
            case [("LOAD_CONST", ".."), ("BINARY_OP", "/"), *_]:
                return _Conversion(index + 2, levels_up=1)  # path / ".."
            case [("LOAD_ATTR", name), ("CALL", 0), *_] if name in _KEEP_SAME_PATH:
                return _Conversion(index + 2, levels_up=0)  # path.resolve()
            case [("LOAD_ATTR", "rstrip"), _, ("CALL", 1), *_]:
                return _Conversion(index + 3, levels_up=0)  # path.rstrip("/")
        return None

    def _count_segments_read(self, index: int) -> int:
        """Return how many segments, counted from the end of a path, the code may read as text.

        The instruction at ``index`` loads the path. For "app/data/a.csv", ``path.name`` reads
        "a.csv", so the result is 1. ``path.parts[-2]`` reads "data", so the result is 2. The result
        is `ANY_DEPTH` if the code may read any segment, and 0 if it reads none.
        """
        call = self._calls_by_argument_index.get(index)
        if call is not None:
            return call.count_segments_read()

        match self._instructions_after(index):
            case [("LOAD_ATTR", "parts"), ("LOAD_CONST", int(number)), *_] if number < 0:
                return -number  # path.parts[-2]
            case [("LOAD_ATTR", "parts"), *_]:
                return ANY_DEPTH  # path.parts
            case [("LOAD_ATTR", "split"), ("LOAD_CONST", "/"), _, ("LOAD_CONST", int(number))]:
                return -number if number < 0 else ANY_DEPTH  # path.split("/")[-2]
            case [("LOAD_ATTR", name), *_] if name in _READ_LAST_SEGMENT:
                return 1  # path.name
            case [("CONTAINS_OP", _), *_]:
                return _SEGMENTS_IN_SEARCH  # "test" in path
            case [("LOAD_CONST", slice()), *_] | [_, _, ("BUILD_SLICE" | "BINARY_SLICE", _), *_]:
                return 1  # path[-4:]
        return 0

    def _find_receiving_variable(self, index: int) -> Variable | None:
        """Return the variable in which the code stores a path, if any.

        The instruction at ``index`` loads the path. Passing the path to a function counts as
        storing it in that function's parameters. Returning it counts as storing it under the
        function's name.
        """
        if index in self._calls_by_argument_index:  # load(path)
            call = self._calls_by_argument_index[index]
            return Variable(_PARAMETERS, call.function)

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

    def _find_arguments(self) -> Iterator[tuple[int, _Call]]:
        """Yield the index of each argument's last instruction, with the call that gets it.

        ``f(a, b.c)`` compiles to: load f, load a, load b, load c, CALL 2. The last instructions of
        its arguments are "load a" and "load c".
        """
        for index, instruction in enumerate(self._instructions):
            argument_count = _count_arguments(instruction)
            if argument_count == 0:
                continue

            arguments = list(operand_spans(self._instructions, index, argument_count))

            # The called function is loaded right before its arguments.
            start_of_arguments = min(argument.start for argument in arguments)
            function_name = str(self._instructions[start_of_arguments - 1].argument)

            call = _Call(function_name, call_index=index, has_one_argument=argument_count == 1)
            for argument in arguments:
                last_instruction_index = argument.end - 1
                yield last_instruction_index, call


def _count_arguments(instruction: Instruction) -> int:
    """Return how many arguments an instruction passes to a function; 0 if it is not a call."""
    if instruction.name not in ("CALL", "CALL_KW") or not instruction.argument:
        return 0
    count: int = instruction.argument
    if instruction.name == "CALL_KW":
        count += 1  # the names of the keywords are passed as a further argument
    return count
