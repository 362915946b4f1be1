"""Finds the files and folders that the strings in a call's code, variables and arguments name.

Polars, DuckDB and other processes open files without Python's knowledge, but Python has to give
them the names. A string names a file if such a file exists, whatever library the code uses.
"""

from __future__ import annotations

import glob
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice, product
from pathlib import PurePath
from types import CodeType
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, may_name_file
from tiercluster.memoize.code.path_uses import (
    Role,
    StringLiteral,
    find_roles,
    replacements_in,
)
from tiercluster.memoize.code.strings import PARAMETER
from tiercluster.platforms.paths import is_remote, os_path, slashed
from tiercluster.values.classes import attributes

from .files import (
    Listing,
    contains_system_folder,
    is_searchable,
    is_specific_path,
    matches_glob,
    user_cache_directories,
)
from .folders import NO_SUFFIX, file_type_of, names_that_may_exist
from .reader_calls import Mention, find_mentions_passed_to_readers, is_only_read_in_query
from .value_strings import (
    MAX_SEARCHED,
    VariableString,
    has_unsearched_items,
    is_plain_record,
    plain_strings_in,
    text_of,
    variable_strings_in,
)

MAX_DIRECTORIES: Final = 100  # in which a missing file is looked up
MAX_LEVELS: Final = 4  # of directories above and below a path in which a name is looked up
# If a helper's f-string matches more files, the call's arguments are filled in to narrow it.
MAX_GUESSED: Final = 100
# With these, code gets the absolute path of its working directory.
ABSOLUTE_PATH_FUNCTIONS: Final = frozenset(
    ("cwd", "getcwd", "abspath", "realpath", "resolve", "absolute")
)

_PARENT_FUNCTIONS = frozenset(("parent", "parents", "dirname"))
# With these, code may read an attribute without spelling its name.
_REFLECTION = frozenset(("vars", "getattr", "__dict__", "asdict", "astuple", "dict", "model_dump"))
_WORD = lazy_pattern(r"\w[\w-]*")
# A template without a suffix, like ``f"fold{n}"``, may name a folder. ``f"{n}ms"`` is too vague.
_FOLDER_TEMPLATE = lazy_pattern(r"\w[\w-]{2,}(\{\}[\w-]*)+|\{\}[_-]\w{3,}")
_DATABASE_URL = lazy_pattern(r"[\w+]+:///([^?]+).*")  # An absolute path has a fourth slash.
_SUFFIX = lazy_pattern(r"(\.\w{1,11}){1,2}")
_NAME_OR_ENDING = lazy_pattern(r"[\w.-]*\.[A-Za-z]\w*")  # ``labels.csv``, ``_mask.png``, ``.json``
_QUOTED = lazy_pattern(r"""['"]([^'"\n]{1,255})['"]""")  # such as a file name in a query
_UPPER_CASE_WORD = lazy_pattern(r"\b[A-Z][A-Z0-9_]{1,63}\b")
_FORMAT_FIELD = lazy_pattern(
    rf"\{{(?:{PARAMETER}(?P<parameter>\w+):)?(?P<format>[^{{}}]*)\}}|%\d*[sd]"
)


class _StringUse(NamedTuple):
    """A string or one of `pathlib`'s paths, and what the code does with it."""

    text: str
    role: Role
    is_path: bool


@dataclass
class CallStrings:
    """The strings of one call, and the files and folders that they name.

    Attributes:
        code_objects: The user's code that the call may run.
        identifiers: The names of the attributes and globals that this code uses.
        libraries: The names that it uses, with libraries under their own names.
        packages: The top-level packages that its code, variables and arguments come from.
        has_unknown_objects: Whether the decorator's options, or the size of a package, hide some
            of those from us.
        code_strings: The strings in the code and its variables.
        function_code: The code of the cached function itself.
        variable_strings: The strings in the variables, each with the name that holds it.
        arguments: The call's arguments, by name.
        argument_values: The arguments, the items of a batch, and the values of the environment
            variables that the run read.
        variable_values: The values of the variables.
        identities: For the arguments and variables that the key has hashed, by their ids, something
            that is equal only for values with the same contents.
        argument_strings: The strings in ``argument_values``.
        argument_paths: The `Path` objects in the arguments.
        variable_paths: The `Path` objects in the variables.
        package_directories: The directories that the code gets from ``__file__`` or from a
            package's name.
        find_queried_globals: Returns the globals, as ``module.name``, that a library would look up
            if the code passed it a text as a query. None if the code runs no queries.
        function_strings: The strings in ``function_code``.
        all_strings: The ``code_strings`` and the ``argument_strings``.
        paths: The ``argument_paths``, ``variable_paths`` and ``package_directories``, sorted.
    """

    code_objects: Sequence[CodeType]
    identifiers: Collection[str]
    libraries: Collection[str]
    packages: Collection[str]
    has_unknown_objects: bool
    code_strings: set[str]
    function_code: CodeType | None
    variable_strings: Collection[VariableString]
    arguments: Mapping[str, Any]
    argument_values: Sequence[Any]
    variable_values: Sequence[Any]
    identities: Mapping[int, Hashable]
    argument_strings: set[str]
    argument_paths: Collection[str]
    variable_paths: Collection[str]
    package_directories: Collection[str]
    find_queried_globals: Callable[[str], Iterable[str]] | None

    def __post_init__(self) -> None:
        """Normalize the strings as paths, and add the quoted strings inside them.

        For example, the query ``SELECT * FROM 'sales.csv'`` also gives ``sales.csv``.
        """
        self.code_strings = _possible_paths_in(self.code_strings)
        self.function_strings = set[str]()
        if self.function_code is not None:
            self.function_strings = _possible_paths_in(analyze(self.function_code).strings)

        # The arguments may come from a website's visitor, and merely testing a path such as
        # ``//host/share`` would connect to that host.
        in_arguments = _possible_paths_in(self.argument_strings)
        self.argument_strings = {text for text in in_arguments if not is_remote(text)}
        self.all_strings = self.code_strings | self.argument_strings

        paths = {*self.argument_paths, *self.variable_paths, *self.package_directories}
        self.paths = sorted(map(slashed, paths))

    # --- what the call names --------------------------------------------------------------------

    def find_files(self) -> list[str]:
        """Return the existing files that the call names, or can derive from a file argument."""
        # A single word, such as "Makefile", may name a file that has no suffix.
        words = filter(_WORD().fullmatch, (*self._top_level_arguments, *self.code_strings))
        names = {*self._complete_names, *words}

        found: list[str] = []
        for directory in self.search_directories:
            paths = [join_name(directory, name) for name in names_that_may_exist(directory, names)]
            found += sorted(filter(os_path.isfile, paths))

        # Look in the home and parent directories for the file names that exist nowhere else.
        if self._home_and_parent_directories:
            for name in self._complete_names:
                if not any(map(os_path.isfile, self._candidate_paths(name))):
                    found += filter(os_path.isfile, self._paths_in_home_and_parents(name))

        named = [path for path in found if _base_name(path) not in self._names_in_unread_attributes]
        arguments = [path for path in named if _base_name(path) in self._argument_base_names]
        return named + self._find_derived_files(arguments)

    def _find_derived_files(self, paths: Sequence[str]) -> list[str]:
        """Return the existing files whose names the code may derive from these paths.

        From ``images/a.png``, code that has the right strings may get ``images/a.json``,
        ``images/labels.csv`` or ``masks/a.png``.
        """
        if not paths:
            return []

        derived = set[str]()
        for text in self.code_strings:
            if _NAME_OR_ENDING().fullmatch(text):
                derived.update(_with_name_or_ending(paths, text))
        for code in self.code_objects:  # as in ``.replace("images", "masks")``
            derived.update(_replace_in_each(paths, replacements_in(code)))

        derived.difference_update(paths)
        return sorted(path for path in derived if not is_remote(path) and os_path.isfile(path))

    def find_missing(self, is_wanted: Callable[[str], bool]) -> list[str]:
        """Return the paths at which a file might appear, for each wanted name that has none."""
        missing = []
        for name in self._complete_names:
            if is_wanted(name):
                paths = self._candidate_paths(name)
                if not any(os_path.exists(path) for path in paths):
                    missing += paths
        return missing

    def find_folders(self) -> list[str]:
        """Return the directories that are named by themselves, and not as the start of a path."""
        return [name for name in self._data_directories if not self.is_only_a_prefix(name)]

    def find_globs(self, command_words: Iterable[str]) -> Iterator[tuple[str, list[Listing]]]:
        """Yield each pattern such as ``data/*.csv``, with a listing for each place it may refer to.

        Args:
            command_words: The arguments of the programs that the run started.
        """
        for text in self._file_names_in_code:
            if "*" in text and "{}" not in text:
                yield text, self._listings_for(text)

        # Unlike the globs in the code, these may come from untrusted arguments, so check them.
        for text in sorted({*self._complete_names, *command_words}):
            if glob.has_magic(text) and may_name_file(text):
                listings = self._listings_for(text)
                yield text, [listing for listing in listings if _is_plausible_data_glob(listing)]

    def find_templates(self) -> Iterator[list[Listing]]:
        """Turn each name with unknown parts, like ``f"{n}.csv"``, into a glob in each directory."""
        for text in self._file_names_in_code:
            if "{}" in text:
                yield self._listings_for(_template_to_glob(text))

    def fill_template(self, template: Listing) -> Iterator[str]:
        """Yield the existing files that result from putting one of the call's strings in a glob."""
        for text in sorted(self.all_strings)[:MAX_SEARCHED]:
            path = f"{template.directory}/{template.pattern.replace('*', text)}"
            if os_path.isfile(path):
                yield path

    # --- whether it names a given path ----------------------------------------------------------

    def mentions_file_or_parent(self, path: str) -> bool:
        """Return whether the call mentions a file's name, or a directory above the file."""
        if self.directory_above(path) or f"{path}/".startswith(self._template_prefixes):
            return True
        return self.mentions_file(path)

    def directory_above(self, path: str) -> str:
        """Return the nearest named directory that is or contains an absolute path; else empty.

        The result has a final slash.
        """
        matching = [prefix for prefix in self._directory_prefixes if f"{path}/".startswith(prefix)]
        return max(matching, default="")

    def mentions_file(self, path: str) -> bool:
        """Return whether any of the call's strings ends with this file's name."""
        return self.is_named_in_code(path) or _base_name(path) in self._argument_base_names

    def is_named_in_code(self, path: str) -> bool:
        """Return whether a string in the code or a global ends with this file's name."""
        return _base_name(path) in self._code_base_names

    def is_hard_coded(self, path: str) -> bool:
        """Return whether a path's last segment is in the code or a global, but in no argument."""
        return _base_name(path) in self._hard_coded_segments

    def may_vary_between_calls(self, path: str) -> bool:
        """Return whether a path's last segment is not hard-coded, or is an item of a global."""
        return not self.is_hard_coded(path) or _base_name(path) in self._base_names_in_containers

    def is_only_given_to_readers(self, path: str) -> bool:
        """Return whether the code uses a file's name only in calls such as ``read_csv(name)``.

        If so, the function cannot have written the file. In case of doubt, the answer is False.
        """
        name = _base_name(path)

        # The string literals, variables and parameters that end in the name.
        mentions = [Mention(text, is_literal=True) for text in self._literals_by_base_name[name]]
        for variable, text, _is_path in (*self.variable_strings, *self._strings_in_arguments):
            if _base_name(text) == name:
                mentions.append(Mention(variable or "", is_literal=False))

        # The strings that have the name inside, like ``FROM 'a.csv'``.
        queries = [text for text in self.code_strings if name in text and _base_name(text) != name]
        if not mentions and not queries:
            return False  # The name is not in the code at all.

        # We cannot tell what the code does with the result of an f-string like ``f"plot_{n}.png"``.
        # One that fixes only the suffix, like ``f"{n}.png"``, does not count.
        may_come_from_fstring = self.guess_output_pattern(path) != file_type_of(path)
        if may_come_from_fstring:
            return False

        if not all(is_only_read_in_query(query, name) for query in queries):
            return False
        return all(self._is_only_passed_to_readers.get(mention) for mention in mentions)

    @cached_property
    def _is_only_passed_to_readers(self) -> dict[Mention, bool]:
        return find_mentions_passed_to_readers(self.code_objects)

    @cached_property
    def _literals_by_base_name(self) -> dict[str, list[str]]:
        literals = defaultdict[str, list[str]](list)
        for mention in self._is_only_passed_to_readers:
            if mention.is_literal:
                literals[_base_name(mention.text)].append(mention.text)
        return literals

    def is_argument(self, path: str) -> bool:
        """Return whether a path is a `Path` in the arguments, or a string argument of its own."""
        texts = [*self.argument_paths, *map(text_of, self.arguments.values())]
        return any(path == os_path.normpath(expand_home(text)) for text in texts if text)

    def is_named_after_argument(self, path: str) -> bool:
        """Return whether a file seems named after an argument, as ``a.wav`` after ``in/a.mp4``."""
        stem = _stem_of(path)
        return any(argument_stem in stem for argument_stem in self._argument_stems)

    def guess_output_pattern(self, path: str) -> str:
        """Return a glob for the base names that other calls would give to this output file.

        That is the longest matching template in the code, such as ``plot_*.png``, or else the
        file's type, such as ``*.png``.
        """
        patterns = [file_type_of(path)]
        for text in sorted(self.code_strings):
            pattern = _template_to_glob(_base_name(_blank_out_fields(text)))
            if "*" in pattern and matches_glob(_base_name(path), pattern):
                patterns.append(pattern)
        return max(patterns, key=len)

    @cached_property
    def _argument_base_names(self) -> set[str]:
        return set(map(_base_name, self.argument_strings))

    @cached_property
    def _code_base_names(self) -> set[str]:
        return set(map(_base_name, self.code_strings))

    @cached_property
    def _base_names_in_containers(self) -> set[str]:
        return {_base_name(text) for holder, text, _ in self.variable_strings if not holder}

    @cached_property
    def _hard_coded_segments(self) -> set[str]:
        segments = {segment for text in self.code_strings for segment in text.split("/")}
        return segments - self._argument_base_names

    @cached_property
    def _argument_stems(self) -> set[str]:
        """The parts of the arguments that may reappear in the name of an output file."""
        texts = sorted(self.argument_strings)[:MAX_SEARCHED]
        stems = {_stem_of(text) for text in texts if not os_path.isdir(text)}
        stems.update(str(value) for value in self.arguments.values() if type(value) is float)
        stems.discard("")
        return stems

    @cached_property
    def _directory_prefixes(self) -> tuple[str, ...]:
        return tuple(f"{os_path.abspath(directory)}/" for directory in self._data_directories)

    @cached_property
    def _template_prefixes(self) -> tuple[str, ...]:
        """The absolute directories with which the code's f-strings and glob patterns begin.

        For example, ``f"/data/sales/{year}.csv"`` gives ``/data/sales/``.
        """
        prefixes = []
        for text in self.code_strings:
            directory = _fixed_directory_of(text)
            if directory is not None and is_specific_path(directory):
                prefixes.append(f"{directory}/")
        return tuple(prefixes)

    # --- the directories in which a name may lie ------------------------------------------------

    @cached_property
    def named_directories(self) -> list[str]:
        """The existing directories that the call names, or can build from several strings."""
        return self.search_directories[1:]

    @cached_property
    def search_directories(self) -> list[str]:
        """The directories in which to look for the file names in the code and arguments.

        The first is the working directory, as "". The others are those that the strings mention.
        """
        path_directories = [path for path in self.paths if os_path.isdir(path)]
        directories = _without_duplicates(["", *path_directories])
        if self._home_and_parent_directories:
            directories += self._find_folders_in_home_and_parents(directories)

        # Descend one level at a time, to follow a chain such as ``ROOT / "data" / "raw"``.
        names = {*self.all_strings, *self._file_names_in_code}
        newly_found = _without_duplicates(directories)
        found = dict.fromkeys(newly_found)  # an ordered set
        for _ in range(MAX_LEVELS):
            candidates = islice(self._possible_subdirectories(newly_found, names), MAX_SEARCHED)
            existing = [os_path.normpath(path) for path in candidates if os_path.isdir(path)]
            newly_found = [path for path in dict.fromkeys(existing) if path not in found]
            if not newly_found:
                break
            found |= dict.fromkeys(newly_found)
        return list(found)

    def _find_folders_in_home_and_parents(self, known_directories: Collection[str]) -> list[str]:
        """Return the folders that the code's strings name in the home or in a parent directory.

        For example, this finds ``data`` in ``Path(__file__).parents[1] / "data"``.
        """
        directory_count = len(known_directories) + len(self._home_and_parent_directories)
        max_names = MAX_SEARCHED // directory_count  # Each name is looked up in each directory.

        found: list[str] = []
        for name in self._rank_directory_names(self.code_strings)[:max_names]:
            # If ``./data`` exists, the code probably means that, rather than ``~/data``.
            directories = [*known_directories, *found]
            if not any(os_path.exists(os_path.join(directory, name)) for directory in directories):
                found += filter(os_path.isdir, self._paths_in_home_and_parents(name))
        return found

    def _possible_subdirectories(
        self, parents: Iterable[str], names: Collection[str]
    ) -> Iterator[str]:
        """Yield each parent joined to each name that may exist there, the likeliest names first."""
        for parent in parents:
            for name in self._rank_directory_names(names_that_may_exist(parent, names)):
                yield os_path.join(parent, expand_home(name))

    def _rank_directory_names(self, texts: Iterable[str]) -> list[str]:
        """Return the strings that may name directories, with the most likely ones first.

        Arguments come first, then the cached function's own strings, then those of its helpers.
        """

        def sort_key(text: str) -> tuple[bool, bool, str]:
            is_argument = text in self._top_level_arguments
            is_in_function = text in self.function_strings
            return not is_argument, not is_in_function, text  # False sorts before True.

        return sorted(filter(_may_be_directory, texts), key=sort_key)

    @cached_property
    def _top_level_arguments(self) -> set[str]:
        """The strings that are arguments themselves, rather than parts of an argument."""
        texts = {slashed(text_of(value)) for value in self.arguments.values()}
        return texts & self.argument_strings

    @cached_property
    def _data_directories(self) -> list[str]:
        """The named directories, without general ones like the project unless passed as a Path."""
        if not self.named_directories:
            return []
        path_arguments = set(map(slashed, self.argument_paths)).difference(user_cache_directories())
        return [
            directory
            for directory in self.named_directories
            if directory in path_arguments or is_specific_path(directory)
        ]

    @cached_property
    def uses_home_directory(self) -> bool:
        """Whether the call refers to the user's home, by ``~``, ``Path.home()`` or ``$HOME``."""
        has_tilde = any(text.startswith("~") for text in self.all_strings)
        return has_tilde or "home" in self.identifiers or "HOME" in self.all_strings

    @cached_property
    def _home_and_parent_directories(self) -> list[str]:
        """The user's home and the parents of the call's paths, if the code refers to those."""
        directories = []
        if self.uses_home_directory:
            directories.append(os_path.expanduser("~"))
        if not _PARENT_FUNCTIONS.isdisjoint(self.identifiers):  # as in ``path.parent``
            known_paths = self.paths[:MAX_DIRECTORIES]
            if not ABSOLUTE_PATH_FUNCTIONS.isdisjoint(self.identifiers):  # as in ``Path.cwd()``
                known_paths.append(os_path.abspath(""))

            for path in known_paths:
                parents_below_root = PurePath(path).parents[:-1]
                directories += [slashed(parent) for parent in parents_below_root[:MAX_LEVELS]]
        return _without_duplicates(directories)

    def _candidate_paths(self, name: str) -> list[str]:
        return [
            join_name(directory, name) for directory in self.search_directories[:MAX_DIRECTORIES]
        ]

    def _paths_in_home_and_parents(self, name: str) -> list[str]:
        return [os_path.join(directory, name) for directory in self._home_and_parent_directories]

    def _listings_for(self, pattern: str) -> list[Listing]:
        """Return a listing for a glob in each named directory, and in the working directory."""
        listings = [
            Listing.from_glob(pattern.lstrip("/"), directory)
            for directory in self.named_directories
        ]

        # A recursive glob such as ``**/*.csv`` probably belongs to a data directory that the call
        # names. The whole project is searched only if there is no such directory.
        if not (pattern.startswith("**") and self._data_directories):
            listings.append(Listing.from_glob(expand_home(pattern), start=""))

        # Never list the root directory: a string such as "/*.csv" is the end of a longer pattern.
        unique_listings = dict.fromkeys(listings)
        return [listing for listing in unique_listings if listing.directory.strip("/")]

    # --- strings that name nothing by themselves ------------------------------------------------

    def is_only_a_prefix(self, path: str) -> bool:
        """Return whether the code never uses a folder's name as a complete path.

        If the code only has ``DATA / "a.csv"``, then ``DATA`` is just the start of a path. The
        result then depends on that one file, and not on the whole directory.
        """
        return self._greatest_role(_base_name(path), with_paths=True) is Role.PARTIAL

    def is_only_joined(self, path: str) -> bool:
        """Return whether the code at most joins a folder's name, where it has that as a string."""
        return self._greatest_role(_base_name(path), with_paths=False) <= Role.JOINED

    def strings_ending_in_name_of(self, path: str) -> list[str] | None:
        """Return the strings in the code and arguments whose last segment is a folder's name.

        For the folder ``data/events``, examples are "events" and "../events". `Path` objects are
        left out. If neither a string nor a `Path` has the name, it was computed, and this is None.
        """
        name = _base_name(path)
        uses = self._uses_by_name.get(name)
        if uses is None:
            return None
        texts = [use.text for use in uses if not use.is_path]
        return texts + [text for text in self._plain_argument_strings if _base_name(text) == name]

    def _greatest_role(self, name: str, *, with_paths: bool) -> Role:
        uses = self._uses_by_name.get(name)
        if uses is None:  # The name was built in another way, such as from an environment variable.
            return Role.WHOLE
        roles = [use.role for use in uses if with_paths or not use.is_path]
        return max(roles, default=Role.PARTIAL)

    @cached_property
    def _plain_argument_strings(self) -> set[str]:
        """The ``argument_strings`` without `pathlib`'s paths."""
        return {text for value in self.argument_values for text in plain_strings_in(value)}

    @cached_property
    def _uses_by_name(self) -> dict[str, set[_StringUse]]:
        """How the code uses each string that may name a folder: as a whole path, or as a part.

        In ``read(folder)``, the string is a WHOLE path, so any file below it may be read. In
        ``read(f"{folder}/a.csv")``, it is PARTIAL, and the folder's other files do not matter.

        The keys are base names, such as "sales" for the string "data/sales".
        """
        uses = defaultdict[str, set[_StringUse]](set)

        # A directory that comes from ``__file__`` is the start of other paths.
        for directory in self.package_directories:
            uses[_base_name(directory)].add(_StringUse(directory, Role.PARTIAL, is_path=False))

        # Any other string has the role of its holder: the literal or the variable that has it.
        strings: set[tuple[StringLiteral | str | None, str, bool]] = set()
        for code in self.code_objects:
            strings.update((StringLiteral(text), text, False) for text in analyze(code).strings)
        strings.update(self.variable_strings, self._strings_in_arguments)

        path_parameters = frozenset(self._parameters_that_name_files())
        role_by_holder = find_roles(self.code_objects, self.function_code, path_parameters)
        for holder, text, is_path in strings:
            if _base_name(text) in self._names_in_unread_attributes:
                role = Role.PARTIAL  # The code never sees the string, so it gets the weakest role.
            elif holder is None:
                role = Role.WHOLE  # We cannot follow an item of a container, so assume the worst.
            else:
                role = role_by_holder.get(holder, Role.WHOLE)
            uses[_base_name(text)].add(_StringUse(text, role, is_path))
        return dict(uses)

    def _parameters_that_name_files(self) -> Iterator[str]:
        """Yield the parameters whose argument names a file or folder in a named directory."""
        for parameter, value in self.arguments.items():
            text = text_of(value)
            if may_name_file(text) or _WORD().fullmatch(text):
                _in_working_directory, *in_named_directories = self._candidate_paths(text)
                if any(os_path.exists(path) for path in in_named_directories):
                    yield parameter

    @cached_property
    def _strings_in_arguments(self) -> set[VariableString]:
        strings = set[VariableString]()
        for parameter, value in self.arguments.items():
            strings |= variable_strings_in(parameter, value)
        return strings

    @cached_property
    def _names_in_unread_attributes(self) -> set[str]:
        """The file and folder names that occur only in attributes which the code never reads.

        A script often passes the same ``args`` object to all its steps. A step that never reads
        ``args.output_dir`` does not depend on that directory, unless it gets the name elsewhere.
        """
        settings_objects = [value for value in self.arguments.values() if is_plain_record(value)]
        uses_reflection = not _REFLECTION.isdisjoint(self.identifiers)  # such as `getattr`
        if not settings_objects or uses_reflection:
            return set()

        # A string may mention an attribute, too, as in ``"{0.out}".format(args)``.
        words_in_strings = _WORD().findall(" ".join(self.code_strings))
        mentioned_words = {*self.identifiers, *self.arguments, *words_in_strings}

        # Code that mentions none of an object's attributes presumably passes the object to a
        # library, which may read them all.
        unread_attributes = set[str]()
        for settings_object in settings_objects:
            attribute_names = set(attributes(settings_object))
            if not attribute_names.isdisjoint(mentioned_words):
                unread_attributes |= attribute_names - mentioned_words
        if not unread_attributes:
            return set()

        # A name counts as read if it is in the code, or in any attribute that the code reads.
        unread_names = set()
        read_names = set(self._code_base_names)
        for attribute, text, _ in self._strings_in_arguments:
            if attribute in unread_attributes:
                unread_names.add(_base_name(text))
            else:
                read_names.add(_base_name(text))
        return unread_names - read_names

    # --- the names that the code may build ------------------------------------------------------

    @cached_property
    def _complete_names(self) -> list[str]:
        """The possible file names in the code and the arguments that have no unknown parts."""
        names = {text for text in self._file_names_in_code if "{}" not in text and "*" not in text}
        for text in (*self.argument_strings, *self._arguments_with_suffixes()):
            if may_name_file(text):
                names.add(text)
        return sorted(names)

    @cached_property
    def _file_names_in_code(self) -> list[str]:
        """The possible file names in the code, with ``{}`` for each part that is not known."""
        names = set[str]()
        for text in self.code_strings:
            if _FORMAT_FIELD().search(text):
                names.update(self._names_from_format_string(text))
            elif may_name_file(text):
                names.add(text)

        # An unknown directory at the start is covered by looking in all named directories.
        relative_names = {name.removeprefix("{}/") for name in names}
        return sorted(filter(_WORD().search, relative_names))

    def _names_from_format_string(self, text: str) -> Iterator[str]:
        """Yield the file and folder names that a format string in the code may produce.

        With the argument ``year=2024``, ``f"{year}/{city}.csv"`` gives ``2024/{}.csv``.
        """
        candidates = [self._fill_in_arguments(text)]

        # In a helper function, ``year`` need not be the cached function's argument of that name.
        # So also try the string with all of its fields unknown.
        is_in_helper = text not in self.function_strings
        if is_in_helper:
            candidates.append(_blank_out_fields(text))

        for candidate in candidates:
            if _may_be_file_template(candidate):  # such as "{}.csv", unlike "step {}/{}"
                yield candidate
            if _FOLDER_TEMPLATE().fullmatch(candidate):  # such as "fold{}"
                yield f"{candidate}/"

    def _fill_in_arguments(self, text: str) -> str:
        """Replace each field of a format string by the argument that it names, or by ``{}``."""

        def format_field(field: re.Match[str]) -> str:
            value = self.arguments.get(field["parameter"])
            if type(value) in (str, int) or issubclass(type(value), PurePath):
                with suppress(TypeError, ValueError):  # The format may not suit the value.
                    return slashed(format(value, field["format"]))
            return "{}"

        return _FORMAT_FIELD().sub(format_field, text)

    def _arguments_with_suffixes(self) -> list[str]:
        """Return the file names that the code may build as in ``"data/" + argument + ".csv"``."""
        suffixes = sorted(filter(_SUFFIX().fullmatch, self.code_strings))
        if not suffixes:
            return []

        prefixes = sorted(text for text in self.code_strings if "/" in text and " " not in text)
        combinations = product(["", *prefixes], sorted(self.argument_strings), suffixes)
        return ["".join(parts) for parts in islice(combinations, MAX_SEARCHED)]

    @property
    def has_untried_arguments(self) -> bool:
        """Whether the arguments have too many items to try each as a part of a file's name."""
        if len(self._arguments_with_suffixes()) >= MAX_SEARCHED:
            return True
        return any(map(has_unsearched_items, self.arguments.values()))

    def possible_variables(self) -> list[str]:
        """Return the upper-case words in the call's strings, which may be environment variables."""
        words = {word for text in self.all_strings for word in _UPPER_CASE_WORD().findall(text)}
        return sorted(words)

    def possible_names(self) -> set[str]:
        """Return the call's strings and paths, and the names that it may build from them.

        ``{}`` stands for an unknown part of a name.
        """
        names = {*self.all_strings, *self.paths, *self._arguments_with_suffixes()}

        # as in ``name + ".csv"``
        names.update("{}" + text for text in self.code_strings if _SUFFIX().fullmatch(text))

        # as in ``path.with_suffix(".json")``
        names.update(self._find_derived_files(sorted(filter(may_name_file, self.argument_strings))))

        format_strings = sorted(filter(_FORMAT_FIELD().search, self.code_strings))
        for format_string in format_strings:
            names.add(_blank_out_fields(format_string))
            names.add(self._fill_in_arguments(format_string))

        # A helper function may receive an argument under any name, so try each one in each string.
        combinations = product(format_strings, sorted(self.argument_strings))
        for format_string, argument in islice(combinations, MAX_SEARCHED):
            names.add(_blank_out_fields(format_string).replace("{}", argument))
        return names


def _is_plausible_data_glob(listing: Listing) -> bool:
    """Return whether a string from an argument should be treated as a glob for data files.

    The visitors of a web application may choose the arguments, and any text may contain a ``*``.
    So the glob must be harmless, stay within a data folder, and seem to match something.
    """
    directory, pattern = listing
    reaches_hidden_or_parent = "/." in f"/{pattern}"  # as in ``*/.ssh`` or ``*/../``
    is_too_slow = pattern.count("**") > 1
    is_probably_prose = " " in pattern
    if reaches_hidden_or_parent or is_too_slow or is_probably_prose:
        return False

    # In the working directory, allow ``*.csv``, but no search through its subdirectories.
    if directory == ".":
        return "/" not in pattern and listing.has_matches()
    if not is_specific_path(directory) or contains_system_folder(f"{os_path.realpath(directory)}/"):
        return False

    # A huge tree counts as a match, so that the user gets a warning.
    is_too_large_to_search = "**" in pattern and not is_searchable(directory)
    return is_too_large_to_search or listing.has_matches()


def join_name(directory: str, name: str) -> str:
    """Join a name to a directory, even if it begins with a slash. "" is the working directory."""
    path = f"{directory}/{name}" if directory else expand_home(name)
    return os_path.normpath(path)


def _with_name_or_ending(paths: Iterable[str], text: str) -> Iterator[str]:
    """Give each path a new ending such as ".json", or a new base name such as "labels.csv"."""
    is_ending = text.startswith((".", "_", "-"))
    if is_ending:
        return (os_path.splitext(path)[0] + text for path in paths)
    return (join_name(os_path.dirname(path), text) for path in paths)


def _replace_in_each(
    paths: Iterable[str], replacements: Collection[tuple[str, str]]
) -> Iterator[str]:
    """Yield the result of each replacement on each path, both alone and after the earlier ones.

    Code may chain its calls, as in ``path.replace("images", "masks").replace(".jpg", ".png")``.
    """
    for path in paths:
        chained = path
        for old, new in replacements:
            yield path.replace(old, new)
            chained = chained.replace(old, new)[:MAX_NAME_CHARS]
            yield chained


def _fixed_directory_of(template: str) -> str | None:
    """Return the absolute directory with which an f-string or glob begins; None if it has none."""
    if "/" not in template:
        return None

    # The fixed part ends at the first format field or wildcard.
    fixed_part, *variable_parts = re.split(r"[{*%]", expand_home(template))
    if not variable_parts or not os_path.isabs(fixed_part):
        return None
    return os_path.dirname(fixed_part)


def _base_name(path: str) -> str:
    return os_path.basename(path.rstrip("/"))


def _without_duplicates(paths: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(paths))


def _stem_of(path: str) -> str:
    return os_path.splitext(_base_name(path))[0]


def expand_home(name: str) -> str:
    """Expand a leading ``~/``. Unlike `os.path.expanduser`, this never looks up another user."""
    return os_path.expanduser(name) if name.startswith("~/") else name


def _blank_out_fields(text: str) -> str:
    return _FORMAT_FIELD().sub("{}", text)


def _template_to_glob(template: str) -> str:
    """Replace each run of ``{}`` and neighbouring wildcards by one ``*``."""
    return re.sub(r"\**(\{\}\**)+", "*", template)


def _may_be_file_template(text: str) -> bool:
    """Return False for an f-string that is a message, such as ``f"step {n}/{total}"``."""
    is_message = " " in text and "{}" in text and file_type_of(text) == NO_SUFFIX
    return (may_name_file(text) and not is_message) or bool(_WORD().fullmatch(text))


def _may_be_directory(text: str) -> bool:
    is_plain = len(text) <= MAX_NAME_CHARS and text.isprintable() and not glob.has_magic(text)
    return is_plain and os_path.normpath(text) not in (".", "/", "//")


def _possible_paths_in(texts: Collection[str]) -> set[str]:
    """Return the texts as possible paths, plus the quoted strings in them, as in an SQL query."""
    candidates = set[str]()
    for text in texts:
        if len(text) <= MAX_NAME_CHARS:
            candidates.add(text)
        candidates.update(_QUOTED().findall(text[: 64 * MAX_NAME_CHARS]))
    return {url_to_path(text) for text in candidates if "\0" not in text}


def url_to_path(text: str) -> str:
    """Return the path in a URL such as ``file:///a.csv`` or ``sqlite:///a.db``, or the text."""
    path = text.removeprefix("file://")
    if ":///" in path:
        database_url = _DATABASE_URL().fullmatch(path)
        if database_url:
            path = database_url[1]
    return slashed(path)
