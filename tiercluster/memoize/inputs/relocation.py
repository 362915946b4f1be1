"""Stores the paths of a cached function's input files so that they work in any checkout.

A `Location` is a path relative to a root: the project, the home directory, or none. If it is not
*required*, a colleague may lack the file there, but must not have a different one.

A colleague who calls the same function has the project in another directory, and has another home
directory. Their check of a result must look at the files that their own run would read.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from os import pardir
from typing import NamedTuple

from tiercluster.memoize.code.projects import user_home_prefixes
from tiercluster.platforms.paths import HOME_VARIABLE, os_path

from .files import model_directory
from .input_checks import InputChecker
from .named_files import ABSOLUTE_PATH_FUNCTIONS, CallStrings
from .traces import Root
from .watching import Watch


class Location(NamedTuple):
    """A place at which another checkout has to check a file.

    Attributes:
        root: The directory that ``name`` is relative to.
        name: The rest of the path.
        is_required: Whether the file must be there. If not, it only must not differ.
    """

    root: Root
    name: str
    is_required: bool = True


class Relocator:
    """Guesses how one run built its paths, and so where another checkout would look for them."""

    def __init__(self, watch: Watch, strings: CallStrings, checker: InputChecker) -> None:
        self._watch = watch
        self._strings = strings
        self._project = checker.project
        self._home_prefixes = user_home_prefixes()
        self._models = model_directory()

    def locations_of(self, name: str) -> Iterator[Location]:
        """Yield each place where a colleague's copy of the project might look for a file.

        The colleague has the project and the home directory elsewhere. We do not know which of
        those our function has built the file's path from, so there may be several candidates.
        """
        # Another ``HF_HOME`` may have another revision of a model.
        path = self._watch.absolute(name)
        if path.startswith(self._models):
            yield Location(Root.MODELS, path.removeprefix(self._models), is_required=False)

        if os_path.isabs(name):
            yield from self._locations_of_absolute_path(name)
            return

        yield Location(Root.NONE, name)  # relative to the working directory, for everyone
        if self.may_start_from_home(name):
            yield Location(Root.HOME, name, is_required=False)

    def _locations_of_absolute_path(self, path: str) -> Iterator[Location]:
        """Yield each place where a colleague might look for the file that we have at this path.

        Our ``/home/ann/shop/a.csv``, for example, may be their ``/home/bob/shop/a.csv``. The file
        must exist at a location that ``is_required``, and may be missing at the others.
        """
        # This is "a.csv" relative to the project if ``shop`` is the project, and otherwise
        # "shop/a.csv" relative to the home. A path outside both stays absolute.
        rooted = self._relative_to_root(path)

        # 1. A path that the code spells out is the same for everyone. A path that is built at run
        #    time, as from ``__file__``, may start somewhere else for a colleague.
        is_hard_coded = path.startswith(self._hard_coded_prefixes)
        if is_hard_coded:
            yield Location(Root.NONE, path)
        else:
            yield from self._locations_of_built_path(path, rooted)

        # 2. Code that calls ``Path.home()`` or the like may also look in the colleague's home.
        path_in_home = self._relative_to_home(path)
        if path_in_home is not None and self.uses_home:
            if rooted.root is Root.PROJECT:  # The project is its more likely starting point.
                yield Location(Root.HOME, path_in_home, is_required=False)
            elif is_hard_coded:
                yield Location(Root.HOME, path_in_home)

        # 3. A path outside the project may have been built from it, as in ``PROJECT / "../data"``.
        is_outside_project = bool(self._project) and rooted.root is not Root.PROJECT
        if is_outside_project and self._may_start_from_project(is_hard_coded=is_hard_coded):
            yield self._location_beside_project(path, rooted, is_hard_coded=is_hard_coded)

    def may_start_from_home(self, name: str) -> bool:
        """Return whether the call may have built a file's path from the user's home directory."""
        if not self.uses_home:
            return False
        if os_path.isabs(name):
            return bool(self._relative_to_home(name))
        # A file that the code only names is recorded as relative if the working directory has it.
        return f"{self._watch.directory}/" in self._home_prefixes

    def _relative_to_home(self, path: str) -> str | None:
        """Return a path relative to the user's home directory, or None if it is not inside."""
        for prefix in self._home_prefixes:
            if f"{path}/".startswith(prefix):
                return path[len(prefix) :]
        return None

    @cached_property
    def uses_home(self) -> bool:
        """Whether the call has the means to build a path from the user's home directory."""
        if HOME_VARIABLE in self._watch.variables or self._strings.uses_home_directory:
            return True
        # A path in the project was probably built from ``__file__``, even if it is in the home.
        return self.holds_home_itself or bool(self._paths_in_home - self._paths_in_project)

    @cached_property
    def holds_home_itself(self) -> bool:
        """Whether a variable or argument is the home directory itself, not a path below it."""
        return any(self._relative_to_home(path) == "" for path in self._paths_in_home)

    def _may_start_from_project(self, *, is_hard_coded: bool) -> bool:
        """Return whether the code has the means to build a path from the project's directory."""
        if "__file__" in self._strings.identifiers:
            return True
        return not is_hard_coded and self._knows_project_path

    def _locations_of_built_path(self, path: str, rooted: Location) -> list[Location]:
        """Return where a colleague might look for an absolute path that was built at run time.

        Libraries make paths absolute, so this one may have been relative to the working directory.
        It is then checked in both places, and need not exist in the less likely one.

        Args:
            path: The absolute path.
            rooted: The same path relative to the project or the user's home, if it is inside.
        """
        # ``data/a.csv`` may have been relative if a string in the call begins with ``data``.
        relative_path = os_path.relpath(path, self._watch.directory or "/")
        first_segment = relative_path.partition("/")[0]
        if first_segment not in self._first_segments:
            return [rooted]

        if rooted.root is Root.PROJECT:
            return [rooted, Location(Root.NONE, relative_path, is_required=False)]
        return [Location(Root.NONE, relative_path), rooted._replace(is_required=False)]

    def _location_beside_project(
        self, path: str, rooted: Location, *, is_hard_coded: bool
    ) -> Location:
        """Express a path outside the project relative to the project, as in ``../data.csv``.

        Suppose /a/project/train.py reads ``Path(__file__).parents[1] / "data.csv"``. The same
        script in /b/project has the same cache key, but must check /b/data.csv, not /a/data.csv.

        Args:
            path: The absolute path.
            rooted: The same path, relative to the home directory if it is inside.
            is_hard_coded: Whether the code spells out the absolute path.
        """
        relative_path = os_path.relpath(path, self._project)

        # Require a colleague to have the file there only if our path has no other explanation.
        is_built_from_home = rooted.root is Root.HOME and self.uses_home
        has_other_explanation = is_hard_coded or is_built_from_home

        # Code that builds ``../../shared/data.csv`` from the project must have the string "shared".
        names = [segment for segment in relative_path.split("/") if segment != pardir]
        first_name = names[0] if names else ""
        is_required = first_name in self._all_segments and not has_other_explanation
        return Location(Root.PROJECT, relative_path, is_required)

    def _relative_to_root(self, path: str) -> Location:
        """Express an absolute path relative to the project or the user's home, if it is inside."""
        for root, prefix in self._root_prefixes:
            if prefix not in ("", "/") and f"{path}/".startswith(prefix):
                return Location(root, path[len(prefix) :])
        return Location(Root.NONE, path)

    @cached_property
    def _root_prefixes(self) -> list[tuple[Root, str]]:
        """The directories that paths may be relative to, with final slashes, best first."""
        prefixes = []
        if self._project:
            real_project = os_path.realpath(self._watch.absolute(self._project))
            prefixes.append((Root.PROJECT, self._project))
            prefixes.append((Root.PROJECT, os_path.join(real_project, "")))
        prefixes += [(Root.HOME, prefix) for prefix in self._home_prefixes]
        return prefixes

    @cached_property
    def _paths_in_project(self) -> set[str]:
        if not self._project:
            return set()
        return {path for path in self._strings.paths if f"{path}/".startswith(self._project)}

    @cached_property
    def _paths_in_home(self) -> set[str]:
        return {path for path in self._strings.paths if self._relative_to_home(path) is not None}

    @cached_property
    def _knows_project_path(self) -> bool:
        """Whether the code has an absolute path in the project to build others from."""
        if self._paths_in_project:
            return True
        return not ABSOLUTE_PATH_FUNCTIONS.isdisjoint(self._strings.identifiers)

    @cached_property
    def _hard_coded_prefixes(self) -> tuple[str, ...]:
        """The fixed beginnings of the absolute paths that the code or the arguments spell out.

        For example, ``f"/data/sales/{year}.csv"`` gives ``/data/sales/``. A colleague who has the
        same cache key has the same strings, and so reads the same paths.
        """
        # Leave out each `Path` object below the project or the home. The key has only its relative
        # part, so a colleague with the same key has a different absolute path.
        portable_paths = self._paths_in_project | self._paths_in_home
        texts = {*self._strings.all_strings, *self._strings.paths} - portable_paths

        prefixes = [_before_first_placeholder(text) for text in texts if os_path.isabs(text)]
        # A string such as "/sales.csv" is more likely the end of a longer path.
        return tuple(prefix for prefix in prefixes if prefix.count("/") > 1)

    @cached_property
    def _first_segments(self) -> set[str]:
        """The names with which the call's relative paths begin."""
        texts = (*self._strings.all_strings, *self._strings.paths)
        first_segments = {os_path.normpath(text).partition("/")[0] for text in texts}
        return first_segments - {"", pardir}

    @cached_property
    def _all_segments(self) -> set[str]:
        return {segment for text in self._strings.all_strings for segment in text.split("/")}


def _before_first_placeholder(text: str) -> str:
    """Return a text up to its first format field or wildcard: "/data/" for "/data/*.csv"."""
    return re.split(r"[{*]", text)[0]
