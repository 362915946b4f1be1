"""Adds to a cache key the user's packages that are too large to analyze function by function.

Such a package is hashed by its source files, and by cheap `summaries` of the variables that the
code can get to. The code of such a package is not analyzed, so we know only which globals it
*mentions*: those whose names occur in it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from tiercluster.memoize.code.lazy_imports import pending_import_of
from tiercluster.memoize.code.origins import file_of, globals_in
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.reach.findings import HashedVariable, VariableId
from tiercluster.memoize.reach.packages import PackageSources, sources_of
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.reach.variables import Global, defining_global
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path

from .references import ReferenceResolver
from .state import WalkState
from .variables import VariableCollector

if TYPE_CHECKING:
    from tiercluster.memoize.reach.summaries import Binding


class _Mentions(NamedTuple):
    """The globals whose names occur in one function or class, by their qualified names."""

    mentioned_by: Symbol
    variables: Mapping[str, Global]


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
        self._globals_to_watch: dict[tuple[int, str], Binding] = {}

    def globals_to_summarize(self, definition: Any) -> dict[str, Global]:
        """Return the globals to hash roughly, if a function, class or module is in a large package.

        Analyzing the code of a package like SymPy would take too long. So for its function ``add``,
        we return the global ``sympy.core.add``, which gets a quick and rough hash instead. The
        result is empty for anything that should be analyzed in full.
        """
        if not self._large_packages or definition is self._state.cached_function:
            return {}  # the cached function itself is always analyzed in full

        # For a function or class, take the global that holds it.
        variable = defining_global(definition)
        if variable and variable.package in self._large_packages:
            return {variable.qualified_name: variable}

        # For a module, take all of its globals.
        if self._state.current_package not in self._large_packages:
            return {}

        from tiercluster.memoize.reach.summaries import find_all_globals  # noqa: PLC0415

        module_globals = globals_in(definition)  # empty unless it is a module
        return find_all_globals(module_globals, self._state.guards)

    def summarize(self, variables: Mapping[str, Global], context: Context) -> None:
        """Add globals of large packages to the cache key, with all the globals that they lead to.

        For example, the function ``shop.total`` mentions the function ``shop.tax``, which mentions
        ``shop.RATE``. Starting from ``shop.total``, a breadth-first search adds all three.

        Args:
            variables: The globals to start from, by qualified names such as "shop.total".
            context: The options for hashing.
        """
        functions_changing = self._findings.writes.functions_changing

        queue = deque([_Mentions(mentioned_by=self._state.current_symbol, variables=variables)])
        while queue:
            mentions = queue.popleft()
            for qualified_name, variable in sorted(mentions.variables.items()):
                # Without an analysis of ``tax``, we have to assume that it may change ``RATE``.
                functions_changing[variable.name].add(mentions.mentioned_by)

                symbol = Symbol(SymbolKind.VARIABLE, qualified_name)
                symbol = self._state.unique_symbol(variable.namespace, symbol, context)
                further_globals = self._add_global(symbol, qualified_name, variable, context)
                queue.append(_Mentions(mentioned_by=symbol, variables=further_globals))

    def _add_global(
        self, symbol: Symbol, qualified_name: str, variable: Global, context: Context
    ) -> dict[str, Global]:
        """Add a global that a large package mentions to the cache key, under the name ``symbol``.

        Returns:
            The further globals that its code mentions, which the caller has to add too.
        """
        if symbol in self._findings.summarized_globals:
            return {}  # it is already hashed

        # A global needs the full analysis if it has no value yet, or is in another package.
        is_pending_lazy_import = pending_import_of(variable.namespace, variable.name) is not None
        if is_pending_lazy_import or variable.package not in self._large_packages:
            self._references.add_whole_global(variable.namespace, variable.name, context)
            return {}

        if context.tracking.is_untracked(qualified_name, variable.name):
            return {}  # the user has excluded it

        self._findings.summarized_globals.add(symbol)
        return self._add_summary(symbol, variable, context)

    def add_sources_and_guards(self) -> None:
        """Add the source files of all large packages, and one check for all their variables."""
        for package in self._large_packages:
            self._add_source_files(package)
        if self._globals_to_watch:
            from tiercluster.memoize.reach.summaries import bindings_check  # noqa: PLC0415

            self._state.guards.expect(bindings_check(self._globals_to_watch.values()), value=True)

    def _add_summary(self, symbol: Symbol, variable: Global, context: Context) -> dict[str, Global]:
        """Add the summary of one global to the cache key, and the source files of its package.

        Args:
            symbol: The global's name in the key.
            variable: The global, which belongs to a large package.
            context: The options for hashing.

        Returns:
            The other globals that its code mentions or imports, which the caller has to add too.
        """
        from tiercluster.memoize.reach.summaries import find_imported_globals  # noqa: PLC0415

        sources = self._add_source_files(variable.package)

        # Put the global's rough hash into the key, with the other code and files in its value.
        hash_variable = partial(self._hash_summary, symbol, variable, sources, context)
        hashed = self._variables.hash_and_record(symbol, hash_variable, context)
        self._variables.add_code_and_files_in(symbol, context)
        summary = hashed.summary
        assert summary is not None  # `_hash_summary` always provides one

        # Record the strings, names and modules that show which files and libraries the code uses.
        findings = self._findings
        findings.files.strings |= summary.strings
        findings.labels.modules |= summary.module_names
        findings.names.read |= summary.names_read

        # Code that asks for its module's location probably reads files from there.
        if "__file__" in summary.names_read and (file := file_of(variable.namespace)):
            findings.files.module_directories.add(os_path.dirname(file))

        for package in summary.imported_user_packages:
            self._add_source_files(package)

        imported_globals = find_imported_globals(summary, sources, self._findings.guards)
        return summary.mentioned_globals | imported_globals

    def _hash_summary(
        self, symbol: Symbol, variable: Global, sources: PackageSources, context: Context
    ) -> HashedVariable:
        """Hash a global of a large package, and watch it for later changes.

        The global's summary covers only the package's own code and simple data. Anything else in
        the value, such as an array, is hashed in full here, and combined with the summary.
        """
        from tiercluster.memoize.reach.summaries import summary_of  # noqa: PLC0415

        summary = summary_of(variable)

        # Notice if the program later assigns a summarized global, or changes its contents.
        self._globals_to_watch |= summary.bindings
        if not summary.guards.is_empty:
            self._state.guards.extend(summary.guards)

        # Other code may hash the same global in full, so the summary needs an id of its own.
        variable_id = VariableId(id(variable.namespace), variable.name).for_part("summary")

        # A summary skips attributes that look like caches. But if the user's other code assigns
        # such an attribute, then it is really a setting.
        assigned_settings = [
            value for name, value in summary.skipped if name in sources.assigned_names
        ]
        values_to_hash_in_full = [*summary.values_to_hash_in_full, *assigned_settings]

        if values_to_hash_in_full:
            # Report an unhashable value. If we skipped a connection, two databases would share
            # results.
            context = context.reporting_if_unhashable()
            combined = (summary.digest, *values_to_hash_in_full)
            hashed = self._variables.hash_value(variable_id, symbol, lambda: combined, context)

            # The id and immutability of our tuple say nothing about the global.
            return hashed._replace(value_id=None, is_mutable=True, summary=summary)

        # Usually the summary covers everything, and its hash is the variable's.
        fingerprint = Fingerprint(summary.digest, summary.digest)
        return HashedVariable(variable_id, value_id=None, fingerprint=fingerprint, summary=summary)

    def _add_source_files(self, package: str) -> PackageSources:
        """Add the hash of a package's source files to the key, unless it is there already."""
        if package not in self._sources:
            sources = sources_of(package)
            self._sources[package] = sources
            self._state.guards.expect(sources.refresh, sources.refresh())
            self._findings.digests_by_symbol[Symbol(SymbolKind.PACKAGE_SOURCE, package)] = (
                sources.digest
            )
        return self._sources[package]
