"""Decides which files the result of a cached function depends on, once the function has run.

Native code, such as Polars, opens files unseen, so a file that the call merely names may be an
input, too. To *add* a file is to make the result depend on it.

1. Each file that the run opens or looks for.
2. Each file or folder that its arguments, variables, code or settings files name.
3. The files that it *lists*.
4. The files that it *writes*, which must stay as it has left them.

There are two exceptions. A folder whose name has only served to build longer paths is not an input
itself (`passed_paths`). And if the run has chosen some files of a type from a folder, it does not
depend on the other files of that type (`file_choices`).

See docs/design/inputs.md#which-files-count.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache, cached_property
from glob import has_magic
from types import FunctionType, ModuleType, NoneType
from typing import Any, Final, NamedTuple

from tiercluster.common.file_stamps import TICK_NS
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.code.origins import is_in_library
from tiercluster.platforms.paths import SHARED_TEMP, is_remote, os_path, slashed

from . import environment, file_hashes, files, secret_hashes
from .active_watches import Caller
from .file_changes import FileChanges
from .file_choices import SOURCE_TYPES, FileChoices
from .files import ABSENT, EMPTY, Listing, is_specific_path, path_and_parents
from .folders import NO_SUFFIX, FileShape, Folder, file_type_of
from .name_index import FoundFile, find_existing, index_names_in
from .named_files import CallStrings
from .names_in_files import REFERRING_SUFFIXES, TABLE_SUFFIXES
from .native_readers import may_read_unseen
from .passed_paths import MAX_MISSING_PATHS, PassedPaths
from .private_names import SecretFilter, has_common_suffix, is_clearly_path
from .traces import Kind
from .value_strings import strings_in
from .watching import FileRead, ListingResult, Watch

# If the files of one group are larger in total, only their stamps are checked.
MAX_HASHED_BYTES: Final = 2**30
# These values are not searched for file names inside. Other rules handle a lone string.
_TYPES_WITHOUT_MEMBERS = (str, int, float, bool, NoneType, ModuleType, FunctionType)
_CONTENT_KINDS = (Kind.FILE, Kind.STAMP)  # the kinds of input that stand for a file's contents
ALL_FILE_TYPES: Final = ()  # as the ``file_types`` of a folder

# The exceptions that code may catch in order to carry on without a missing file.
_READ_ERROR = lazy_pattern(r"(FileNotFound|OS|\w*IO|)Error|(IO|Base|)Exception")


class FileInput(NamedTuple):
    """A path that a cached result depends on, and how to check it for changes.

    Attributes:
        name: The path as the run spelled it.
        kind: Which aspect of it is checked.
        other_valid_states: Further states in which the result is valid, besides the current one.
        group: The files with which it was found, if the run may have read only some of those.
        file_types: For a folder, the types of files that matter; empty if all of them do.
    """

    name: str
    kind: Kind = Kind.FILE
    other_valid_states: tuple[bytes, ...] = ()
    group: Listing | None = None
    file_types: Sequence[str] = ()

    @property
    def pattern(self) -> str:
        """The ``file_types`` in the form in which they are stored."""
        return " ".join(self.file_types)


def _merge_file_types(first: Sequence[str], second: Sequence[str]) -> Sequence[str]:
    """Return the union of two lists of file types, where an empty list stands for all types."""
    if not first or not second:
        return ALL_FILE_TYPES
    return sorted({*first, *second})


def _is_download(path: str) -> bool:
    status = files.status_of(path)
    if status is None or secret_hashes.is_credentials_file(path):
        return False
    return files.is_download(path, status.st_size)


def _is_identified_by_stamp(name: str) -> bool:
    """Return whether a file's status will show any change of its contents."""
    status = files.status_of(name)
    if status is None or files.is_from_future(status):  # see `FileChanges.has_unknown_age`
        return False
    return file_hashes.has_reliable_stamp(name, status)


def _file_input(name: str, group: Listing | None, avoid_hashing: bool) -> FileInput:
    """Describe a file that is checked by its hash, or else by its inode, size and times (stamp)."""
    kind = Kind.STAMP if avoid_hashing and _is_identified_by_stamp(name) else Kind.FILE
    return FileInput(name, kind, group=group)


class FileRules:
    """Finds the files, folders and listings that one finished run depends on.

    Args:
        watch: What Python was seen to use during the run.
        strings: The strings in the call's code and arguments.
        project: The directory of the checkout with a final slash, or empty.
        files_in_key: The names of the files that the call's key already covers.

    Attributes:
        changes: The files that the run read and wrote.
        may_read_unseen: Whether native code or another process may have read further files.
        files: The files and folders that the result depends on, by path.
        listings: The listings that the result depends on, with the names in them.
        named: The names of the existing files that the call gives in full.
        too_large: The folders that have too many files to be checked.
    """

    def __init__(
        self, watch: Watch, strings: CallStrings, project: str, files_in_key: Collection[str]
    ) -> None:
        """Keep what is known about a finished run. The results stay empty until `apply`."""
        self._watch = watch  # the files that Python was seen to use
        self._strings = strings  # the strings in the code and arguments, which may name files
        self._project = project
        self.changes = FileChanges(watch, strings)
        self.may_read_unseen = may_read_unseen(watch, strings)
        self._path_of = self.changes.path_of  # makes a name absolute, and resolves links
        # The files that the cache key already covers: the name of each, by its resolved path.
        self._files_in_key = {self._path_of(name): name for name in files_in_key}
        # This is a copy, since a thread of the run may still be adding to the original.
        self._seen_listings = dict(watch.listings)

        # The results.
        self.files: dict[str, FileInput] = {}  # the files that the result depends on, by path
        self.listings: dict[Listing, Sequence[str]] = {}  # its globs, with their matches
        self.named: list[str] = []  # the existing files that the code or the arguments mention
        self.too_large: set[str] = set()  # the folders that have too many files to check

    def apply(self, result: Any) -> None:
        """Fill in the attributes by the four rules. ``result`` is what the function returned."""
        self._passed_paths = PassedPaths(self._watch, self._strings, result)

        # The data files that Python opened for reading.
        for path, read in self.changes.read.items():
            if self._may_be_input(path) and self._is_input_data(path, read):
                self._add_opened_file(path, read)

        self._add_named_files()

        # The folders that the function listed, and their files.
        for listing, seen in self._seen_listings.items():
            if self._is_listing_an_input(listing, seen):
                self._add_listing(listing, seen.names)

        # The files that it wrote. A hit would not write them again, so deleting one causes a miss.
        if self.changes.written or self.changes.may_write_natively:
            self._add_written_files(result)

        # The files that a library has fetched during the run, and then loaded.
        for path in sorted(self._watch.reread):
            write = self.changes.written.get(path)
            if write is None or write.caller is Caller.USER or not self._may_be_input(path):
                continue
            if self._is_software(path) and _is_download(path):
                download = FileInput(path, Kind.OUTPUT, other_valid_states=(ABSENT,))
                self.files.setdefault(path, download)

        # The data files that were passed to `os.stat`, as is usual before a native read.
        examined = sorted(self._watch.examined)
        data_files = [name for name in examined if self._is_user_data(name) or is_remote(name)]
        if self.may_read_unseen:
            # As in ``if exists(name): imread(name)``, wherever the name has come from.
            tested_files = filter(os_path.isfile, sorted(self._watch.tested))
            data_files += filter(self._may_be_data, tested_files)
        self._add_possibly_read_files(data_files)

    def add_existence_checks(self) -> None:
        """Add the paths that the run tested or looked for, without opening them.

        Call this last. A path has only one check, and that of its contents must take precedence.
        """
        # The result is stale if a path disappears that the run found with ``exists()``. A path from
        # a directory listing needs no check of its own, as the listing is checked.
        tested = sorted(self._watch.tested)
        listed_paths = set(map(self._watch.absolute, self.listed_names())) if tested else set()
        for name in tested:
            is_listed = self._watch.absolute(name) in listed_paths
            if not is_listed and os_path.exists(self._path_of(name)):
                self._add_existence_check(FileInput(name, Kind.PRESENCE))

        # It is also stale if a path appears that the run looked for and did not find.
        for name in self._names_looked_for():
            if os_path.exists(self._path_of(name)):
                continue

            # The name is stored in the cache, so skip a password that was merely tried as a path.
            if not self._secret_filter.may_reveal_secret(name):
                self._add_existence_check(FileInput(name))

    def listed_names(self) -> Iterator[str]:
        """Yield each name in the ``listings``, joined to its directory."""
        for listing, names in self.listings.items():
            yield from listing.paths_of(names)

    def files_with_secrets(self) -> Iterator[str]:
        """Yield the ``.env`` files among the inputs, and the credentials that a library read."""
        for path, read in self.changes.read.items():
            if path in self.files:
                if environment.is_dotenv(path):
                    yield read.name
            elif secret_hashes.is_credentials_file(path) and self._may_be_input(path):
                yield read.name

    def text_files(self, without: Collection[str]) -> dict[str, str]:
        """Return the input files whose text may name further input files, such as ``config.yaml``.

        The result maps each absolute path to the name that the function used for it. The paths in
        ``without`` are left out.
        """
        # The data files that Python has read, if we may open them.
        names = {}
        for path, read in self.changes.read.items():
            is_input = path in self.files or path in self._files_in_key
            # Opening and closing a file would release the process's POSIX locks on it.
            may_be_locked = read.is_database or path in self._watch.rewritten
            is_librarys_own = read.caller is Caller.LIBRARY and self._is_software(path)
            is_download = is_librarys_own and _is_download(path)  # such as a vocabulary
            if is_input and not (may_be_locked or is_download or files.is_code(path)):
                names[path] = read.name

        # The inputs that Python did not open. For example, GDAL reads a ``.vrt`` file natively, and
        # then the images that it lists.
        explicitly_named = {*self._files_in_key, *map(self._path_of, self.named)}
        inputs = {
            path: file.name for path, file in self.files.items() if file.kind in _CONTENT_KINDS
        }
        for path, name in (self._files_in_key | inputs).items():
            # A table such as ``manifest.csv`` may list files. But a table that was only found
            # through a folder or a glob is presumably one part of a data set.
            may_be_manifest = path.endswith(TABLE_SUFFIXES) and path in explicitly_named
            may_refer_to_files = path.endswith(REFERRING_SUFFIXES) or may_be_manifest
            if may_refer_to_files and path not in self.changes.read and os_path.isfile(path):
                names[path] = name

        return {path: name for path, name in names.items() if path not in without}

    def add_indirectly_named(self, words: Sequence[str], *, are_all_read: bool = False) -> None:
        """Make the result depend on the files, folders and globs that another input file names.

        For example, the function reads ``config.yaml``, and passes a path from there to native
        code.

        Args:
            words: The words in that other file which may be paths.
            are_all_read: Whether to assume that all of those paths were read, even if the function
                has opened only some of them.
        """
        is_passed_over = self._make_passed_over_test(words)

        file_names = []
        for word in words:
            # Treat a word with a ``*`` as a glob, if it matches a plausible input.
            if "*" in word:
                listing = Listing.from_glob(word, start="")
                if self._is_software(self._watch.absolute(word)):
                    continue
                if listing.has_matches() and is_specific_path(next(listing.iter_paths())):
                    self._add_glob([listing])
                continue

            if not self._may_be_unseen_input(word):
                continue
            if not are_all_read and is_passed_over(word):
                continue

            if os_path.isdir(word):
                self._add_folder(os_path.normpath(word))
            else:
                file_names.append(os_path.normpath(word))
        self._add_possibly_read_files(file_names)

    def _make_passed_over_test(self, names: Iterable[str]) -> Callable[[str], bool]:
        """Return a function that tells whether the run preferred a similar file among the names.

        If the names are ``img/1.jpg`` and ``img/2.jpg``, and the run has opened only the first,
        then the second was passed over. Files are similar if they have the same folder and type.
        """
        paths = set(map(self._path_of, names))

        @cache
        def has_picked_one(folder_path: str, file_type: str) -> bool:
            picked_files = self._choices.chosen_in(folder_path).get(file_type, ())
            return not paths.isdisjoint(map(self._path_of, picked_files))

        def is_passed_over(name: str) -> bool:
            folder_path = os_path.dirname(self._path_of(name))
            return has_picked_one(folder_path, file_type_of(name))

        return is_passed_over

    def _may_be_unseen_input(self, name: str) -> bool:
        """Return whether a path holds data that the run may have read without Python reporting it.

        A path that the run is known to have opened or written is left to the other rules.
        """
        if not os_path.exists(name) or not is_specific_path(name):
            return False

        path = self._path_of(name)
        if not self._may_be_input(path):
            return False

        # Text often mentions a system path such as ``/usr/share``. Test the name without resolving
        # links, too, since ``/dev/stdout`` may point to an ordinary log file.
        if self._is_software(path) or files.is_system_path(f"{self._watch.absolute(name)}/"):
            return False

        if self._choices.is_opened(name):
            return False
        was_written = path in self.changes.modified_directories or self.changes.is_output(path)
        return not was_written

    @cached_property
    def _choices(self) -> FileChoices:
        return FileChoices(
            self._watch,
            self._strings,
            self.changes,
            listings=self._seen_listings,
            files_in_key=self._files_in_key.values(),
            # If we know only some of the names, the other files were not passed over.
            named=() if self._strings.has_untried_arguments else self.named,
            passed=self._passed_paths.choices,
        )

    # --- rule 1: what the run opens or looks for ------------------------------------------------

    def _add_opened_file(self, path: str, read: FileRead) -> None:
        # If a library has read the file on its own, such as a downloaded model, the result is also
        # valid on a machine that lacks the file.
        is_required = (
            self._is_requested_by_user(read.name, read.caller)
            or self._is_in_project(path)
            or self._is_settings_file(read.name)
        )
        file = FileInput(read.name, other_valid_states=() if is_required else (ABSENT,))

        self.files[path] = file
        if read.is_database:
            self._add_companions(file)  # such as its write-ahead log

    def _is_input_data(self, path: str, read: FileRead) -> bool:
        """Return whether a file that the function opened is an input of its result.

        It must have existed before the run, and must not be one of a library's own files.
        """
        if read.status is None or not stat.S_ISREG(read.status.st_mode):
            return False
        if self.changes.is_in_new_directory(path):
            return False

        # A file that was written during the run, as by native code, and is now gone was temporary.
        # File times can lag behind the system clock by up to one timer tick, so allow for that.
        run_start_ns = self._watch.began_ns - TICK_NS
        was_written_during_run = read.status.st_ctime_ns > run_start_ns
        if was_written_during_run and not os_path.exists(path):
            return False

        if read.caller is Caller.USER or self._strings.mentions_file(read.name):
            return True

        # A library has opened it. If it both reads and changes a file, it keeps its state there.
        if path in self._watch.rewritten:
            return False
        if read.is_database and self.changes.has_changed(path):  # We cannot see SQLite write.
            return False
        if self._is_requested_by_user(read.name, read.caller) or not self._is_software(path):
            return True
        return _is_download(path) or self._is_settings_file(read.name)

    def _add_existence_check(self, file: FileInput) -> None:
        """Add a check that a path still exists or is still missing, unless the run created it."""
        path = self._path_of(file.name)
        if not self._may_be_input(path) or path in self.changes.written:
            return
        if file.kind is Kind.PRESENCE and self.changes.is_in_new_directory(path):
            return
        self.files.setdefault(path, file)

    @cached_property
    def _secret_filter(self) -> SecretFilter:
        return SecretFilter(self._strings)

    def _names_looked_for(self) -> list[str]:
        """Return the relevant files that the run may have looked for in vain. Some may exist."""
        names = []

        # Python's failed tests, as with `os.path.exists`, and its failed calls of `open`.
        for name, caller in list(self._watch.missing.items()):
            if caller is Caller.USER or self._is_relevant_library_lookup(name):
                names.append(name)
        failed_reads = [read for read in self.changes.read.values() if read.status is None]
        for read in failed_reads:
            is_requested = self._is_requested_by_user(read.name, read.caller)
            if is_requested or self._is_relevant_library_lookup(read.name):
                names.append(read.name)

        # We cannot see what native code or another process looks for, so guess from the strings.
        names += self._strings.argument_paths
        command_words = self._watch.command_words
        if command_words:
            names += [name for name in self._missing_named_files.values() if name in command_words]

        # Code that neither tests for files nor catches read errors would have failed without one.
        tests_existence = not files.EXISTENCE_TESTS.isdisjoint(self._strings.identifiers)
        if tests_existence or self._catches_read_errors:
            names += filter(self._strings.is_named_in_code, self._missing_named_files.values())
        if not self._catches_read_errors:
            return names

        # The function may have failed to read a file in its arguments. But if an argument names an
        # existing file, the missing ones mostly are outputs of later steps.
        has_existing_argument = any(not self._strings.is_named_in_code(name) for name in self.named)
        if not has_existing_argument:
            names += self._missing_named_files.values()

        # The files in a list are all inputs, even if only some of them exist.
        lists = [value for value in self._strings.arguments.values() if type(value) is list]
        for text in strings_in(lists):
            if not is_remote(text) and has_common_suffix(text):
                names.append(text)
        return names

    def _is_relevant_library_lookup(self, name: str) -> bool:
        """Return whether the result depends on a missing file that a library has looked for.

        If so, creating that file later must cause a miss. But libraries also look for their own
        files, and test whether arbitrary text is a path. So a lookup counts only if the user's code
        or arguments mention the file, or if the file may hold the user's settings or data.
        """
        is_mentioned_by_user = self._watch.absolute(name) in self._missing_named_files
        if is_mentioned_by_user or self._is_settings_file(name):
            return True

        # The name may really be text, such as a prompt. That must not be stored, since every reader
        # of the cache can see the names of a result's inputs. A name is safe if it is in the code,
        # or has a suffix such as ".json".
        base_name = os_path.basename(name)
        if not (self._strings.is_named_in_code(name) or has_common_suffix(base_name)):
            return False

        # Libraries search for settings in the working directory and in all directories above it.
        directory = os_path.dirname(self._path_of(name))
        is_at_or_above_working_directory = f"{self._watch.directory}/".startswith(f"{directory}/")
        return is_at_or_above_working_directory or self._is_user_data(name)

    @cached_property
    def _missing_named_files(self) -> dict[str, str]:
        """The call's paths, and its missing names that are safe to store, by absolute name."""
        names = [*self._strings.find_missing(self._is_clearly_file_name), *self._strings.paths]
        return {self._watch.absolute(name): name for name in names}

    def _is_clearly_file_name(self, text: str) -> bool:
        """Return whether a string is certainly a file name, and not a secret or a private text."""
        is_literal = text in self._strings.function_strings
        if is_literal and " " not in text and file_type_of(text) != NO_SUFFIX:
            return True
        return is_clearly_path(text)

    @cached_property
    def _catches_read_errors(self) -> bool:
        return any(map(_READ_ERROR().fullmatch, self._strings.identifiers))

    # --- rule 2: what the call names ------------------------------------------------------------

    def _add_named_files(self) -> None:
        """Make the result depend on the files and folders that the code or arguments mention.

        Native code, such as Polars, may have read any of them without Python reporting it.
        """
        # The arguments of the programs that the run started, except paths of software.
        command_words = [
            word
            for word in sorted(self._watch.command_words)
            if not files.is_system_path(word) and not is_in_library(word)
        ]

        # Complete names, like ``data/sales.csv``.
        self.named += self._strings.find_files()
        self.named += filter(os_path.isfile, command_words)
        for name in self.named:
            is_new_input = self._add_input_or_output(FileInput(name))
            if is_new_input:
                self._add_companions(FileInput(name))

        # Globs like ``"*.csv"``, and f-strings like ``f"{n}.csv"``. If the user's code has expanded
        # a glob itself, the rule for listings adds the matches.
        for pattern, listings in self._strings.find_globs(command_words):
            was_expanded_by_user = any(
                f"{listing.directory}/{listing.pattern}".endswith(pattern)
                for listing, result in self._seen_listings.items()
                if result.caller is Caller.USER
            )
            if not was_expanded_by_user:
                self._add_glob(listings)
        for listings in self._strings.find_templates():
            self._add_files_of_fstring(listings)

        # Folders, except those that only start a path like ``DATA / name``.
        folders = [
            name
            for name in self._strings.find_folders()
            if not self._passed_paths.can_check_only_used_files(name)
        ]
        folders += [
            word for word in command_words if os_path.isdir(word) and is_specific_path(word)
        ]
        for name in folders:
            self._add_folder(os_path.normpath(name))

        # The folders on which the cached functions that this one has called depend.
        for name, file_types in sorted(self._watch.folders):
            self._add_check_for_new_files(name, file_types)

        if self._watch.stringified_paths or self._watch.stringified_paths_of_other_threads:
            self._add_passed_paths()

        # Names inside arguments and variables, as in a table's column of paths.
        if self.may_read_unseen:
            for value in (*self._strings.argument_values, *self._strings.variable_values):
                if type(value) not in _TYPES_WITHOUT_MEMBERS:
                    self._add_files_in_value(value)

    def _add_passed_paths(self) -> None:
        """Make the result depend on the paths that the function may have passed to native code.

        Native code needs a string, so these are the paths that the function has converted, as in
        ``str(DATA / "a.csv")``.
        """
        data_elsewhere = [name for name in self._passed_paths.elsewhere if self._may_be_data(name)]
        names = [*self._passed_paths.in_named_folders, *data_elsewhere]
        self._add_possibly_read_files([name for name in names if os_path.isfile(name)])

        missing = []
        for name in names:
            if os_path.isdir(name):
                if not self._strings.is_only_a_prefix(name):
                    self._add_folder(name)
            elif not os_path.exists(name) and self._path_of(name) not in self.changes.read:
                missing.append(name)

        # A path that does not exist may be a glob, or the library may have appended a suffix to it.
        if missing:
            globs = list(filter(has_magic, missing))
            globs += [f"{name}*" for name in missing[:MAX_MISSING_PATHS] if not has_magic(name)]
            self._add_glob([Listing.from_glob(glob, start="") for glob in globs])

    def _may_be_data(self, name: str) -> bool:
        """Return whether a path that the call does not name may hold the user's data."""
        path = self._path_of(name)
        if self._is_software(path) or files.is_code(path) or self.changes.is_output(path):
            return False

        if os_path.isdir(path):
            return is_specific_path(path) and path not in self.changes.modified_directories
        if has_magic(name):
            return is_specific_path(Listing.from_glob(name, start="").directory)
        return os_path.isfile(path)

    def _add_files_in_value(self, value: Any) -> None:
        """Make the result depend on the files and folders that are named inside a large value.

        For example, a table may have a column of image paths, which native code may have read.
        """
        # Skip a column if the function has picked files from it, and opened them in Python.
        directories = self._strings.search_directories
        content_id = self._strings.identities.get(id(value))  # to reuse an earlier call's search
        found: list[FoundFile] = []
        for column in index_names_in(value, content_id, directories):
            if not self._is_column_passed_over(value, column.sample):
                found += column.find_existing(directories)

        # The other rules have handled the first few strings, which ``all_strings`` has too.
        handled_strings = self._strings.all_strings
        names = {file.name for file in found if slashed(file.text) not in handled_strings}
        if len(names) >= files.MAX_FILES:
            self._watch.is_incomplete = True  # The user will be told that they cannot be checked.
            return

        data_names = [
            name for name in sorted(names) if not self._is_software(self._watch.absolute(name))
        ]
        self._add_possibly_read_files(data_names)
        for name in data_names:
            if os_path.isdir(name) and is_specific_path(name):
                self._add_folder(name)

    def _is_column_passed_over(self, table: Any, sample: Iterable[str]) -> bool:
        """Judge from a sample whether the run has opened in Python what it needs of a column."""
        # A function can select some of the files only if another argument tells it which.
        has_other_argument = any(value is not table for value in self._strings.argument_values)
        if not has_other_argument:
            return False
        names = [file.name for file in find_existing(sample, self._strings.search_directories)]
        return bool(names) and not self._choices.may_read_unopened(names)

    def _add_glob(self, listings: Iterable[Listing]) -> None:
        """Make the result depend on the files that match a glob, and on which files match.

        Args:
            listings: The glob, such as ``*.csv``, in each directory that it may refer to.
        """
        for listing in self._select_expandable(listings):
            matching_names = listing.names()

            # A new or deleted match causes a miss. But a library raises an error for a glob without
            # matches, so such a glob was unused, unless the code catches errors.
            if matching_names or self._catches_read_errors:
                self.listings.setdefault(listing, matching_names)

            # So does an edit of a matching file, or inside a matching folder.
            paths = listing.paths_of(matching_names)
            for path in paths:
                self._add_input_or_output(FileInput(path))
            self._add_folders_among(paths, listing)

    def _add_files_of_fstring(self, listings: Sequence[Listing]) -> None:
        """Make the result depend on the files that an f-string like ``f"{city}.csv"`` may name.

        If the function is known to have used particular matches, for example because it opened
        them, only those count. Otherwise native code may have read any match, so all of them count.

        Args:
            listings: The f-string as a glob (``*.csv``), in each directory that it may refer to.
        """
        globs = self._select_expandable(listings)
        used_matches_by_glob = {glob: self._choices.used_matches_of(glob) for glob in globs}
        if any(used_matches_by_glob.values()):
            for glob, used_matches in used_matches_by_glob.items():
                is_only_a_guess = glob.directory == "."  # The working directory is always tried.
                if used_matches:
                    self._add_used_matches(glob, used_matches)
                elif not is_only_a_guess:
                    self._add_possible_matches(glob)
            return

        # If nothing matches at all, ``city`` may contain a subdirectory, as in "france/paris".
        if not any(glob.has_matches() for glob in globs):
            for glob in globs:
                self._add_nested_matches(glob)

        for glob in globs:
            self._add_possible_matches(glob)

    def _add_used_matches(self, fstring_glob: Listing, used_matches: Sequence[str]) -> None:
        """Add the matches of an f-string that the run is known to have read or written."""
        names = list(used_matches)

        # One f-string may serve both ``save("totals")`` and ``load("sales")``. Seeing the write
        # does not rule out a read by native code, so also add the matches that the call names.
        outputs = self._outputs_among(used_matches)
        if outputs:
            names += outputs
            names += self._strings.fill_template(fstring_glob)

        self._add_matches(fstring_glob, names)

    def _add_possible_matches(self, fstring_glob: Listing) -> None:
        """Make the result depend on an f-string's files, when we cannot tell which ones were read.

        Native code may have read any file that matches, so normally all of them become inputs.

        Args:
            fstring_glob: The f-string as a glob, such as ``plot_*.png`` for ``f"plot_{n}.png"``.
        """
        matching_files = fstring_glob.paths()

        # If this call wrote ``plot_3.png``, then ``plot_4.png`` is probably the output of another
        # call, and must not be an input of this one. But the same f-string may also serve for
        # reading. So if "old" is among the call's strings, ``plot_old.png`` is a possible input.
        outputs = self._outputs_among(matching_files)
        if outputs:
            self._add_matches(fstring_glob, [*outputs, *self._strings.fill_template(fstring_glob)])
            return

        # Code that catches errors such as FileNotFoundError may have tried a file that does not
        # exist yet. Creating that file must then cause a miss.
        if self._catches_read_errors:
            # Without matches or a common suffix, it is probably just a message with a period.
            fixed_text = fstring_glob.pattern.replace("*", "")
            if matching_files or has_common_suffix(fixed_text):
                self.listings.setdefault(fstring_glob, fstring_glob.names())
        self._add_matches(fstring_glob, matching_files)

    def _add_matches(self, fstring_glob: Listing, names: Sequence[str]) -> None:
        self._add_possibly_read_files(names, group=fstring_glob)
        self._add_folders_among(names, fstring_glob)

    def _outputs_among(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if self.changes.is_output(self._path_of(name))]

    def _add_nested_matches(self, fstring_glob: Listing) -> None:
        """Make the result depend on the files that an f-string may name in subdirectories.

        For example, ``DATA / f"{name}.csv"`` refers to a nested file if ``name`` is "2024/sales".
        """
        directory, pattern = fstring_glob
        matches_whole_type = pattern == file_type_of(pattern)  # ``*.csv``, but not ``run_*.csv``
        if not matches_whole_type or not is_specific_path(directory):
            return

        # If the function has opened ``2024/sales.csv``, it does not depend on the other CSV files.
        if pattern in self._choices.chosen_in(self._path_of(directory)):
            return

        folder = Folder(directory, is_excluded=self._watch.exclusions.excludes_path)
        if not folder.is_too_large:
            self._add_files_of_type(folder, fstring_glob)
        elif pattern in folder.file_types():
            self.too_large.add(directory)  # The user will be told that it cannot be checked.

    def _add_folder(self, name: str) -> None:
        """Make the result depend on the files below a folder that the function may have read."""
        path = self._path_of(name)
        if path in self.files or not self._may_be_input(path):
            return
        if files.contains_system_folder(f"{path}/"):
            return

        folder = Folder(name, is_excluded=self._watch.exclusions.excludes_path)
        if folder.is_too_large:
            self.too_large.add(name)
            return

        # If the function has picked ``photos/7.jpg``, the other JPEG files are left out. But one
        # that only writes ``total.csv`` may have computed it from the other CSV files there.
        chosen_by_type = self._choices.chosen_in(path)  # such as {"*.jpg": ["photos/7.jpg"]}
        for file_type, chosen in chosen_by_type.items():
            are_all_outputs = all(self.changes.is_output(self._path_of(file)) for file in chosen)
            if are_all_outputs:
                self._add_all_but_outputs(folder, Listing(name, file_type), outputs=chosen)

        # The files of the other types.
        is_argument = self._strings.is_argument(name) or name in self._watch.command_words
        file_types = folder.file_types().difference(chosen_by_type.keys())
        if not is_argument:
            file_types -= SOURCE_TYPES  # Source code is data only in a folder that was passed in.

        input_only_types = []
        for file_type in sorted(file_types):
            are_all_inputs = self._add_files_of_type(folder, Listing(name, file_type))
            if are_all_inputs:
                input_only_types.append(file_type)

        # A new file causes a miss only if its type holds nothing but inputs. Otherwise each call's
        # output would outdate the results of the other calls.
        are_all_files_inputs = not chosen_by_type and len(input_only_types) == len(file_types)
        if is_argument and are_all_files_inputs:
            # The function may read any file there, even of a type that the folder lacks so far.
            self._add_check_for_new_files(name, ALL_FILE_TYPES)
        elif input_only_types:
            self._add_check_for_new_files(name, input_only_types)

        # The run may also have read the files that vanished from the folder meanwhile.
        for changed in self.changes.added_or_removed:
            has_vanished = changed.startswith(f"{path}/") and not os_path.exists(changed)
            if has_vanished and file_type_of(changed) not in chosen_by_type:
                self._add_existence_check(FileInput(changed))

    def _add_files_of_type(self, folder: Folder, group: Listing) -> bool:
        """Add a folder's files of one type, without the files that other calls have written there.

        Args:
            folder: The folder's contents.
            group: The folder's name, and the file type as a pattern such as ``*.csv``.

        Returns:
            Whether the folder has such files, and all of them are inputs.
        """
        names = group.paths_of(folder.names(group.pattern))
        outputs = [name for name in names if self._choices.is_log_or_output_for_call(name)]
        if outputs:
            self._add_possibly_read_files(outputs, group=group)
            self._add_all_but_outputs(folder, group, outputs)
            return False

        self._add_possibly_read_files(names, group=group)
        return bool(names)

    def _add_all_but_outputs(self, folder: Folder, group: Listing, outputs: Iterable[str]) -> None:
        """Make the result depend on a folder's files of one type, except for likely outputs.

        If this call wrote ``plot_3.png``, then ``plot_4.png`` is probably the output of another
        call, and is left out. But ``logo.png`` may be an input.

        Args:
            folder: The folder's contents.
            group: The folder's name, and the file type as a pattern such as ``*.png``.
            outputs: The files of that type which this call wrote.
        """
        folder_path = self._path_of(group.directory)
        output_shapes = {self._shape_of_output(output, folder_path) for output in outputs}
        other_names = folder.names(group.pattern, without=output_shapes)
        self._add_possibly_read_files(group.paths_of(other_names), group=group)

    def _shape_of_output(self, output: str, folder_path: str) -> FileShape:
        """Describe similar outputs: equally deep in the folder, and named like ``plot_*.png``."""
        relative_path = os_path.relpath(self._path_of(output), folder_path)
        pattern = self._strings.guess_output_pattern(relative_path)
        return FileShape(depth=relative_path.count("/"), pattern=pattern)

    def _add_check_for_new_files(self, name: str, file_types: Sequence[str]) -> None:
        """Make the result stale if a folder gains or loses a file of one of these types."""
        path = self._path_of(name)

        # A folder has only one such check, which has to cover the types of any earlier one.
        earlier_check = self.files.get(path)
        if earlier_check is not None:
            file_types = _merge_file_types(file_types, earlier_check.file_types)

        self.files[path] = FileInput(name, Kind.TREE, file_types=file_types)

    def _add_folders_among(self, matches: Iterable[str], listing: Listing) -> None:
        """Add the contents of the directories among a listing's matches."""
        lists_whole_project = listing.pattern == "*" and not is_specific_path(listing.directory)
        is_recursive = "**" in listing.pattern  # The matches then include those contents already.
        if lists_whole_project or is_recursive:
            return

        for name in matches:
            if os_path.isdir(name):
                self._add_folder(name)

    def _select_expandable(self, listings: Iterable[Listing]) -> list[Listing]:
        """Return the globs that are worth expanding, leaving out those that cannot match an input.

        A recursive glob in a huge folder is left out too, and the folder is added to ``too_large``.
        """
        expandable = []
        for listing in listings:
            if not self._may_be_input(self._path_of(listing.directory)):
                continue

            is_recursive = "**" in listing.pattern
            if is_recursive and not files.is_searchable(listing.directory):
                self.too_large.add(listing.directory)
            else:
                expandable.append(listing)
        return expandable

    # --- rule 3: what the run lists -------------------------------------------------------------

    def _add_listing(self, listing: Listing, names: Sequence[str]) -> None:
        """Make a change of a listed folder, of its files or of its subdirectories cause a miss."""
        self.listings[listing] = names
        if len(names) >= files.MAX_FILES:
            self.too_large.add(listing.directory)

        # If the function has picked ``a.jpg`` from the listing, the other images are left out.
        paths = self._choices.drop_unchosen(listing, listing.paths_of(names))
        self._add_possibly_read_files(paths, group=listing)

        # A subdirectory that the run has listed, too, is added through its own listing.
        unlisted_paths = [path for path in paths if Listing(path, "*") not in self._seen_listings]
        self._add_folders_among(unlisted_paths, listing)

    def _is_listing_an_input(self, listing: Listing, result: ListingResult) -> bool:
        """Return whether a new or deleted file in a directory that was listed should cause a miss.

        ``result`` has the names that the listing returned, and says whose code has asked for it.
        """
        path = self._path_of(listing.directory)
        if not self._may_be_input(path):
            return False
        if not self._is_requested_by_user(listing.directory, result.caller):
            return False

        # A library lists its output directory to find a free name, like ``run7``.
        if result.caller is Caller.LIBRARY and path in self.changes.modified_directories:
            return False

        # A directory that the run created, listed, and then filled or removed is scratch space. One
        # that is unchanged since the listing may be an inbox that others fill.
        if self.changes.is_in_new_directory(path):
            return os_path.isdir(path) and listing.names() == result.names
        return True

    # --- rule 4: what the run writes ------------------------------------------------------------

    def _add_written_files(self, result: Any) -> None:
        """Add the files that the run wrote. ``result`` is its return value, which may name some."""
        names = file_names_in(strings_in(result))
        returned_names = [name for name in names if not is_remote(name) and os_path.exists(name)]
        returned_paths = {self._path_of(name) for name in returned_names if is_specific_path(name)}

        # Leave out temporary files and the private files of libraries, unless the result names them
        # or a directory above them.
        temp_prefix = f"{self.changes.real_paths[SHARED_TEMP]}/"
        for path, write in self.changes.written.items():
            is_saved_by_user = write.caller is Caller.USER and not path.startswith(temp_prefix)
            is_returned = any(ancestor in returned_paths for ancestor in path_and_parents(path))
            if is_saved_by_user or is_returned or self._is_user_data(write.name):
                self._add_input_or_output(FileInput(write.name))

        # Python does not see what native code writes, but the result may name such a file.
        for name in self._outputs_among(returned_names):
            self._add_input_or_output(FileInput(name))

    # --- for all rules --------------------------------------------------------------------------

    def _add_input_or_output(self, file: FileInput) -> bool:
        """Make the result depend on a file that Python was not seen to read.

        The file is recorded as an output if the function wrote it, and otherwise as an input.

        Returns:
            True only if the file was recorded as an input just now.
        """
        path = self._path_of(file.name)
        is_already_handled = path in self.files or path in self.changes.read
        if is_already_handled or not os_path.isfile(path):
            return False
        if not self._may_be_input(path) or self.changes.is_log(path):
            return False

        if self.changes.is_output(path):
            self.files[path] = file._replace(kind=Kind.OUTPUT)
            return False

        self.files[path] = file
        return True

    def _add_possibly_read_files(self, names: Sequence[str], group: Listing | None = None) -> None:
        """Make the result depend on files that native code may have read unseen.

        Files that belong with them, such as a database's log, are added too.

        Args:
            names: The files.
            group: The directory and glob pattern by which they were found, if any.
        """
        sizes = [status.st_size for status in map(files.status_of, names) if status]
        avoid_hashing = sum(sizes) > MAX_HASHED_BYTES
        for name in names:
            is_new_input = self._add_input_or_output(_file_input(name, group, avoid_hashing))
            if is_new_input:
                for companion in files.companion_files(name):
                    self._add_input_or_output(_file_input(companion, group, avoid_hashing))

    def _add_companions(self, file: FileInput) -> None:
        """Add the files that may be read along with this one, such as a database's log."""
        for name in files.companion_files(file.name):
            status = files.status_of(name)
            if status and status.st_size:
                companion = FileInput(name, other_valid_states=file.other_valid_states)
            else:
                # An empty log means the same as a missing one.
                companion = FileInput(name, other_valid_states=(ABSENT, EMPTY))
            self.files.setdefault(self._path_of(name), companion)

    def _may_be_input(self, path: str) -> bool:
        """Return False for a path that is in the key, belongs to the kernel, or is excluded."""
        if path in self._files_in_key or files.is_kernel_path(f"{path}/"):
            return False
        return not self._watch.exclusions.excludes_path(path)

    def _is_requested_by_user(self, name: str, caller: Caller) -> bool:
        """Return whether the user's code accessed a file itself, or named it for a library."""
        if caller is Caller.USER:
            return True
        return self._strings.mentions_file_or_parent(self._watch.absolute(name))

    def _is_user_data(self, name: str) -> bool:
        """Return whether a file that a library used is named by the call, or is project data."""
        path = self._watch.absolute(name)
        if files.is_code(path):
            return False
        if self._strings.mentions_file_or_parent(path):
            return True
        return self._is_in_project(path) and not self._is_software(path)

    def _is_in_project(self, path: str) -> bool:
        """Return whether a path lies below the working directory or the checkout."""
        if path.startswith(f"{self._watch.directory}/"):
            return True
        return bool(self._project) and path.startswith(self._project)

    def _is_settings_file(self, name: str) -> bool:
        return files.is_settings_file(self._watch.absolute(name))

    def _is_software(self, path: str) -> bool:
        return files.is_system_path(path) or files.is_library_path(path, self._watch.directory)
