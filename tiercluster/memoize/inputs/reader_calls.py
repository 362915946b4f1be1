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
from collections.abc import Iterable, Iterator, Mapping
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

    return {
        mention: all(_reaches_only_readers(use, occurrences) for use in uses)
        for mention, uses in occurrences.items()
    }


def _reaches_only_readers(
    occurrence: _Occurrence, all_occurrences: Mapping[Mention, list[_Occurrence]]
) -> bool:
    """Return whether a value goes only to readers: directly, or through the variable it sets."""
    if occurrence.assigned_to is None:
        return occurrence.is_passed_to_reader
    variable_uses = all_occurrences.get(occurrence.assigned_to, [])
    return bool(variable_uses) and all(use.is_passed_to_reader for use in variable_uses)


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
        mention = _mention_loaded_by(instruction)
        if type(instruction.argument) is CodeType:  # a nested function
            yield from _occurrences_in(instruction.argument)
        elif mention is not None and not mention.is_literal and READER().fullmatch(mention.text):
            is_in_reader_call = True
        elif mention is not None:
            yield _Occurrence(
                mention,
                is_passed_to_reader=is_in_reader_call,
                assigned_to=_variable_assigned_by(following),
            )
        elif instruction.name.startswith("CALL") or instruction.name in STATEMENT_ENDS:
            is_in_reader_call = False


def _mention_loaded_by(instruction: Instruction) -> Mention | None:
    """Return the variable, attribute or string literal that an instruction loads, if any."""
    if instruction.name in (*LOADS, "LOAD_ATTR"):
        return Mention(instruction.argument, is_literal=False)
    if instruction.name == "LOAD_CONST" and type(instruction.argument) is str:
        return Mention(instruction.argument, is_literal=True)
    return None


def _variable_assigned_by(instruction: Instruction) -> Mention | None:
    """Return the local variable that an instruction stores to, like ``path`` in ``path = "a"``."""
    if instruction.name != "STORE_FAST":
        return None
    return Mention(instruction.argument, is_literal=False)
