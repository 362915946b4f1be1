"""Adds to a cache key the user's packages that are too large to analyze function by function.

Such a package is hashed by its source files, and by cheap `summaries` of the variables that the
code can get to.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Any

from tiercluster.memoize.code.origins import file_of, globals_in
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.reach.findings import HashedVariable, VariableId
from tiercluster.memoize.reach.packages import PackageSources, sources_of
from tiercluster.memoize.reach.summaries import (
    Binding,
    Summary,
    bindings_check,
    find_all_globals,
    find_imported_globals,
    summary_of,
)
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.reach.variables import Global, defining_global
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path

from .references import ReferenceResolver
from .state import WalkState
from .variables import VariableCollector


class LargePackages:
    """Adds the source files and variables of large packages to the findings of a walk."""

    def __init__(
        self, state: WalkState, variables: VariableCollector, references: ReferenceResolver
    ) -> None:
        self._state = state
        self._findings = state.findings
        self._large_packages = state.origin.large_packages
        self._variables = variables
        self._references = references
        self._sources: dict[str, PackageSources] = {}
        self._bindings: dict[tuple[int, str], Binding] = {}

    def globals_to_summarize(self, definition: Any) -> dict[str, Global]:
        """Return the globals to hash cheaply instead of analyzing a function, class or module.

        For a function ``add`` in the large package ``sympy``, that is the global
        ``sympy.core.add``. The result is empty if the definition should be analyzed in full, as the
        cached function itself always is.
        """
        if not self._large_packages or definition is self._state.cached_function:
            return {}

        variable = defining_global(definition)
        if variable and variable.package in self._large_packages:
            return {variable.qualified_name: variable}

        if self._state.current_package in self._large_packages:
            # If the definition is a module, take all of its globals. Otherwise this finds nothing.
            return find_all_globals(globals_in(definition), self._state.guards)
        return {}

    def summarize(self, variables: Mapping[str, Global], context: Context) -> None:
        """Hash these globals of large packages, and all the globals that their code mentions.

        This is a breadth-first search. ``variables`` has the first globals, by qualified name.
        """
        # Each entry pairs a function or variable with the globals that it mentions.
        queue = deque([(self._state.current_symbol, variables)])
        while queue:
            referrer, mentioned_globals = queue.popleft()
            for qualified_name, variable in sorted(mentioned_globals.items()):
                # The code is not analyzed, so assume that it may change any global it mentions.
                self._findings.writes.functions_changing[variable.name].add(referrer)

                plain_symbol = Symbol(SymbolKind.VARIABLE, qualified_name)
                symbol = self._state.unique_symbol(variable.namespace, plain_symbol, context)
                is_already_hashed = symbol in self._findings.summarized_globals
                if is_already_hashed:
                    continue

                if variable.package not in self._large_packages:
                    # The code has led out of the large packages, so the normal analysis applies.
                    self._references.add_whole_global(variable.namespace, variable.name, context)
                elif not context.tracking.is_untracked(qualified_name, variable.name):
                    self._findings.summarized_globals.add(symbol)
                    further_globals = self._add_summary(symbol, variable, context)
                    queue.append((symbol, further_globals))

    def add_sources_and_guards(self) -> None:
        """Add the source files of all large packages, and one check for all their variables."""
        for package in self._large_packages:
            self._add_sources(package)
        if self._bindings:
            self._state.guards.expect(bindings_check(self._bindings.values()), value=True)

    def _add_summary(self, symbol: Symbol, variable: Global, context: Context) -> dict[str, Global]:
        """Add a quick, rough hash of one global of a large package to the key.

        Return the other globals that its code mentions, by qualified name, so that the caller can
        add those too.
        """
        sources = self._add_sources(variable.package)

        hash_variable = partial(self._hash_summary, symbol, variable, sources, context)
        hashed = self._variables.record(symbol, hash_variable, context)
        self._variables.follow(symbol, context)  # analyze any other code of the user's in the value

        # The summary also lists the files, settings and imports that the global's code may use.
        summary = hashed.summary
        assert summary is not None  # `_hash_summary` always provides one
        self._record_possible_inputs(summary, variable)
        for package in summary.imported_user_packages:
            self._add_sources(package)

        imported_globals = find_imported_globals(summary, sources, self._findings.guards)
        return summary.mentioned_globals | imported_globals

    def _record_possible_inputs(self, summary: Summary, variable: Global) -> None:
        """Record the strings, names and modules that show which files and libraries code uses."""
        findings = self._findings
        findings.files.strings |= summary.strings
        findings.labels.modules |= summary.module_names
        findings.names.read |= summary.names_read

        # Code that asks for its module's location probably reads files from there.
        if "__file__" in summary.names_read and (file := file_of(variable.namespace)):
            findings.files.module_directories.add(os_path.dirname(file))

    def _hash_summary(
        self, symbol: Symbol, variable: Global, sources: PackageSources, context: Context
    ) -> HashedVariable:
        """Hash a global of a large package, and watch it for later changes.

        A cheap summary covers the package's own code and simple data. Anything else in the value,
        such as an array, is hashed in full and combined with that summary.
        """
        summary = summary_of(variable)

        # A later assignment to a global, or a change inside the value, must be noticed.
        self._bindings |= summary.bindings
        if not summary.guards.is_empty:
            self._state.guards.extend(summary.guards)

        # Other code may hash the same global in full, so the summary needs an id of its own.
        variable_id = VariableId(id(variable.namespace), variable.name).for_part("summary")

        # A summary skips attributes that look like caches. But if code outside the package assigns
        # such an attribute, it is really a setting.
        assigned_settings = [
            value for name, value in summary.skipped if name in sources.assigned_names
        ]

        # Usually the summary covers everything, and its hash is the variable's.
        values_to_hash_in_full = (*summary.values_to_hash_in_full, *assigned_settings)
        if not values_to_hash_in_full:
            fingerprint = Fingerprint(summary.digest, summary.digest)
            return HashedVariable(
                variable_id, value_id=None, fingerprint=fingerprint, summary=summary
            )

        # Skipping an unhashable value, such as a connection, would let two databases share results.
        context = context.reporting_if_unhashable()
        combined = (summary.digest, *values_to_hash_in_full)
        hashed = self._variables.hash_value(variable_id, symbol, lambda: combined, context)
        return hashed._replace(value_id=None, is_mutable=True, summary=summary)

    def _add_sources(self, package: str) -> PackageSources:
        """Add the hash of a package's source files to the key, unless it is there already."""
        if package not in self._sources:
            sources = sources_of(package)
            self._sources[package] = sources
            self._state.guards.expect(sources.refresh, sources.refresh())
            self._findings.digests_by_symbol[Symbol(SymbolKind.PACKAGE_SOURCE, package)] = (
                sources.digest
            )
        return self._sources[package]
