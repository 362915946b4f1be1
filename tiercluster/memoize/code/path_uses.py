"""Tells from bytecode whether a string is used as a whole path, or only as the start of one.

``load(DATA)`` may read all of a folder. ``load(DATA / "a.csv")`` names only one file, like
``load("data/a.csv")``, and ``reply["data"]`` names nothing. Any use that is not recognized here may
mean the whole folder, so a gap in this analysis can only cause a needless miss.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import lru_cache
from types import CodeType
from typing import Any, NamedTuple

from .instructions import (
    MAX_CODES,
    SUBSCRIPT,
    Instruction,
    Span,
    instructions_of,
    operand_spans,
    unassigned_parameters,
)
from .strings import indexes_of_f_string_text

_NAME_LOADS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR")
# These use the preceding value as a key, as a keyword's name or for a comparison.
_KEY_CONSUMERS = ("STORE_SUBSCR", "COMPARE_OP", "CALL_KW")
# These methods of `Path` do not read the files in a directory.
_DIRECTORY_METHODS = ("glob", "rglob", "mkdir")
_DIVIDE = ("BINARY_OP", "/")
_FILE_NAME = re.compile(r"/?[A-Za-z][\w/-]*\.\w+")


class StringLiteral(NamedTuple):
    """A string constant in code, as opposed to the name of a variable or attribute."""

    text: str


Source = StringLiteral | str  # what an instruction loads: a literal, or a variable or attribute


class Role(IntEnum):
    """What code does with a string. The greater a role, the more of a folder it may read."""

    PARTIAL = 1  # a key, or the start of a path whose next segment is known
    JOINED = 2  # an operand of ``/``, `Path` or `os.path.join`, whose result the run shows
    WHOLE = 3  # anything else


class _Use(NamedTuple):
    """One use of a literal, variable or attribute."""

    source: Source
    role: Role


class _Load(NamedTuple):
    """A value that code loads, such as the ``"data"`` in ``ROOT / "data"``.

    Attributes:
        start: The index of the instruction that loads the value.
        end: The index of the instruction that completes its path, here the ``/``.
    """

    source: Source
    start: int
    end: int


def find_roles(
    codes: Iterable[CodeType], function_code: CodeType | None, name_parameters: frozenset[str]
) -> dict[Source, Role]:
    """Return the greatest role of each literal, variable and attribute that the code uses.

    Args:
        codes: The code that a call may run.
        function_code: The code of the cached function.
        name_parameters: Its parameters that hold the name of a file or folder, as a literal would.
    """
    roles: dict[Source, Role] = {}
    for code in codes:
        own_name_parameters = name_parameters if code is function_code else frozenset()
        for source, role in _uses_in(code, own_name_parameters):
            roles[source] = max(role, roles.get(source, role))
    return roles


@lru_cache(MAX_CODES)
def replacements_in(code: CodeType) -> tuple[tuple[str, str], ...]:
    """Return the literal arguments of each call such as ``path.replace("images", "masks")``."""
    in_nested_code = [pair for nested in _nested_codes(code) for pair in replacements_in(nested)]
    return (*in_nested_code, *_own_replacements(code))


def _own_replacements(code: CodeType) -> Iterator[tuple[str, str]]:
    """Yield the literal arguments of each call of ``replace``, except in nested functions."""
    if "replace" not in code.co_names:
        return

    operations = [_operation_of(instruction) for instruction in instructions_of(code)]
    for index in range(len(operations)):
        match operations[index : index + 3]:
            case [("LOAD_ATTR", "replace"), ("LOAD_CONST", str(old)), ("LOAD_CONST", str(new))]:
                yield old, new


def _nested_codes(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if type(constant) is CodeType]


def _operation_of(instruction: Instruction) -> tuple[str, Any]:
    return instruction.name, instruction.argument


@lru_cache(MAX_CODES)
def _uses_in(code: CodeType, name_parameters: frozenset[str]) -> frozenset[_Use]:
    """Classify each use of a string or variable in a function, and in the functions inside it."""
    instructions = list(instructions_of(code))
    unchanged_parameters = name_parameters & unassigned_parameters(code, instructions)

    uses = set(_UseClassifier(instructions, unchanged_parameters).classify())
    for nested in _nested_codes(code):
        uses |= _uses_in(nested, frozenset())
    return frozenset(uses)


class _UseClassifier:
    """Decides for each value that one function loads whether it may be used as a complete path.

    The methods take the index of the instruction that leaves the value on the stack.
    """

    def __init__(
        self, instructions: Sequence[Instruction], file_name_parameters: Collection[str]
    ) -> None:
        """Find in advance which of a function's instructions load file names, dict keys and paths.

        Args:
            instructions: The function's bytecode.
            file_name_parameters: Its parameters that hold the name of a file, like ``name`` in
                ``DATA / name``.
        """
        self._instructions = instructions
        self._file_name_parameters = file_name_parameters
        self._dict_key_indexes = set(_indexes_of_literal_keys(instructions))
        self._file_name_end_by_start = dict(_spans_of_literal_names(instructions))

        # The instructions that compute the arguments of ``Path(...)`` and ``os.path.join(...)``.
        joins = list(_arguments_of_joins(instructions))
        self._join_argument_indexes = {index for arguments in joins for index in arguments}
        self._plain_join_argument_indexes = set(_indexes_of_plain_arguments(instructions, joins))

    def classify(self) -> Iterator[_Use]:
        """Yield each string, variable and attribute in the code, with its role in a path.

        If the value names a folder, the role tells how much of that folder the code may read:

        - PARTIAL, as in ``reply["data"]`` or ``DATA / "a.csv"``: nothing, or only one file.
        - JOINED, as in ``ROOT / "data"``: whatever the code then does with the joined path.
        - WHOLE, as in ``load("data")``: possibly everything.
        """
        loads = []
        for index, instruction in enumerate(self._instructions):
            for source in _sources_loaded_by(instruction):
                loads.append(_Load(source, start=index, end=self._end_of_path(index)))

        # "data" is a complete path in ``load("data")``, but only the start of one in
        # ``Path("data", "a.csv")``.
        used_as_whole_path = {load.source for load in loads if self._may_be_whole_path(load.end)}

        for load in loads:
            next_instruction = self._instructions[load.end + 1]
            if next_instruction.name == "STORE_FAST":
                # After ``folder = "data"``, what matters is how the code uses ``folder``.
                may_be_whole_path = next_instruction.argument in used_as_whole_path
            else:
                may_be_whole_path = self._may_be_whole_path(load.end)
            if not may_be_whole_path:
                yield _Use(load.source, Role.PARTIAL)
                continue

            # A value is joined if it is used like ``x`` in ``ROOT / x`` or ``Path(x)``.
            is_after_slash = _operation_of(self._instructions[load.start + 1]) == _DIVIDE
            is_joined = is_after_slash or load.start in self._plain_join_argument_indexes
            yield _Use(load.source, Role.JOINED if is_joined else Role.WHOLE)

    def _end_of_path(self, index: int) -> int:
        """Go from ``x`` to the instruction that completes ``ROOT / x`` or ``Path(x)``, if any."""
        while True:
            following = self._instructions[index + 1]
            completes_join = following.name == "CALL" and index in self._join_argument_indexes
            if _operation_of(following) != _DIVIDE and not completes_join:
                return index
            index += 1

    def _may_be_whole_path(self, index: int) -> bool:
        """Return False if the value at ``index`` is only a key, or the start of a longer path."""
        previous = _operation_of(self._instructions[index - 1])
        following = self._instructions[index + 1]

        if following.name == "LOAD_ATTR":
            return following.argument not in _DIRECTORY_METHODS
        if previous == ("LOAD_ATTR", "makedirs"):
            return False  # the directory is only created, and not read
        if self._is_key(index):
            return False
        return not (self._is_followed_by_name(index) or self._is_followed_by_parameter(index))

    def _is_key(self, index: int) -> bool:
        """Return whether a value is used like the string in ``x["data"]`` or ``x.get("data")``."""
        previous, current, following = (self._instructions[index + step] for step in (-1, 0, 1))
        if following.name in _KEY_CONSUMERS or index in self._dict_key_indexes:
            return True
        if _operation_of(following) == ("BINARY_OP", SUBSCRIPT):
            return True
        return _operation_of(previous) == ("LOAD_ATTR", "get") and current.name == "LOAD_CONST"

    def _is_followed_by_parameter(self, index: int) -> bool:
        """Return whether the folder at ``index`` is joined with a parameter that names a file.

        In ``def load(name): read(DATA / name)``, the code reads only one file in ``DATA``.
        """
        match self._find_appended_segment(index):
            case ("LOAD_FAST" | "LOAD_DEREF", name):
                return name in self._file_name_parameters
        return False

    def _find_appended_segment(self, index: int) -> tuple[str, Any] | None:
        """Return the operation that loads what is appended to the folder at ``index``, if any."""
        following = self._instructions[index + 1 : index + 6]  # the longest pattern below has five
        is_inside_join_call = index in self._join_argument_indexes

        match [_operation_of(instruction) for instruction in following]:
            case [segment, ("BINARY_OP", "/"), *_]:
                return segment  # folder / name
            case [_, ("LOAD_CONST", "/"), segment, _, ("BUILD_STRING", _)]:
                return segment  # f"{folder}/{name}", where each ``_`` formats a field
            case [segment, *rest] if is_inside_join_call and _is_passed_unchanged(rest):
                return segment  # join(folder, name, ...)
        return None

    def _is_followed_by_name(self, index: int) -> bool:
        """Return whether the folder at ``index`` is used like ``x`` in ``x / "a.csv"``."""
        is_field_of_f_string = self._instructions[index + 1].name.startswith("FORMAT")
        if is_field_of_f_string:
            return self._is_folder_in_f_string(index)

        file_name_end = self._file_name_end_by_start.get(index + 1)
        if file_name_end is None:
            return False  # the next value is not a literal file name

        # The code must also join the folder with that file name.
        file_name = self._instructions[file_name_end].argument
        combining_instruction = self._instructions[file_name_end + 1]
        match _operation_of(combining_instruction):
            case "BINARY_OP", "+":  # ``folder + "/a.csv"``
                return bool(_FILE_NAME.fullmatch(str(file_name)))
            case "BINARY_OP", operator:  # ``folder / "a.csv"``
                return bool(operator == "/")
            case _:  # ``os.path.join(folder, "a.csv")``
                return index in self._join_argument_indexes

    def _is_folder_in_f_string(self, index: int) -> bool:
        """Return whether the value at ``index`` is used like ``x`` in ``f"{x}/a.csv"``."""
        start = index
        while self._instructions[start].name == "LOAD_ATTR":  # ``f"{settings.x}/a.csv"``
            start -= 1
        if start not in self._file_name_end_by_start:
            return False  # the value is not at the start of an f-string that names a file

        text_after_field = self._instructions[index + 2].argument  # ``index + 1`` formats the value
        return str(text_after_field).startswith("/")


def _is_passed_unchanged(following_operations: Sequence[tuple[str, Any]]) -> bool:
    """Return whether only plain arguments come between an argument and its call.

    That is so for ``name`` in ``join(x, name, "a")``, but not in ``join(x, name.lower())``.
    """
    for opname, _ in following_operations:
        if opname not in ("LOAD_FAST", "LOAD_CONST"):
            return opname == "CALL"
    return False


def _sources_loaded_by(instruction: Instruction) -> list[Source]:
    """Return the variable, the attribute or the string literals that an instruction loads."""
    if instruction.name in _NAME_LOADS:
        return [instruction.argument]
    if instruction.name != "LOAD_CONST":
        return []

    constant = instruction.argument
    values = constant if type(constant) in (tuple, frozenset) else [constant]
    return [StringLiteral(value) for value in values if type(value) is str]


def _spans_of_literal_names(instructions: Sequence[Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the first and last instruction index of each string that may name a file or folder.

    That is a literal such as ``"data"``, or an f-string with a suffix, such as ``f"{day}.csv"``.
    """
    f_string_text_indexes = set(indexes_of_f_string_text(instructions))
    for index, instruction in enumerate(instructions):
        if _loads_word(instruction) and index not in f_string_text_indexes:
            yield index, index
        elif instruction.name == "BUILD_STRING":
            last_piece = instructions[index - 1]
            if _loads_word(last_piece) and "." in last_piece.argument:
                pieces = operand_spans(instructions, index, instruction.argument)
                yield min(start for start, _ in pieces), index


def _indexes_of_literal_keys(instructions: Sequence[Instruction]) -> Iterator[int]:
    """Yield the index of each instruction that loads a string only to use it as a key.

    The "data" in ``{"data": x}`` or in ``"data" in x`` is a key, and does not name a folder.
    """
    for index in range(len(instructions)):
        for start, end in _key_operands(instructions, index):
            if _is_literal_without_slash(instructions[start:end]):  # with a slash, it may be a path
                yield start


def _key_operands(instructions: Sequence[Instruction], index: int) -> list[Span]:
    """Return the code of each key if the instruction at ``index`` is an ``in`` or builds a dict."""
    instruction = instructions[index]
    if instruction.name == "CONTAINS_OP":
        _container, key = operand_spans(instructions, index, count=2)
        return [key]
    if instruction.name == "BUILD_MAP":
        # The operands are listed from last to first: value, key, value, key and so on.
        operands = list(operand_spans(instructions, index, count=2 * instruction.argument))
        return operands[1::2]
    return []


def _is_literal_without_slash(expression: Sequence[Instruction]) -> bool:
    """Return whether these instructions only load a string such as "data", but not "data/a"."""
    if len(expression) != 1:
        return False
    (load,) = expression
    return _loads_word(load) and "/" not in load.argument


def _loads_word(instruction: Instruction) -> bool:
    """Return whether an instruction loads a string that has at least one letter or digit."""
    is_string = instruction.name == "LOAD_CONST" and type(instruction.argument) is str
    return is_string and bool(re.search(r"\w", instruction.argument))


def _arguments_of_joins(instructions: Sequence[Instruction]) -> Iterator[range]:
    """Yield the range of instructions between the parentheses of each call that joins paths.

    These calls are ``Path(...)``, ``x.joinpath(...)`` and ``os.path.join(...)``.
    """
    for start in range(len(instructions)):
        if _loads_join_function(instructions, start):
            end = _end_of_call(instructions, start)
            if end is not None:
                yield range(start + 1, end)


def _loads_join_function(instructions: Sequence[Instruction], index: int) -> bool:
    """Return whether the instruction at ``index`` loads ``Path``, ``joinpath`` or ``path.join``."""
    if instructions[index].name not in _NAME_LOADS:
        return False
    name = instructions[index].argument
    is_os_path_join = name == "join" and instructions[index - 1].argument == "path"
    return is_os_path_join or name in ("Path", "joinpath")


def _end_of_call(instructions: Sequence[Instruction], load_index: int) -> int | None:
    """Return the index of the instruction that calls, or else consumes, a function just loaded."""
    # The arguments are pushed on the stack, and the call pops them again.
    values_pushed = 0
    for index in range(load_index + 1, len(instructions)):
        values_pushed += instructions[index].stack_effect or 0
        is_closing_call = values_pushed == 0 and instructions[index].name == "CALL"
        has_popped_function = values_pushed < 0
        if is_closing_call or has_popped_function:
            return index
    return None


def _indexes_of_plain_arguments(
    instructions: Sequence[Instruction], calls: Iterable[range]
) -> Iterator[int]:
    """Yield the indexes of the instructions in those arguments that contain no further call.

    In ``Path(ROOT, download(DATA))``, that is only the load of ``ROOT``.
    """
    for arguments in calls:
        call = instructions[arguments.stop]
        if call.name != "CALL":
            continue  # not all arguments are positional
        for start, end in operand_spans(instructions, arguments.stop, count=call.argument):
            if not any(op.name in ("CALL", "CALL_KW") for op in instructions[start:end]):
                yield from range(start, end)
