"""Collects the strings in a call's code and arguments, which suggest what files it may read."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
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
    passed_values = (*extra_values, *[argument.value for argument in call.arguments])

    # A path such as "~/data/*.csv" exists only once the code has expanded it.
    patterns = {path for path in call.missing_paths if "*" in path or path.startswith("~")}

    # The code may read the data files of its own modules, and of a package that a string names, as
    # in `importlib.resources.files("shop")`.
    directories = {path for analysis in analyses for path in analysis.files.module_directories}
    for package in code_strings & sys.modules.keys():
        directories.update(directories_of(package))

    # Read the variables. Give each variable and argument a token that changes with its contents.
    variable_values = []
    identities: dict[int, Hashable] = {}
    for analysis in {analysis.digest: analysis for analysis in analyses}.values():
        for position, read_value in enumerate(analysis.files.getters):
            value = read_value()
            variable_values.append(value)
            identities[id(value)] = analysis.digest, position
    for hashed_arguments in call.hashed_arguments:
        for argument, fingerprint in hashed_arguments:
            identities[id(argument.value)] = fingerprint.digest

    has_unknown_objects = False
    runs_queries = False
    for analysis in analyses:
        if analysis.origin.tracking.hides_values or analysis.origin.large_packages:
            has_unknown_objects = True
        if analysis.names.query_runners:
            runs_queries = True

    functions = [each for analysis in analyses for each in analysis.definitions.functions]
    identifiers = {name for analysis in analyses for name in analysis.names.identifiers}
    submodules = {module for module in call.library_modules if "." in module}

    return CallStrings(
        # From the code:
        function_code=getattr(innermost(function), "__code__", None),
        code_objects=[each.__code__ for each in functions],
        libraries=identifiers | submodules,
        packages=call.library_packages,
        has_unknown_objects=has_unknown_objects,
        identifiers={name for analysis in analyses for name in analysis.names.read},
        code_strings=code_strings | patterns,
        package_directories=directories,
        find_queried_globals=partial(_find_queried_globals, analyses) if runs_queries else None,
        # From the variables that the code reads:
        variable_values=variable_values,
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
