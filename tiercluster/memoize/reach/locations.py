"""Decides whether the name of the checkout or the working directory belongs in a cache key."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.folder_names import Variable, name_in_calls, reads_folder_name
from tiercluster.memoize.code.origins import file_of, portable_path
from tiercluster.memoize.inputs.value_strings import variable_strings_in

from .findings import Findings

MAX_REMEMBERED: Final = 64  # combinations of paths in arguments, for one function

_WORKING_DIRECTORY = {Variable("cwd"): 0, Variable("getcwd"): 0}  # the functions that return it


class LocationUse:
    """Tells whether some code reads the names of the folders that keys normally leave out.

    Attributes:
        names_checkout: It reads the checkout's name from ``__file__`` or from a variable.
        names_working_directory: It reads the name of the working directory.
        names_any_folder: It does either.
    """

    def __init__(self, findings: Findings) -> None:
        self._checkout = findings.origin.checkout
        self._codes = [function.__code__ for function in findings.definitions.functions]
        self._answers_by_depths: Recent[frozenset[tuple[Variable, int]], bool] = Recent(
            MAX_REMEMBERED
        )

        depths = self._lowest_depths([*_paths_in_variables(findings), *_source_files(findings)])
        self.names_checkout = reads_folder_name(self._codes, depths)
        self.names_working_directory = reads_folder_name(self._codes, _WORKING_DIRECTORY)
        self.names_any_folder = self.names_checkout or self.names_working_directory

    def names_checkout_given(self, arguments: Sequence[tuple[str, Any]]) -> bool:
        """Return whether the code reads the name of the project's folder from a call's arguments.

        Keys normally leave out where the project is checked out, so that colleagues share results.
        But if ``def run(folder): return folder.name`` is passed the project's folder, its result
        differs between checkouts.

        Args:
            arguments: Pairs of a parameter's name and its value.
        """
        if not self._codes:
            return False

        # Find how many levels below the project's folder the path in each argument is.
        function_name = name_in_calls(self._codes[0])  # the cached function comes first
        depths = self._lowest_depths(list(_paths_in_arguments(function_name, arguments)))

        # The answer depends only on those depths, so it can be reused for other calls.
        cache_key = frozenset(depths.items())
        answer = self._answers_by_depths.get(cache_key)
        if answer is None:
            answer = reads_folder_name(self._codes, depths)
            self._answers_by_depths.put(cache_key, answer)
        return answer

    def _lowest_depths(self, paths: Sequence[tuple[Variable, str]]) -> dict[Variable, int]:
        """Return how many levels below the checkout the path in each variable is.

        The checkout itself has the depth 0, and its "data/a.csv" has 2. A variable with several
        paths gets the lowest depth. Paths outside the checkout are left out.
        """
        depths: dict[Variable, int] = {}
        if not self._checkout:
            return depths

        # `portable_path` turns a path in the checkout into: placeholder + "/data/a.csv".
        placeholder = portable_path(self._checkout.removesuffix("/"), self._checkout)
        for variable, path in paths:
            first, *segments = portable_path(path, self._checkout).removesuffix("/").split("/")
            if first != placeholder:
                continue  # the path is outside the checkout

            levels_up = segments.count("..")
            levels_down = len(segments) - levels_up
            depth = levels_down - levels_up
            depths[variable] = min(depth, depths.get(variable, depth))
        return depths


def _paths_in_arguments(
    function_name: str, arguments: Sequence[tuple[str, Any]]
) -> Iterator[tuple[Variable, str]]:
    """Yield each string in a call's arguments, with the parameter or attribute that holds it."""
    for parameter, value in arguments:
        for holder, text, _ in variable_strings_in(parameter, value):
            if holder is None:  # an item of a container
                yield Variable(parameter, function_name, is_container=True), text
            elif holder == parameter:
                yield Variable(parameter, function_name), text
            else:  # an attribute of the argument
                yield Variable(str(holder)), text


def _paths_in_variables(findings: Findings) -> Iterator[tuple[Variable, str]]:
    for holder, text, _ in findings.files.variable_strings:
        if holder is not None:
            yield Variable(holder), text
    for variable in findings.variables.values():
        for path in variable.paths:
            yield Variable(variable.id.name, is_container=True), path


def _source_files(findings: Findings) -> Iterator[tuple[Variable, str]]:
    for function in findings.definitions.functions:
        file = file_of(function.__globals__)
        if file and "__file__" in analyze(function.__code__).names_read:
            yield Variable("__file__"), file
