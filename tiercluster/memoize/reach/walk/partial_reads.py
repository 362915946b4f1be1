"""Hashes only the parts of a variable that the code reads, as in ``config.rate`` or ``rates[0]``.

That is safe only if no other code reads or changes the rest. So these variables wait until all code
that has been found so far is analyzed.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from tiercluster.memoize.code.variable_uses import LookupChain, Use
from tiercluster.memoize.reach.findings import IndexedVariable, VariableRef
from tiercluster.memoize.reach.selections import WHOLE
from tiercluster.memoize.reach.string_references import globals_named_in
from tiercluster.memoize.symbols import Symbol

from .state import WalkState
from .variables import VariableCollector


class _PartialRead:
    """One use of a variable that reads only some of it.

    Attributes:
        lookup_chain: The chain of lookups in this use.
        hashed_chains: The chains by which the variable was last hashed for this use.
    """

    def __init__(self, variable: VariableRef, lookup_chain: LookupChain) -> None:
        self.variable = variable
        self.lookup_chain = lookup_chain
        self.hashed_chains: frozenset[LookupChain] | None = None


class PartialReads:
    """Collects the uses of each variable, and then hashes the parts that they read.

    Attributes:
        code_can_read_any_variable: Whether some code can read any variable, as `eval` can.
    """

    def __init__(self, state: WalkState, variables: VariableCollector) -> None:
        self.code_can_read_any_variable = False
        self._state = state
        self._variables = variables
        self._reads: list[_PartialRead] = []
        self._uses = defaultdict[Symbol, set[Use]](set)  # the copies of a global share an entry
        self._mutated_ids = set[int]()
        self._symbols_ignoring_arguments = set[Symbol]()  # see `ignore_arguments`

    def record_use(self, symbol: Symbol, use: Use) -> None:
        """Record any use of a variable, whether it reads a part or the whole."""
        self._uses[symbol].add(use)

    def record_mutation(self, value: Any) -> None:
        """Record that the code writes into a value, which must therefore be hashed whole."""
        self._mutated_ids.add(id(value))

    def ignore_arguments(self, symbol: Symbol) -> None:
        """Have ``rates[country]`` hash all of ``rates``, even if ``country`` is an argument.

        That is needed if the item that a call selects cannot be hashed apart from the others.
        """
        self._symbols_ignoring_arguments.add(symbol)

    def defer(self, variable: VariableRef, lookup_chain: LookupChain) -> str:
        """Postpone hashing a variable until `hash_deferred`, and return its label."""
        self._reads.append(_PartialRead(variable, lookup_chain))
        symbol = self._symbol_of(variable)
        return self._state.labels.text_to_hash(symbol)

    def hash_deferred(self) -> None:
        """Hash the parts of variables that the code reads, now that all code so far is analyzed.

        If the code reads only ``config.rate`` and ``config.model``, we hash just those two
        attributes. But ``config.model`` may bring in more code, which reads more of ``config``. So
        the caller repeats this step, and we hash a variable again if more of it is read.
        """
        self._state.current_package = None  # this work counts towards no package's time limit
        self._state.findings.indexed_variables.clear()  # `_hash_read` lists them again

        # Hash the variable in each deferred read, collecting each variable's lookups only once.
        known_parameters = self._state.known_parameters
        lookups_by_symbol: dict[Symbol, IndexedVariable] = {}
        for read in self._reads:
            symbol = self._symbol_of(read.variable)
            if symbol not in lookups_by_symbol:
                lookups_by_symbol[symbol] = self._collect_lookups(read.variable, known_parameters)
            self._hash_read(read, symbol, lookups_by_symbol[symbol])

    def _symbol_of(self, variable: VariableRef) -> Symbol:
        """Return the unique name that a variable has in the cache key."""
        return self._state.unique_symbol(variable.owner, variable.symbol, variable.context)

    def _hash_read(self, read: _PartialRead, symbol: Symbol, lookups: IndexedVariable) -> None:
        """Hash the variable in one read, given all ``lookups`` that any code makes in it."""
        # A part such as ``rates[country]`` can only be hashed once the arguments are known.
        depends_on_argument = read.lookup_chain in lookups.argument_chains
        if depends_on_argument:
            indexed_variables = self._state.findings.indexed_variables
            earlier = indexed_variables.get(symbol)
            # If one use only appends to a file and another reads it, the file is an input.
            if earlier is None or earlier.ref.is_append_only:
                indexed_variables[symbol] = lookups._replace(ref=read.variable)

        has_new_lookups = read.hashed_chains != lookups.lookup_chains
        if has_new_lookups:
            read.hashed_chains = lookups.lookup_chains
            self._variables.add(read.variable, lookups.lookup_chains)

    def _collect_lookups(
        self, variable: VariableRef, known_parameters: frozenset[str]
    ) -> IndexedVariable:
        """Decide which parts of a variable to hash, given all the places that read it.

        Args:
            variable: The variable, such as ``config``.
            known_parameters: The parameters whose values we will know at each call.

        Returns:
            The variable with the lookups that lead to those parts, such as ``.model`` and
            ``.rates[country]``. They are `WHOLE` if hashing only some parts would be unsafe.
        """
        # Take the lookups in each use up to the first key that we cannot predict:
        # ``.rates[country]`` is shortened to ``.rates``, unless ``country`` is a known parameter.
        if variable.symbol in self._symbols_ignoring_arguments:
            known_parameters = frozenset()
        uses = self._uses[variable.symbol]
        lookup_chains = frozenset(
            use.with_known_keys(known_parameters).lookup_chain for use in uses
        )

        # A trial run shows whether these parts can stand for the variable. They cannot if the first
        # lookup runs a property, for example.
        trial = variable.select(lookup_chains, arguments=None)
        if trial.needs_whole_variable or self._may_be_accessed_otherwise(variable):
            return IndexedVariable(variable, lookup_chains=WHOLE, argument_chains=frozenset())

        # A chain such as ``.rates[country]`` is left for each call to finish with its arguments.
        argument_chains = frozenset(trial.argument_chains)
        return IndexedVariable(variable, lookup_chains, argument_chains)

    def _may_be_accessed_otherwise(self, variable: VariableRef) -> bool:
        """Return whether code may change a variable, or read it other than by visible lookups."""
        is_mutated = id(variable.getter()) in self._mutated_ids
        if is_mutated or self.code_can_read_any_variable:
            return True
        if self._state.is_in_large_package(self._state.cached_function):
            return True  # the rest of that package is not analyzed, so it may do anything

        # A string such as "select * from sales" reads the variable ``sales``. For a global, that
        # has been recorded as a use. For a closure variable it has not, so any query may read it.
        is_closure_variable = any(not use.is_global for use in self._uses[variable.symbol])
        return is_closure_variable and self._code_has_queries_or_formulas()

    def _code_has_queries_or_formulas(self) -> bool:
        findings = self._state.findings
        if findings.names.query_runners:
            return True
        return bool(globals_named_in(findings.files.strings, findings.names.identifiers))
