"""Collects the strings in a call's code and arguments, which suggest what files it may read."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

from tiercluster.memoize.code.origins import directories_of, innermost
from tiercluster.memoize.inputs.named_files import CallStrings
from tiercluster.memoize.inputs.value_strings import strings_in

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
    all_code = call.reachable_code
    code_strings = {text for code in all_code for text in code.files.strings}

    # A string may name a package that has data files, as in `importlib.resources.files("shop")`.
    directories = {path for code in all_code for path in code.files.module_directories}
    for package in code_strings & sys.modules.keys():
        directories.update(directories_of(package))

    # A path such as "~/data/*.csv" does not exist, but the code that reads it will expand it.
    patterns = {path for path in call.missing_paths if "*" in path or path.startswith("~")}
    passed_values = (*extra_values, *(argument.value for argument in call.arguments))

    return CallStrings(
        # From the code:
        function_code=getattr(innermost(function), "__code__", None),
        code_objects=[each.__code__ for code in all_code for each in code.definitions.functions],
        libraries={name for code in all_code for name in code.names.identifiers},
        packages=call.library_packages,
        has_unknown_objects=any(
            code.origin.tracking.hides_values or code.origin.large_packages for code in all_code
        ),
        identifiers={name for code in all_code for name in code.names.read},
        code_strings=code_strings | patterns,
        package_directories=directories,
        # From the variables that the code reads:
        variable_values=[getter() for code in all_code for getter in code.files.getters],
        variable_paths={path for code in all_code for path in code.files.paths},
        variable_strings={string for code in all_code for string in code.files.variable_strings},
        # From the arguments:
        arguments={argument.name: argument.value for argument in call.arguments},
        argument_values=passed_values,
        argument_strings={text for value in passed_values for text in strings_in(value)},
        argument_paths=call.paths,
    )
