"""Finds the names that code passes only to functions which read files, such as ``read_csv``.

The operating system does not tell who has changed a file. So if a run may write files in native
code, a file that changes during the run is taken for its output. That would be wrong for a file
which the code only reads: somebody else has edited that one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import CodeType
from typing import NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.instructions import LOADS, STATEMENT_ENDS, instructions_of

READER = lazy_pattern(r"(read|scan)_\w+|imread")


class Operand(NamedTuple):
    """A string literal in the code, or the name of a variable or attribute."""

    text: str
    is_literal: bool


def find_reader_operands(codes: Iterable[CodeType]) -> dict[Operand, bool]:
    """Return for each operand in some code whether all its uses are arguments of readers."""
    is_only_read: dict[Operand, bool] = {}
    for code in codes:
        for operand, is_read in _operands_in(code):
            is_only_read[operand] = is_read and is_only_read.get(operand, True)
    return is_only_read


def _operands_in(code: CodeType) -> Iterator[tuple[Operand, bool]]:
    """Yield each operand, and whether it stands between a reader's name and the next call."""
    is_in_reader_call = False
    for instruction in instructions_of(code):
        argument = instruction.argument
        is_name = instruction.name in (*LOADS, "LOAD_ATTR")

        if type(argument) is CodeType:
            yield from _operands_in(argument)
        elif is_name and READER().fullmatch(argument):
            is_in_reader_call = True
        elif is_name or (instruction.name == "LOAD_CONST" and type(argument) is str):
            yield Operand(argument, is_literal=not is_name), is_in_reader_call
        elif instruction.name.startswith("CALL") or instruction.name in STATEMENT_ENDS:
            is_in_reader_call = False
