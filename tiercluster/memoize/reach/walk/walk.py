"""The main loop of the walk, which finds the code and variables for a function's cache key."""

from __future__ import annotations

from collections.abc import Hashable
from types import FunctionType
from typing import Any

from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in, innermost
from tiercluster.memoize.hashing.fingerprints import LRU_CACHE_WRAPPER
from tiercluster.memoize.inputs import memo_values
from tiercluster.memoize.reach.findings import Extension, Findings, VariableId
from tiercluster.memoize.reach.guards import GuardPosition, GuardRange
from tiercluster.memoize.reach.packages import user_package_of
from tiercluster.memoize.reach.tracking import Context, IfUnhashable, Tracked, Tracking
from tiercluster.memoize.symbols import Symbol
from tiercluster.values.allowed import is_special

from .classes import ClassAnalyzer
from .functions import FunctionAnalyzer
from .introspection import Introspection
from .large_packages import LargePackages
from .local_imports import LocalImports
from .partial_reads import PartialReads
from .queries import QueryStrings
from .references import ReferenceResolver
from .state import WalkState
from .variables import ROOT_LABEL, VariableCollector


class Walk:
    """Visits everything that a root refers to, breadth first, and fills in the findings.

    Hashing a variable queues the functions, classes and modules in its value. Analyzing one of
    those hashes the variables that it uses. The walk ends when the queue stays empty.

    Args:
        findings: An empty record for the results. Its origin says where to start.
        variables_to_revert: These are hashed as they were before a cached function changed them.
    """

    def __init__(self, findings: Findings, variables_to_revert: frozenset[VariableId]) -> None:
        """Create the components that each handle one kind of thing that a function refers to."""
        state = WalkState(findings)
        self._state = state
        self._findings = findings
        self._visited: set[tuple[Symbol, Hashable]] = set()  # each name, with the options used

        # These add variables to the key.
        self._variables = VariableCollector(state, variables_to_revert)
        self._partial_reads = PartialReads(state, self._variables)
        self._references = ReferenceResolver(state, self._variables, self._partial_reads)
        self._queries = QueryStrings(state, self._references)
        self._large_packages = LargePackages(state, self._variables, self._references)

        # These analyze classes and functions, and pass the variables in them to the above.
        self._introspection = Introspection(state, self._variables, self._references)
        self._classes = ClassAnalyzer(state, self._variables, self._introspection)
        self._functions = FunctionAnalyzer(
            state=state,
            variables=self._variables,
            partial_reads=self._partial_reads,
            references=self._references,
            introspection=self._introspection,
            queries=self._queries,
            local_imports=LocalImports(state, self._references),
        )

    @property
    def work(self) -> int:
        """The work spent so far, in the units of `Budget`."""
        return self._state.budget.total

    @property
    def has_found_script_copies(self) -> bool:
        """Whether some functions have their own copy of the script's globals, from cloudpickle."""
        return len(self._references.script_namespaces) > 1

    def run(self) -> None:
        """Search for a function's code and variables, and store their hashes in the findings.

        Raises:
            PackageTooLarge: A package takes too long to analyze. The caller must start again, and
                have that package hashed by its source files.
            UnhashableVariable: A closure variable cannot be hashed.
        """
        findings = self._findings
        origin = findings.origin

        # The cached function may read an attribute such as ``tool.__doc__`` of its argument. A walk
        # that starts at the argument never sees that code, so it is given these attributes' names.
        findings.names.possible_attributes.update(origin.tracking.introspected)

        # The globals of large packages need to be hashed only once for each key.
        if origin.earlier_findings:
            findings.summarized_globals.update(origin.earlier_findings.summarized_globals)

        lookup = origin.single_item
        if lookup:
            # Hash the result of a lookup such as ``documents[number]``, but not the code in it.
            function_writes = lookup.function_reach.writes
            findings.writes.functions_changing = function_writes.functions_changing
            findings.writes.functions_assigning = function_writes.functions_assigning
            self._variables.add(lookup.variable.ref, lookup.variable.lookup_chains)
        else:
            # Hashing the first function and its decorator's options queues their code.
            context = Context(IfUnhashable.RAISE, origin.tracking)
            self._variables.add_value(ROOT_LABEL, origin.root, context, owner=None)
            self._functions.add_code_in_options(label="the decorator", context=context, owner=None)
            self._process_queue()

            extension = origin.extension  # further code that only some calls need
            if extension is None:
                self._large_packages.add_sources_and_guards()
            else:
                self._finish_with_extension(extension)

        self._variables.release_objects()  # so that we do not keep the user's values in memory

    def _finish_with_extension(self, extension: Extension) -> None:
        """Add further code to the key, which only some calls of the function need.

        If a call reads ``documents[3]``, then ``extension`` has the class of that object. Later
        calls that need the same class reuse this result, as long as its ``extension_guards`` pass.
        """
        findings = self._findings

        # The guards added so far cover the function's own code and variables. Each call already
        # checks those, with the guards of the function's ordinary walk. So they can be left out,
        # provided that both walks have found the same hashes.
        if findings.digests_by_symbol == extension.base_digests:
            first_guard = findings.guards.position()  # the next guard that will be added
        else:
            first_guard = GuardPosition()  # the very first guard

        for definition, context in extension.definitions:
            self._variables.add_value("the chosen code", definition, context, owner=definition)
        for symbol in extension.whole_variables:
            self._partial_reads.ignore_arguments(symbol)

        self._add_deferred_inputs()
        self._process_queue()
        self._large_packages.add_sources_and_guards()

        needed_guards = GuardRange(first_guard, findings.guards.position())
        findings.extension_guards = findings.guards.subset(needed_guards)

    def _process_queue(self) -> None:
        """Analyze the queued functions, classes and modules, and all that they lead to."""
        queue = self._state.queue
        while queue:
            symbol, definition, context = queue.popleft()

            # Analyze a definition once for each set of options. The options can differ because the
            # code may call another cached function, which has its own.
            options = (context.tracking.untracked, self._state.hash_by_number(context))
            visit = (symbol, options)
            if visit not in self._visited:
                self._visited.add(visit)
                self._state.current_symbol = symbol
                self._state.current_package = user_package_of(definition)
                description = self._analyze(symbol, definition, context)

                # If it has been analyzed before, with other options, combine both hashes.
                earlier_digest = self._findings.digests_by_symbol.get(symbol)
                self._findings.digests_by_symbol[symbol] = digest_of([earlier_digest, description])

            if not queue:
                # Some variables had to wait until all code that may read them was known. Hashing
                # them may queue more definitions.
                self._add_deferred_inputs()

    def _add_deferred_inputs(self) -> None:
        """Add the inputs that can only be decided on when no code is waiting to be analyzed."""
        self._queries.add_named_globals()
        self._state.add_deferred_attributes()
        self._introspection.add_types_of_exposed_functions()
        if not self._state.queue:
            self._partial_reads.hash_deferred()

    def _analyze(self, symbol: Symbol, definition: Any, context: Context) -> Any:
        """Add the variables of a function, class or module to the key, and return a description.

        The caller hashes that description, and stores the hash under the name ``symbol``.
        """
        label = self._state.labels.text_to_hash(symbol)
        if isinstance(definition, Tracked):  # another cached function
            return self._functions.analyze_cached(label, definition, context)

        large_package_globals = self._large_packages.globals_to_summarize(definition)
        if large_package_globals:
            # Its package is too large to analyze in full, so it only gets a quick, separate hash.
            self._large_packages.summarize(large_package_globals, context.ignoring_unhashable())
            return None

        if isinstance(definition, FunctionType):
            return self._functions.analyze(label, definition, context)
        if isinstance(definition, type):
            return self._classes.analyze(symbol, definition, context.reporting_if_unhashable())
        if type(definition) is LRU_CACHE_WRAPPER:  # a function under `functools.cache`
            self._record_memoized_helper(definition, context)
            return None  # the function inside it is queued separately
        return self._analyze_module(label, definition, context)  # no other kind is queued

    def _record_memoized_helper(self, helper: Any, context: Context) -> None:
        """Record a function under `functools.cache`, whose cached values may become outdated."""
        if self._state.is_in_large_package(innermost(helper)):
            return
        memo_values.values_of(helper, context.tracking.hash_by)
        self._findings.definitions.memoized_helpers[helper] = Tracking(
            untracked=context.tracking.untracked,
            hash_by=context.tracking.hash_by,
            function_name=self._state.origin.tracking.function_name,
        )

    def _analyze_module(self, label: str, module: Any, context: Context) -> list[str | None]:
        """Add all globals of a module that is passed around as a value, or given to `getattr`."""
        namespace = globals_in(module)
        self._state.guards.watch_contents(namespace)
        self._introspection.add_metadata_if_read(label, module, context)
        names = sorted(name for name in namespace if not is_special(name))
        return [self._references.add_whole_global(namespace, name, context) for name in names]
