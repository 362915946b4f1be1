"""Finds the names that code passes to functions which read files, such as ``read_csv``.

Such a function is a *reader*. An *operand* is a string literal, or the name of a variable or
attribute.

The operating system does not tell who has changed a file. So if a run may write files in native
code, a file that changes during the run is taken for its output. That would be wrong for a file
which the code only reads: somebody else has edited that one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import pairwise
from types import CodeType
from typing import Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.instructions import LOADS, STATEMENT_ENDS, instructions_of

# These libraries read files in native code.
NATIVE_READERS: Final = frozenset(
    (
        *("polars", "duckdb", "pyarrow", "h5py", "netCDF4", "xarray", "rasterio", "geopandas"),
        *("cv2", "lxml", "fitz", "pymupdf", "soundfile", "onnxruntime", "safetensors", "xgboost"),
        *("faiss", "lightgbm", "catboost", "tables", "pyogrio", "fiona", "pysam", "av", "librosa"),
        *("torchaudio", "tensorflow", "sentencepiece", "tokenizers", "fasttext", "datasets"),
    )
)
READER = lazy_pattern(r"(read|scan)_\w+|imread")
# Also the less telling names under which native libraries open files, as in ``h5py.File``.
_POSSIBLE_READER = lazy_pattern(r"(read|scan|load|open)(_\w+)?|imread|parse|File|Dataset")
_READ_IN_SQL = r"(?i)(?:\b(?:from|join)\s+|\b(?:read_\w+|\w+_scan)\(\s*)'[^']*{name}'"


class Operand(NamedTuple):
    """A string literal in the code, or the name of a variable or attribute."""

    text: str
    is_literal: bool


class _Occurrence(NamedTuple):
    """One place where the code has an operand.

    Attributes:
        is_read: Whether it stands between a reader's name and the next call.
        alias: The local variable that it is assigned to, as in ``path = "in.csv"``.
    """

    operand: Operand
    is_read: bool
    alias: Operand | None


def find_reader_operands(codes: Iterable[CodeType]) -> dict[Operand, bool]:
    """Return for each operand in some code whether it is only ever passed to readers.

    In ``path = "in.csv"; read_csv(path)``, that is true of both ``"in.csv"`` and ``path``.
    """
    occurrences = defaultdict[Operand, list[_Occurrence]](list)
    for code in codes:
        for occurrence in _occurrences_in(code, READER()):
            occurrences[occurrence.operand].append(occurrence)

    def is_read(occurrence: _Occurrence) -> bool:
        if occurrence.alias is None:
            return occurrence.is_read

        # The operand is assigned to a variable (its alias), so the uses of that variable decide.
        uses_of_alias = occurrences.get(occurrence.alias, [])
        return bool(uses_of_alias) and all(use.is_read for use in uses_of_alias)

    return {operand: all(map(is_read, uses)) for operand, uses in occurrences.items()}


def may_read_computed_name(codes: Iterable[CodeType], parameters: Collection[str]) -> bool:
    """Return whether code gives a reader a local variable, as in a loop over a table's rows.

    Args:
        codes: The code that a call may run.
        parameters: The cached function's parameters, whose values are known.
    """
    for code in codes:
        variables = set(code.co_varnames).difference(parameters)
        for occurrence in _occurrences_in(code, _POSSIBLE_READER()):
            operand = occurrence.operand
            if occurrence.is_read and not operand.is_literal and operand.text in variables:
                return True

        nested = [constant for constant in code.co_consts if type(constant) is CodeType]
        if may_read_computed_name(nested, parameters):
            return True
    return False


def has_native_reader(library_members: Iterable[str]) -> bool:
    """Return whether any of the names, such as ``cv2.imread``, reads files in native code."""
    return any(
        name.partition(".")[0] in NATIVE_READERS
        and _POSSIBLE_READER().fullmatch(name.rpartition(".")[2])
        for name in library_members
    )


def is_only_read_in_query(query: str, name: str) -> bool:
    """Return whether a string has a file's name only in SQL such as ``FROM 'in.csv'``."""
    reads = re.findall(_READ_IN_SQL.format(name=re.escape(name)), query)
    return len(reads) == query.count(name)


def _occurrences_in(code: CodeType, reader: re.Pattern[str]) -> Iterator[_Occurrence]:
    """Yield each use of an operand in some bytecode, and whether it is passed to a reader.

    An operand counts as passed if it is loaded after a name that matches ``reader``, and before the
    next call or the end of the statement. Nested functions are searched, too.
    """
    is_in_reader_call = False
    for instruction, following in pairwise(instructions_of(code)):
        argument = instruction.argument
        is_name = instruction.name in (*LOADS, "LOAD_ATTR")
        is_literal = instruction.name == "LOAD_CONST" and type(argument) is str

        if type(argument) is CodeType:
            yield from _occurrences_in(argument, reader)
        elif is_name and reader.fullmatch(argument):
            is_in_reader_call = True
        elif is_name or is_literal:
            is_assigned = following.name == "STORE_FAST"  # as in ``path = "in.csv"``
            alias = Operand(following.argument, is_literal=False) if is_assigned else None
            yield _Occurrence(Operand(argument, is_literal), is_in_reader_call, alias)
        elif instruction.name.startswith("CALL") or instruction.name in STATEMENT_ENDS:
            is_in_reader_call = False
