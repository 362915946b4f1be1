"""Follows the import statements inside a function for its cache key, without executing them."""

from __future__ import annotations

import sys
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from tiercluster.memoize.code.bytecode import CodeAnalysis, Import
from tiercluster.memoize.code.origins import globals_in, is_user_package
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.reach.imports import absolute_name, first_unimported_module
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.reach.uses import leads_to_program_input
from tiercluster.values.classes import SCRIPT

from .references import ReferenceResolver
from .state import WalkState


class LocalImports:
    """Adds what functions get from their own import statements to the findings of a walk."""

    def __init__(self, state: WalkState, references: ReferenceResolver) -> None:
        self._state = state
        self._references = references

    def add(
        self, function: FunctionType, analysis: CodeAnalysis, statement: Import, context: Context
    ) -> list[str | None]:
        """Add what a function gets from one of its import statements to the cache key.

        For ``from config import RATE``, that is the variable ``config.RATE``.

        Returns:
            The labels of the imported variables in the key.
        """
        try:
            name = absolute_name(statement, function.__globals__)
            package = name.partition(".")[0]
            is_user_module = is_user_package(package)
        except ImportError, ValueError:
            return []  # the function will get the same error when it runs
        if context.tracking.is_variable_untracked(f"{name}.{statement.variable}"):
            return []
        self._state.labels.modules.add(package)

        if is_user_module:
            return self._add_user_import(function, analysis, statement, name, context)
        return self._add_library_import(function, analysis, statement, name, context)

    def _add_library_import(
        self,
        function: FunctionType,
        analysis: CodeAnalysis,
        statement: Import,
        name: str,
        context: Context,
    ) -> list[str | None]:
        """Add the settings and inputs, such as `sys.argv`, of an imported library to the key.

        The library's code is not hashed. The arguments and result are as for `_add_user_import`.
        """
        package = name.partition(".")[0]
        self._watch_module(package)

        module = _module_bound_by(statement, name)  # None if the library is not loaded yet
        self._add_settings_if_imported_by_script(package, module, context)

        uses = _uses_of_imported_name(analysis, statement)
        labels = []
        for use in uses:
            if leads_to_program_input(module, use.attribute_path, self._state.guards):
                labels.append(self._references.add_module_attribute(module, use, context))
            else:
                library = module or ModuleType(name)  # an empty stand-in will do for the warning
                self._references.report_if_computed_name(
                    function.__globals__, library, use, context
                )
        return labels

    def _add_user_import(
        self,
        function: FunctionType,
        analysis: CodeAnalysis,
        statement: Import,
        name: str,
        context: Context,
    ) -> list[str | None]:
        """Add the variables that a function imports from one of the user's modules to the key.

        Args:
            function: The function that has the import statement.
            analysis: What its bytecode reads and imports.
            statement: The import statement.
            name: The absolute name of the imported module.
            context: The options for hashing.

        Returns:
            The names of the imported variables in the key.
        """
        # The variables of a module that is not loaded yet cannot be hashed.
        pending_module = first_unimported_module(name, statement)
        if pending_module:
            # Any code but the cached function's own body may run in a worker process.
            is_in_own_body = self._is_in_cached_function(function, analysis, statement)
            self._references.record_pending_import(
                pending_module, may_run_in_worker=not is_in_own_body
            )
            return []

        package = name.partition(".")[0]
        self._watch_module(package)
        self._watch_module(name)

        module = _module_bound_by(statement, name)
        self._add_settings_if_imported_by_script(package, module, context)

        uses = _uses_of_imported_name(analysis, statement)
        return [self._references.add_module_attribute(module, use, context) for use in uses]

    def _is_in_cached_function(
        self, function: FunctionType, analysis: CodeAnalysis, statement: Import
    ) -> bool:
        """Return whether an import is in the cached function itself, and not in nested code."""
        if function is not self._state.cached_function:
            return False
        return any(event is statement for event, _ in analysis.events)

    def _watch_module(self, name: str) -> None:
        """Notice if a module is replaced, or appears because the function extends `sys.path`."""
        self._state.guards.expect(partial(sys.modules.get, name), sys.modules.get(name))

    def _add_settings_if_imported_by_script(
        self, package: str, module: Any, context: Context
    ) -> None:
        # If only the function imports the library, the settings would appear with its first call,
        # and change its key.
        script_globals = globals_in(sys.modules.get(SCRIPT))
        if script_globals.get(package) is module:
            self._references.add_service_settings(module, context)


def _module_bound_by(statement: Import, name: str) -> Any:
    """Return the module that an import of ``name`` starts at, or None if it is not loaded."""
    # ``import a.b`` binds the package ``a``, whereas ``from a.b import c`` starts at ``a.b``.
    return sys.modules.get(name if statement.is_from else name.partition(".")[0])


def _uses_of_imported_name(analysis: CodeAnalysis, statement: Import) -> list[Use]:
    """Return the uses of an imported name, with paths that start at the module.

    After ``from config import limits``, the use ``limits.rows`` has the path ("limits", "rows").
    """
    uses = [
        use.with_prefix(statement.attribute_path)
        for use in analysis.uses
        if use.name == statement.variable
    ]
    if uses:
        return uses

    # The import is there for its side effects, or for other code. So assume that all of it is used.
    return [Use(statement.variable, is_global=False, attribute_path=statement.attribute_path)]
