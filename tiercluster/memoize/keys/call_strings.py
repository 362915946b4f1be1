"""Collects the strings in a call's code and arguments, which suggest what files it may read."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from types import CodeType
from typing import Any

from tiercluster.memoize.code.origins import directories_of, innermost, module_name
from tiercluster.memoize.inputs.named_files import CallStrings
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.string_references import globals_named_in

from .call import Call


def collect_call_strings(
    function: Callable[..., Any], call: Call, extra_values: Sequence[Any]
) -> CallStrings:
    """Collect the strings and paths in a call's code and arguments that may name files.

    Args:
        function: The user's function.
        call: The call.
        extra_values: Further values to search, such as the items of a batch.
    """
    # These are the analyses of the function, and of any functions and classes in its arguments.
    analyses = call.reachable_code
    code_strings = {text for analysis in analyses for text in analysis.files.strings}
    directories = _package_directories(analyses, code_strings)
    patterns = _unexpanded_paths(call)
    passed_values = (*extra_values, *(argument.value for argument in call.arguments))

    has_unknown_objects = any(map(_has_skipped_objects, analyses))
    variable_values = _read_variables(analyses)
    identities = _content_ids(call, variable_values)
    identifiers = {name for analysis in analyses for name in analysis.names.identifiers}
    submodules = {module for module in call.library_modules if "." in module}

    return CallStrings(
        # From the code:
        function_code=getattr(innermost(function), "__code__", None),
        code_objects=_code_objects_in(analyses),
        libraries=identifiers | submodules,
        packages=call.library_packages,
        has_unknown_objects=has_unknown_objects,
        identifiers={name for analysis in analyses for name in analysis.names.read},
        code_strings=code_strings | patterns,
        package_directories=directories,
        find_queried_globals=_queried_globals_finder(analyses),
        # From the variables that the code reads:
        variable_values=list(variable_values.values()),
        identities=identities,
        variable_paths={path for analysis in analyses for path in analysis.files.paths},
        variable_strings={
            string for analysis in analyses for string in analysis.files.variable_strings
        },
        # From the arguments:
        arguments={argument.name: argument.value for argument in call.arguments},
        argument_values=passed_values,
        argument_strings={text for value in passed_values for text in strings_in(value)},
        argument_paths=call.paths,
    )


def _unexpanded_paths(call: Call) -> set[str]:
    """Return the paths such as "~/data/*.csv", which exist only once the code has expanded them."""
    return {path for path in call.missing_paths if "*" in path or path.startswith("~")}


def _code_objects_in(analyses: Sequence[Reach]) -> list[CodeType]:
    return [
        function.__code__ for analysis in analyses for function in analysis.definitions.functions
    ]


def _package_directories(analyses: Sequence[Reach], code_strings: set[str]) -> set[str]:
    """Return the directories of the modules and packages whose data files the code may read."""
    directories = {path for analysis in analyses for path in analysis.files.module_directories}

    # A string may name a package, as in `importlib.resources.files("shop")`.
    for package in code_strings & sys.modules.keys():
        directories.update(directories_of(package))
    return directories


def _has_skipped_objects(analysis: Reach) -> bool:
    """Return whether the user's options, or the size of a package, hide objects from analysis."""
    return bool(analysis.origin.tracking.hides_values or analysis.origin.large_packages)


def _read_variables(analyses: Sequence[Reach]) -> dict[Hashable, Any]:
    """Return the value of each variable, by the hash of its analysis and its position there."""
    return {
        (analysis.digest, position): read_value()
        for analysis in analyses
        for position, read_value in enumerate(analysis.files.getters)
    }


def _content_ids(call: Call, variable_values: dict[Hashable, Any]) -> dict[int, Hashable]:
    """Map the `id` of each variable and argument to a token that changes with its contents."""
    tokens = {id(value): token for token, value in variable_values.items()}
    for hashed_arguments in call.hashed_arguments:
        for argument, fingerprint in hashed_arguments:
            tokens[id(argument.value)] = fingerprint.digest
    return tokens


def _queried_globals_finder(analyses: Sequence[Reach]) -> Callable[[str], Iterator[str]] | None:
    """Return a function that finds the globals in a query. None if the code runs no queries."""
    runs_queries = any(analysis.names.query_runners for analysis in analyses)
    return partial(_find_queried_globals, analyses) if runs_queries else None


def _find_queried_globals(analyses: Sequence[Reach], query: str) -> Iterator[str]:
    """Yield the tracked globals that a query names, in each module that may run queries."""
    for analysis in analyses:
        for runner in analysis.names.query_runners:
            for variable in globals_named_in([query], runner.identifiers):
                if variable.name not in runner.namespace:
                    continue
                name_in_key = f"{module_name(runner.namespace)}.{variable.name}"
                if not analysis.origin.tracking.is_untracked(name_in_key, variable.name):
                    yield f"{runner.namespace.get('__name__')}.{variable.name}"
