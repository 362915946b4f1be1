"""Turns the files and variables that a cached function used into its result's stored inputs."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from io import IOBase
from types import BuiltinFunctionType, CodeType
from typing import Any, NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.code.libraries import is_installed_module
from tiercluster.memoize.code.projects import user_home_prefixes
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.hidden_inputs import HiddenInput, untracked_option
from tiercluster.platforms.paths import HOME_VARIABLE, NATIVE_TESTS, is_remote, os_path, slashed
from tiercluster.platforms.portable import system

from . import (
    databases,
    environment,
    file_hashes,
    files,
    library_variables,
    secret_hashes,
    template_context,
)
from .active_watches import Caller
from .file_rules import FileInput, FileRules
from .files import ABSENT, is_specific_path, path_and_parents
from .input_checks import InputChecker
from .kept_files import forget_new_files, record_kept_files
from .named_files import CallStrings
from .names_in_files import MAX_SETTINGS_BYTES, SETTINGS_SUFFIXES, find_paths_named_in, read_text
from .native_readers import native_readers_among
from .relocation import Relocator
from .traces import HASHED, STATE_BYTES, Input, InputId, Kind, Root, secret_input
from .value_strings import plain_strings_in, strings_in
from .watching import VariableRead, Watch
from .worker_inputs import WorkerInputs

_FILE_READER = re.compile(r"(read|scan)_(csv|parquet|ipc|(nd)?json|avro|table|file)|imread")
# With these, code gives a reader data that is in memory, or a temporary file.
_BUFFER_NAMES = frozenset(
    ("BytesIO", "StringIO", "encode", "content", "read", "getvalue", "tempfile")
)
_LARGE_FOLDER_REMEDY = "In depends_on=, list one file that changes whenever the others do"
# With these, code reads the times of a file, which can change without its contents.
_TIME_READERS = frozenset(("getmtime", "getctime", "st_mtime", "st_ctime", "st_mtime_ns"))


class InputStates(NamedTuple):
    """The states of a run's files and environment variables, by how they were found.

    Attributes:
        seen: The inputs that Python was seen to read.
        guessed: The inputs that the call only names. Native code, another process or an earlier
            call of a memoized helper may have read them.
    """

    seen: dict[InputId, bytes]
    guessed: dict[InputId, bytes]


class Recording:
    """The inputs of one finished run of a cached function.

    Args:
        watch: What Python was seen to use during the run.
        strings: The strings in the call's code and arguments.
        checker: Knows the function's checkout and options.
        files_in_key: The paths that the call's key already covers.

    Attributes:
        hidden_inputs: The files and programs that cannot be tracked, after `collect_inputs`.
    """

    def __init__(
        self,
        watch: Watch,
        strings: CallStrings,
        checker: InputChecker,
        files_in_key: Collection[str],
    ) -> None:
        """Prepare to examine a finished run. No file is read until `collect_inputs`."""
        self._watch = watch
        self._strings = strings
        self._checker = checker
        self._files_in_key = files_in_key

        self._outdated_in_libraries = record_kept_files(watch, strings)
        self._workers = WorkerInputs(watch, strings)

        # The project's files count as the user's data. But a project that is the home directory
        # would also include what libraries have downloaded.
        project = "" if checker.project in user_home_prefixes() else checker.project
        self._rules = FileRules(watch, strings, project, files_in_key)
        self._files = self._rules.files  # shared with the rules, which fill it in later
        self._path_of = self._rules.changes.path_of
        self._file_states: dict[str, bytes] = {}  # by absolute name
        self.hidden_inputs: list[HiddenInput] = []

    def collect_inputs(self, result: Any, items: Sequence[Any]) -> list[tuple[Input, ...]]:
        """Return the run's inputs with their states. This reads files.

        Args:
            result: What the function returned, which may name output files.
            items: The items of a batch; empty for a single call.

        Returns:
            One tuple for each item, or a single tuple for a single call.

        Raises:
            SerializationError: An input changed during the run, or cannot be checked.
        """
        try:
            self._rules.apply(result)
            if self._rules.may_read_unseen:
                self._add_files_named_in_files()
            if "duckdb" in self._strings.libraries:
                # Any input file that Python has not opened may be a database.
                names = [file.name for file in self._files.values() if file.kind is not Kind.OUTPUT]
                names += self._files_in_key
                unopened = [name for name in names if self._path_of(name) not in self._watch.read]
                names_in_views = list(databases.names_in_views(unopened))
                self._rules.add_indirectly_named(names_in_views)
            self._rules.add_existence_checks()
            forget_new_files(self._watch, is_worth_keeping=self._is_input_that_call_does_not_name)

            if self._strings.find_queried_globals is not None:
                self._record_globals_named_in_files(self._strings.find_queried_globals)
            if self._files:
                self._read_file_states()

            self.hidden_inputs += self._find_hidden_inputs()
            return self._inputs_by_item(result, items)
        except (OSError, ValueError) as error:  # The working directory may have been deleted.
            raise SerializationError(f"its files cannot be checked ({error})") from error

    def _is_input_that_call_does_not_name(self, path: str, name: str) -> bool:
        """Return whether a file is an input that later runs would miss if they did not open it."""
        is_named = path in map(self._path_of, self._rules.named)
        return path in self._files and not is_named and not self._strings.directory_above(name)

    def states(self) -> InputStates:
        """Return a hash of each input file and environment variable, after `collect_inputs`.

        The inputs that Python was seen to read are returned as ``seen``. Those that the function
        may only have read, for example because the code mentions their names, are ``guessed``.
        """
        states = InputStates(seen={}, guessed={})
        for path, file in self._files.items():
            if file.kind is Kind.OUTPUT:
                continue

            # A file may also have been read earlier, for a helper under `functools.cache`.
            was_opened_now = path in self._watch.read and path not in self._watch.read_by_loaders
            file_states = (
                states.seen if file.kind is Kind.FILE and was_opened_now else states.guessed
            )
            state = self._file_states.get(self._watch.absolute(file.name), ABSENT)
            file_states[InputId(file.kind, path, file.pattern)] = state

        for name, value in self._variables.items():
            variable_states = states.seen if name in self._watch.variables else states.guessed
            variable_states[InputId(Kind.VARIABLE, name)] = environment.value_digest(value)
        return states

    # --- files ----------------------------------------------------------------------------------

    def _read_file_states(self) -> None:
        """Read the current state of each file, and make sure that the run saw that same state.

        Raises:
            SerializationError: A file changed during the run, so the result may be outdated.
        """
        # A change cannot be ruled out for a file whose time is in the future. One whose hash is
        # already known is accepted, so look for such files before hashing.
        from_the_future = [
            file.name
            for path, file in self._files.items()
            if file.kind is Kind.FILE and self._rules.changes.has_unknown_age(path)
        ]

        # The files whose contents are hashed are requested together, to be read in parallel.
        self._file_states = files.read_states(self._absolute_names_of(kinds=HASHED))

        # A huge file has only its stamp, which a write through a memory map must change, too.
        huge_files = self._absolute_names_of(kinds=[Kind.STAMP])
        file_hashes.make_mapped_writes_visible({name: system.stat(name) for name in huge_files})
        for file in self._files.values():
            if file.kind not in HASHED:
                self._file_states[self._watch.absolute(file.name)] = self._read_state(file)

        # Raise only now that the files are hashed, so that a retry can succeed.
        if from_the_future:
            raise SerializationError(
                f"the file {from_the_future[0]} has a time in the future, so it may have changed "
                "while the function was running; call the function again, or correct the clock"
            )

        # Look for changes only after hashing. Otherwise, this could happen:
        # 1. The check finds the file unchanged.
        # 2. Somebody edits the file.
        # 3. We hash the new contents, and store the old result with that hash.
        for path, file in self._files.items():
            depends_on_contents = file.kind in (Kind.FILE, Kind.STAMP)
            if depends_on_contents and self._rules.changes.has_changed(path):
                raise SerializationError(
                    f"the file {file.name} changed while the function was running; if that cannot "
                    f"change the result, pass {untracked_option([os_path.basename(file.name)])}"
                )

    def _absolute_names_of(self, kinds: Collection[Kind]) -> list[str]:
        """Return the absolute names of the run's files that are checked in one of these ways."""
        names = [file.name for file in self._files.values() if file.kind in kinds]
        return [self._watch.absolute(name) for name in names]

    def _read_state(self, file: FileInput) -> bytes:
        wanted = _make_input(file.kind, self._watch.absolute(file.name), pattern=file.pattern)
        (state,) = self._checker.read_states([wanted])
        if state is None:
            raise SerializationError(f"the {wanted.label} cannot be checked for changes")
        return state

    def _inputs_by_item(self, result: Any, items: Sequence[Any]) -> list[tuple[Input, ...]]:
        """Return the inputs of each item of a batch, or of the call if there are no items."""
        # All items depend on the inputs other than files. The call's files are recorded under the
        # targets of symbolic links, such as ``latest``, so a hit must check where those point.
        shared_inputs: list[Input] = []
        links = {
            link for name in list(self._watch.resolved_links) for link in self._links_along(name)
        }
        if self._files or self._rules.listings:
            links |= self._links_that_libraries_may_resolve()
        for link in sorted(links):
            state = self._read_state(FileInput(link, Kind.LINK))
            shared_inputs += self._portable_inputs(Kind.LINK, link, [state])

        for listing, names in self._rules.listings.items():
            states = [digest_of(names)]
            if self._rules.changes.is_in_new_directory(self._path_of(listing.directory)):
                states.append(digest_of([]))  # If it is missing, the run would create it again.
            shared_inputs += self._portable_inputs(
                Kind.LISTING, listing.directory, states, pattern=listing.pattern
            )

        shared_inputs += self._variable_inputs()
        shared_inputs += self._secret_inputs()

        # The modules that the user's code has looked for, and that are not installed. `find_spec`
        # raises no event, so any string in code that calls it may be the name of a module.
        modules = self._watch.imports.intersection(self._strings.libraries)
        if any(name.endswith("find_spec") for name in self._strings.libraries):
            modules |= self._strings.code_strings
        for name in sorted(modules):
            if name.isidentifier() and not is_installed_module(name):
                shared_inputs.append(_make_input(Kind.ABSENT_MODULE, name, [ABSENT]))

        # The times of the run's files matter to code that reads them, as to pick the latest.
        if not _TIME_READERS.isdisjoint(self._strings.identifiers):
            file_names = {file.name for file in self._files.values() if file.kind is Kind.FILE}
            file_names.update(self._files_in_key, self._rules.listed_names())
            for name in sorted(filter(os_path.isfile, file_names)):
                state = self._read_state(FileInput(name, Kind.SIZE_AND_TIME))
                shared_inputs += self._portable_inputs(Kind.SIZE_AND_TIME, name, [state])

        if self._depends_on_home_location(result):
            home_state = environment.value_digest(os.environ.get(HOME_VARIABLE))
            shared_inputs.append(_make_input(Kind.VARIABLE, HOME_VARIABLE, states=[home_state]))

        inputs_by_path = {}
        for path, file in self._files.items():
            states = [self._file_states[self._watch.absolute(file.name)], *file.other_valid_states]
            inputs_by_path[path] = self._portable_inputs(file.kind, file.name, states, file.pattern)

        inputs_by_item = []
        paths_by_item = self._paths_by_item(items) if items else [sorted(self._files)]
        for paths in paths_by_item:
            file_inputs = [each for path in paths for each in inputs_by_path[path]]
            inputs_by_item.append((*file_inputs, *shared_inputs))
        return inputs_by_item

    def _portable_inputs(
        self, kind: Kind, name: str, states: Sequence[bytes], pattern: str = ""
    ) -> list[Input]:
        """Return the inputs to store for a path, such that a colleague can check them too.

        A colleague has the project and the home directory elsewhere. So the path is stored relative
        to each directory from which their run might have built it.

        Args:
            kind: What is checked, such as a file's contents or a directory's listing.
            name: The path, as the function spelled it.
            states: The hashes with which the result is valid.
            pattern: The glob of a listing, or the file types that matter in a folder.
        """
        state_if_missing = digest_of([]) if kind is Kind.LISTING else ABSENT

        inputs = []
        for location in self._relocator.locations_of(name):
            # In an unlikely location the file may be missing, but it must not be different.
            valid_states = states if location.is_required else [*states, state_if_missing]
            inputs.append(
                _make_input(kind, location.name, valid_states, root=location.root, pattern=pattern)
            )
        return inputs

    @cached_property
    def _relocator(self) -> Relocator:
        return Relocator(self._watch, self._strings, self._checker)

    # --- the items of a batch -------------------------------------------------------------------

    def _paths_by_item(self, items: Sequence[Any]) -> list[list[str]]:
        """Return the paths of the files that each item of a batch depends on.

        If every item names some files, an item does not depend on the files that only other items
        name. Without this, an edit of one file would recompute the whole batch.
        """
        own_paths_by_item = self._find_paths_named_by_items(items)
        if own_paths_by_item is None:
            return [sorted(self._files)] * len(items)

        # All items share the other files, such as a model. But if an item names ``scans/7.png``,
        # then ``scans/8.png`` was found by the same glob, and belongs to an item of another batch.
        item_paths = {path for own_paths in own_paths_by_item for path in own_paths}
        item_globs = {self._files[path].group for path in item_paths}
        item_globs.discard(None)  # for files that were not found by a glob
        shared_paths = {
            path
            for path, file in self._files.items()
            if path not in item_paths and file.group not in item_globs
        }
        return [sorted(shared_paths | own_paths) for own_paths in own_paths_by_item]

    def _find_paths_named_by_items(self, items: Sequence[Any]) -> list[set[str]] | None:
        """Return the input files that each item of a batch refers to; None if one refers to none.

        An item may refer to a file by a part of its name (an *alias*). For example, the items
        ``"page_007"`` and ``7`` both refer to ``scans/page_007.png``.
        """
        paths_by_alias = defaultdict[str, set[str]](set)
        for path, file in self._files.items():
            if self._strings.is_named_in_code(file.name):
                continue  # It is used for every item, and belongs to none of them.
            for alias in _aliases_of(file):
                paths_by_alias[alias].add(path)
        if not paths_by_alias:
            return None

        paths_by_item = []
        for item in items:
            aliases = [os_path.basename(text) for text in strings_in(item)]
            paths = {path for alias in aliases for path in paths_by_alias[alias]}
            if not paths:
                return None
            paths_by_item.append(paths)
        return paths_by_item

    # --- symbolic links -------------------------------------------------------------------------

    def _links_that_libraries_may_resolve(self) -> set[str]:
        """Return the symbolic links that a library may have followed to reach an input file.

        Suppose that the function passes ``latest`` to a library, which follows that link and reads
        ``run7/model.pt``. The result must be recomputed once ``latest`` points elsewhere.
        """
        # Libraries also follow many links of their own, so start only from the user's paths.
        paths = [*self._strings.named_directories, *self._rules.named, *self._rules.listed_names()]
        links = {link for path in paths for link in self._links_along(path)}
        if not links:
            return links

        inputs_and_parents = set[str]()
        for name in self._names_of_files_and_listings():
            inputs_and_parents.update(path_and_parents(self._watch.absolute(name)))
        return {link for link in links if self._path_of(link) in inputs_and_parents}

    def _names_of_files_and_listings(self) -> list[str]:
        """Return the input files and the listed directories, as the run spelled them."""
        file_names = [file.name for file in self._files.values()]
        return file_names + [listing.directory for listing in self._rules.listings]

    def _links_along(self, name: str) -> Iterator[str]:
        """Yield the symbolic links among a path and its parents, except those above the project."""
        for candidate in path_and_parents(os_path.normpath(name)):
            absolute_name = self._watch.absolute(candidate)
            if self._path_of(absolute_name) == absolute_name:
                return  # It equals its real path, so neither it nor any of its parents is a link.
            if not is_specific_path(absolute_name):
                return  # This is a general directory, such as the user's home.

            is_above_project = self._checker.project.startswith(f"{absolute_name}/")
            if os_path.islink(absolute_name) and not is_above_project:
                yield candidate

    # --- variables ------------------------------------------------------------------------------

    def _variable_inputs(self) -> Iterator[Input]:
        """Yield the globals and the environment variables that a hit has to check."""
        for name, hashes in sorted(self._watch.globals.items()):
            yield _make_input(Kind.GLOBAL, name, hashes)

        # These are the values that helpers under `functools.cache` hold.
        for (helper, arguments), hashes in sorted(self._watch.memo_values.items()):
            yield _make_input(Kind.MEMO, helper, hashes, pattern=arguments)

        # If the run has set a variable, as `load_dotenv` does, a hit accepts either value. $HOME
        # and secrets have their own rules.
        for name, value in sorted(self._variables.items()):
            if name == HOME_VARIABLE or is_secret(name, value):
                continue
            value_before_run = self._watch.original_values.get(name, value)
            states = [environment.value_digest(value), environment.value_digest(value_before_run)]
            yield _make_input(Kind.VARIABLE, name, states)

        # From a copy of `os.environ`, the code may have taken any variable that it names.
        if self._watch.has_iterated_environment:
            current = self._checker.read_settings()
            original = {}
            for name, current_value in current.items():
                original_value = self._watch.original_values.get(name, current_value)
                if original_value is not None:  # None means that the run created the variable.
                    original[name] = original_value

            states = [environment.settings_digest(current), environment.settings_digest(original)]
            yield _make_input(Kind.SETTINGS, name="", states=states)

    def _secret_inputs(self) -> Iterator[Input]:
        """Yield the tokens and passwords that the run has used, from wherever it got them."""
        values = {name: read.value for name, read in list(self._watch.variables.items())}
        values |= self._variables  # These include variables that the code only mentions.
        settings = self._checker.read_settings() if self._watch.has_iterated_environment else {}
        values = settings | values

        # If the run has set a variable itself, the file from which it got the value is the input.
        for name, value in sorted(values.items()):
            if not value or name in self._watch.original_values:
                continue

            # The password in a URL matters if the URL does, which that of a proxy does not.
            is_input = name in self._variables or name in settings
            may_matter = is_input or library_variables.may_affect_result(name)
            if is_secret(name, value) or (may_matter and environment.password_in(value)):
                yield secret_input(name, value)

        # Each secret in a file such as ``.env`` is an input of its own.
        for file_name in self._rules.files_with_secrets():
            locations = self._relocator.locations_of(file_name)
            file_location = next(location for location in locations if location.is_required)
            secrets = secret_hashes.secrets_in_file(self._watch.absolute(file_name))
            for secret_name, secret in sorted(secrets.items()):
                # The field ``name`` is needed for the file, so ``version`` gets the secret's name.
                yield replace(
                    secret_input(secret_name, secret),
                    kind=Kind.SECRET_IN_FILE,
                    root=file_location.root,
                    name=os.fsencode(file_location.name),
                    version=secret_name,
                )

    def _depends_on_home_location(self, result: Any) -> bool:
        """Return whether the result depends on where the user's home directory is.

        A function that reads ``~/data.csv`` does not. A colleague with the same file in their own
        home can share the result. But one that returns ``Path.home().name`` does.
        """
        if self._watch.exclusions.excludes_variable(HOME_VARIABLE):  # by ``untracked=``
            return False

        strings = self._strings
        has_variable = HOME_VARIABLE in self._watch.variables or HOME_VARIABLE in self._variables
        if not (has_variable or strings.uses_home_directory or strings.paths):
            return False  # The call has no means to know where the home directory is.
        if self._relocator.uses_home and _contains_name_of_home(result):
            return True

        # The function may have got the home's path from $HOME, an argument or a global.
        if HOME_VARIABLE not in self._variables and not self._relocator.holds_home_itself:
            return False

        # Unless it needed that path to find a file, the path itself may be in the result.
        used_paths = [*self._names_of_files_and_listings(), *self._files_in_key]
        return not any(self._relocator.may_start_from_home(path) for path in used_paths)

    @cached_property
    def _variables(self) -> dict[str, str | None]:
        """The values of the environment variables that the result depends on.

        Libraries read dozens of variables that differ in each shell, and change no result. Those
        matter only if the user's code mentions them.
        """
        strings = self._strings
        reads = dict(self._watch.variables)
        values = {
            name: read.value for name, read in reads.items() if self._always_matters(name, read)
        }

        # The search for mentions is slow, so skip it if it cannot add a variable.
        has_skipped_reads = len(values) < len(reads)
        uses_environment = not environment.ENVIRONMENT_ACCESSORS.isdisjoint(strings.identifiers)
        if uses_environment or has_skipped_reads:
            for name in strings.possible_variables():
                if name in reads:
                    values[name] = reads[name].value
                elif (
                    uses_environment
                    and name in strings.all_strings
                    and environment.may_be_setting(name)
                ):
                    # A worker, or a helper that has cached its result, may have read it unseen.
                    values[name] = os.environ.get(name)

        is_untracked = self._watch.exclusions.excludes_variable
        return {name: value for name, value in values.items() if not is_untracked(name)}

    def _always_matters(self, name: str, read: VariableRead) -> bool:
        """Return whether a read makes a variable an input even if the code never mentions it."""
        if name in environment.READ_BY_TEMPFILE:
            return False
        if read.caller is Caller.USER or environment.selects_service(name):
            return True

        # The key does not cover the libraries that only the run has revealed.
        revealed_packages = {module.partition(".")[0] for module in self._watch.libraries}
        packages_in_key = set(self._strings.packages) - revealed_packages
        is_in_key = library_variables.is_in_key(name, packages_in_key)
        return library_variables.may_affect_result(name) and not is_in_key

    def _may_matter_to_workers(self, name: str) -> bool:
        """Return whether an environment variable is an input that the workers may read too."""
        if name in self._variables:
            # A library such as joblib reads some variables only to give its workers other values.
            return name in self._strings.all_strings or environment.selects_service(name)
        is_in_key = library_variables.is_in_key(name, self._strings.packages)
        return is_in_key and not self._watch.exclusions.excludes_variable(name)

    # --- what Python does not see ---------------------------------------------------------------

    def _find_hidden_inputs(self) -> Iterator[HiddenInput]:
        """Yield a reason and a remedy for each group of files whose changes would go unnoticed."""
        limit = f"more than {files.MAX_FILES:,} files"
        for folder in sorted(self._rules.too_large):
            reason = f"it uses the folder {folder}, which has {limit}, too many to check"
            yield HiddenInput(reason, _LARGE_FOLDER_REMEDY, name=os_path.join(folder, ""))
        if self._watch.is_incomplete and not self._rules.too_large:
            remedy = f"{_LARGE_FOLDER_REMEDY}, and list their folders in untracked="
            yield HiddenInput(f"it uses {limit}, too many to check", remedy)

        # A program that the user's code has neither started nor named is a part of some library.
        for program, caller in sorted(self._watch.programs.items()):
            if caller is Caller.USER or self._is_named_program(program):
                yield HiddenInput(
                    f"it starts the program {program}, and tiercluster cannot see what that reads",
                    "List the files that the program reads in depends_on=, unless its command line "
                    "names them all",
                    name=f"program:{program}",
                )

        yield from template_context.find_hidden_inputs(self._watch)
        yield from self._workers.find_hidden_inputs(self._may_matter_to_workers)

        for path, name in sorted(self._outdated_in_libraries.items()):
            if path in self._files:
                yield HiddenInput(
                    f"a library has loaded {name}, and may still use what was in it before an edit",
                    "Restart the program, unless the result does not depend on that file",
                    name=os_path.basename(name),
                )

        native_libraries = native_readers_among(self._strings.packages)  # such as cv2
        if native_libraries:
            yield from self._find_unnamed_reads(native_libraries)
            yield from self._find_network_paths()

        # On Windows, ``from os.path import exists`` gives a native function, which raises no event.
        for value in self._strings.variable_values:
            if type(value) is BuiltinFunctionType and value in NATIVE_TESTS:
                name = NATIVE_TESTS[value]
                watched_call = f"os.path.{name}(...)"
                yield HiddenInput(
                    f"it calls {name}, and tiercluster cannot see which files that looks for",
                    f"Write {watched_call} instead, or list those files in depends_on=",
                    name=f"reader:{name}",
                )

    def _find_unnamed_reads(self, native_libraries: Collection[str]) -> Iterator[HiddenInput]:
        """Yield a hidden input if the function certainly reads a file, but we cannot tell which.

        For example, it always calls ``cv2.imread``, with a path that is built in a way that we
        cannot follow. A change of that file would go unnoticed.
        """
        code = self._strings.function_code
        if code is None or self._has_possible_source():
            return

        for reader in _attributes_always_used_by(code):
            if not _FILE_READER.fullmatch(reader):
                continue
            dotted_names_in_code = self._strings.libraries  # such as "cv2.imread"
            if any(f"{library}.{reader}" in dotted_names_in_code for library in native_libraries):
                yield HiddenInput(
                    f"it calls {reader}, and tiercluster cannot tell which file that reads",
                    "Pass the file's path as an argument, or list the file in depends_on=",
                    name=f"reader:{reader}",
                )

    def _find_network_paths(self) -> Iterator[HiddenInput]:
        """Yield a hidden input for each argument with a network path that native code may read.

        We never access a path such as ``//server/share/a.csv`` in a string argument, since a
        website's visitor may have chosen the host. So a change of that file would go unnoticed.
        """
        # A path that Python itself has opened is an ordinary input.
        opened_paths = {slashed(read.name) for read in list(self._watch.read.values())}
        for parameter, value in self._strings.arguments.items():
            names = file_names_in(plain_strings_in(value))
            network_paths = {slashed(name) for name in names if is_remote(name)}
            if network_paths - opened_paths:
                yield HiddenInput(
                    f"its argument {parameter} has a network path, which cannot be checked",
                    "Pass a Path or use a drive letter, unless the file never changes",
                    name=f"network:{parameter}",
                )

    def _has_possible_source(self) -> bool:
        """Return whether a reader may have got a known file, a URL, or data that is in memory."""
        if self._files or self._files_in_key or self._watch.written or self._watch.used_network:
            return True
        if self._watch.exclusions.has_excluded_paths:
            return True

        has_url = any("://" in text for text in self._strings.all_strings)
        constants = [constant for code in self._strings.code_objects for constant in code.co_consts]
        values = [*self._strings.argument_values, *self._strings.variable_values, *constants]
        has_bytes = any(issubclass(type(value), bytes | IOBase) for value in values)
        return has_url or has_bytes or not _BUFFER_NAMES.isdisjoint(self._strings.identifiers)

    def _is_named_program(self, program: str) -> bool:
        """Return whether the user's code gives a command to a library that wraps `subprocess`."""
        if "subprocess" in self._strings.libraries:
            return True
        commands = (text.partition(" ")[0] for text in self._strings.code_strings)
        return any(os_path.basename(command) == program for command in commands)

    def _add_files_named_in_files(self) -> None:
        """Make the result depend on the files that are named inside its input files.

        For example, the function reads ``config.yaml``, and passes a path from there to Polars.
        """
        # A file that is found may name further files, so repeat this until no new one turns up.
        searched = set[str]()
        while unsearched := self._rules.text_files(without=searched):
            searched.update(unsearched)
            for path, spelling in unsearched.items():
                is_read_natively = path not in self._watch.read
                names = find_paths_named_in(
                    path,
                    os_path.dirname(spelling),
                    is_settings=self._is_users_settings_file(path),
                    is_read_natively=is_read_natively,
                )
                if len(names) > files.MAX_FILES:
                    self._watch.is_incomplete = True

                # Leave out the file's own name. If ``index.txt`` lists all files in its folder, the
                # function would seem to have picked that file from the list, and to need no others.
                other_names = [name for name in names if self._path_of(name) != path]

                # If native code has read the text file, assume that it has followed all its names.
                self._rules.add_indirectly_named(other_names, are_all_read=is_read_natively)

    def _record_globals_named_in_files(self, find_globals: Callable[[str], Iterable[str]]) -> None:
        """Make the result depend on the globals that the queries in its input files name.

        For example, the function passes the text of ``report.sql`` to DuckDB, which takes the table
        in ``FROM sales`` from the global of that name.
        """
        for path in self._rules.text_files(without=()):
            is_query_file = path.endswith(".sql") or self._is_users_settings_file(path)
            if is_query_file and path in self._watch.read:
                for name in {name for text in read_text(path) for name in find_globals(text)}:
                    if digest := self._checker.hash_global(name):
                        self._watch.globals.setdefault(name, [digest])

    def _is_users_settings_file(self, path: str) -> bool:
        """Return whether a file holds settings, and the user's code has opened or mentioned it."""
        status = files.status_of(path) if path.endswith(SETTINGS_SUFFIXES) else None
        if status is None or status.st_size > MAX_SETTINGS_BYTES:
            return False

        read = self._watch.read.get(path)
        is_opened_by_user = read is not None and read.caller is Caller.USER
        return is_opened_by_user or self._strings.mentions_file(path)


def _attributes_always_used_by(code: CodeType) -> Iterator[str]:
    """Yield the last part of each name such as ``cv2.imread`` that is outside of any branch."""
    for action, always_runs in analyze(code).events:
        if always_runs and isinstance(action, Use) and action.attribute_path:
            yield action.attribute_path[-1]


def _contains_name_of_home(result: Any) -> bool:
    """Return whether a result contains the word "alice", if the home directory is /home/alice."""
    name = os_path.basename(os_path.expanduser("~"))
    if not name:
        return False
    whole_word = re.compile(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])")
    return any(whole_word.search(text) for text in strings_in(result))


def _aliases_of(file: FileInput) -> set[str]:
    """Return the strings by which an item of a batch may refer to a file.

    For ``scans/page_007.png``, those are "page_007.png", "page_007", "7", and possibly "scans".
    """
    base_name = os_path.basename(file.name)
    stem = base_name.partition(".")[0]
    aliases = {base_name, stem}

    trailing_number = re.search(r"[0-9]+$", stem)
    if trailing_number:
        aliases.add(str(int(trailing_number[0])))
    if file.group is not None:
        aliases.add(os_path.basename(file.group.directory))
    return aliases


def _make_input(
    kind: Kind,
    name: str,
    states: Iterable[bytes] = (),
    *,
    root: Root = Root.NONE,
    pattern: str = "",
) -> Input:
    """Build an `Input` from text, with its states truncated and without duplicates."""
    distinct_states = tuple(dict.fromkeys(state[:STATE_BYTES] for state in states))
    return Input(kind, root, os.fsencode(name), os.fsencode(pattern), distinct_states)
