"""Adds to a cache key the globals that a function names only in SQL queries and formulas."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from types import FunctionType

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.lazy_imports import read_global
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.reach import messages
from tiercluster.memoize.reach.findings import QueryRunner
from tiercluster.memoize.reach.string_references import (
    duckdb_tables_read_by,
    globals_named_in,
    library_identifiers,
    may_run_queries,
)
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.symbols import Symbol

from .references import ReferenceResolver
from .state import WalkState


class _FunctionStrings:
    """A function's strings, and the globals in them that have already been added to the key."""

    def __init__(
        self, symbol: Symbol, function: FunctionType, strings: set[str], context: Context
    ) -> None:
        self.symbol = symbol
        self.function = function
        self.strings = strings
        self.context = context
        self.added_uses: set[Use] = set()


class QueryStrings:
    """Collects the strings of all functions, and then looks for names of globals in them."""

    def __init__(self, state: WalkState, references: ReferenceResolver) -> None:
        self._state = state
        self._references = references
        self._strings_by_function: list[_FunctionStrings] = []

    def collect(
        self, function: FunctionType, names: AbstractSet[str], context: Context
    ) -> set[str]:
        """Return the strings in a function and in its globals, and keep them for later.

        Any of them may be a query such as "select * from sales", which reads the global ``sales``.
        `add_named_globals` will look for such names once all the code is analyzed.

        Args:
            function: The function that is being analyzed.
            names: The globals, attributes and strings that occur in its code.
            context: The rules for hashing the globals.
        """
        strings = set(analyze(function.__code__).strings)
        for name in names:
            strings.update(strings_in(read_global(function.__globals__, name)))
        symbol = self._state.current_symbol
        self._strings_by_function.append(_FunctionStrings(symbol, function, strings, context))

        # Names such as "duckdb" show what kinds of queries the function may run.
        identifiers = {*names, *library_identifiers(function)}
        recorded_names = self._state.findings.names
        recorded_names.identifiers |= identifiers
        if may_run_queries(identifiers):
            recorded_names.query_runners.append(QueryRunner(function.__globals__, identifiers))

        # Record the queried tables that live inside DuckDB, where they cannot be hashed.
        for table in sorted(duckdb_tables_read_by(strings, identifiers)):
            is_python_variable = table in _local_names(function) or table in function.__globals__
            if not is_python_variable:
                self._state.add_hidden_input(messages.duckdb_table(table), context)

        return strings

    def add_named_globals(self) -> None:
        """Add the globals that the code's queries name to the cache key.

        For example, DuckDB answers "select * from sales" from the global ``sales``. One function
        may build the query, and another may pass it to DuckDB. So call this only after all the code
        so far has been analyzed.
        """
        for collected in self._strings_by_function:
            self._state.current_symbol = collected.symbol
            function = collected.function
            identifiers = self._state.findings.names.identifiers  # these show the query languages
            for use in globals_named_in(collected.strings, identifiers):
                if use not in collected.added_uses and _is_visible_global(use.name, function):
                    collected.added_uses.add(use)
                    self._references.add_global(function.__globals__, use, collected.context)


def _is_visible_global(name: str, function: FunctionType) -> bool:
    """Return whether a function has a global of this name, and no local variable hides it."""
    return name in function.__globals__ and name not in _local_names(function)


def _local_names(function: FunctionType) -> set[str]:
    code = function.__code__
    return {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
