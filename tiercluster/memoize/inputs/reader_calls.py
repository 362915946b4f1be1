"""Finds the names that code passes to functions which read files, such as ``read_csv``.

Such a function is a *reader*. A *mention* is a string literal, or the name of a variable or
attribute.

The operating system does not tell who has changed a file. So if a run may write files in native
code, a file that changes during the run is taken for its output. That would be wrong for a file
which the code only reads: somebody else has edited that one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import CodeType
from typing import NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.instructions import (
    LOADS,
    STATEMENT_ENDS,
    Instruction,
    instructions_of,
)

READER = lazy_pattern(r"(read|scan)_\w+|imread")
_READ_IN_SQL = r"(?i)(?:\b(?:from|join)\s+|\b(?:read_\w+|\w+_scan)\(\s*)'[^']*{name}'"


class Mention(NamedTuple):
    """A string literal in the code, or the name of a variable or attribute."""

    text: str
    is_literal: bool


class _Occurrence(NamedTuple):
    """One place where the code has a literal or a variable.

    Attributes:
        is_passed_to_reader: Whether it stands between a reader's name and the next call.
        assigned_to: The local variable that it is assigned to, as in ``path = "in.csv"``.
    """

    mention: Mention
    is_passed_to_reader: bool
    assigned_to: Mention | None


def find_mentions_passed_to_readers(codes: Iterable[CodeType]) -> dict[Mention, bool]:
    """Return for each literal and variable whether it is only passed to functions that read files.

    In ``path = "in.csv"; read_csv(path)``, that is true of both ``"in.csv"`` and ``path``.
    """
    occurrences = defaultdict[Mention, list[_Occurrence]](list)
    for code in codes:
        for occurrence in _occurrences_in(code):
            occurrences[occurrence.mention].append(occurrence)

    def is_only_read(occurrence: _Occurrence) -> bool:
        if occurrence.assigned_to is None:
            return occurrence.is_passed_to_reader

        # The value is assigned to a variable, so the uses of that variable decide.
        variable_uses = occurrences.get(occurrence.assigned_to, [])
        return bool(variable_uses) and all(use.is_passed_to_reader for use in variable_uses)

    return {mention: all(map(is_only_read, uses)) for mention, uses in occurrences.items()}


def is_only_read_in_query(query: str, name: str) -> bool:
    """Return whether a string has a file's name only in SQL such as ``FROM 'in.csv'``."""
    reads = re.findall(_READ_IN_SQL.format(name=re.escape(name)), query)
    return len(reads) == query.count(name)


def _occurrences_in(code: CodeType) -> Iterator[_Occurrence]:
    """Yield each use of a string literal or variable, and whether it is passed to a file reader.

    Whatever the bytecode loads after a name such as ``read_csv``, and before the next call or
    statement, counts as an argument of that function.
    """
    is_in_reader_call = False
    for instruction, following in pairwise(instructions_of(code)):
        argument = instruction.argument
        is_name = instruction.name in (*LOADS, "LOAD_ATTR")
        is_literal = instruction.name == "LOAD_CONST" and type(argument) is str

        if type(argument) is CodeType:  # a nested function
            yield from _occurrences_in(argument)
        elif is_name and READER().fullmatch(argument):  # such as ``read_csv``; its arguments follow
            is_in_reader_call = True
        elif is_name or is_literal:
            mention = Mention(argument, is_literal)
            yield _Occurrence(
                mention,
                is_passed_to_reader=is_in_reader_call,
                assigned_to=_variable_assigned_by(following),
            )
        elif instruction.name.startswith("CALL") or instruction.name in STATEMENT_ENDS:
            is_in_reader_call = False


def _variable_assigned_by(instruction: Instruction) -> Mention | None:
    """Return the local variable that an instruction stores to, like ``path`` in ``path = "a"``."""
    if instruction.name != "STORE_FAST":
        return None
    return Mention(instruction.argument, is_literal=False)
