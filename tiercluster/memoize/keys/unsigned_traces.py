"""Decides which files and variables a cached result from an untrusted writer may make us check.

The writer could otherwise list any file as an input, and learn about it from whether we then hit.
So it may list only what our own call refers to.

Each result lists the inputs that it depends on (its trace). A writer is untrusted if that trace
has no trusted signature. See docs/design/inputs.md#trust.
"""

from __future__ import annotations

import os
import re
import zoneinfo
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Final, assert_never

from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.libraries import is_library, may_use
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs import environment, files
from tiercluster.memoize.inputs.files import Listing
from tiercluster.memoize.inputs.traces import (
    Input,
    Kind,
)
from tiercluster.platforms.paths import is_remote, os_path

from .call import Call
from .call_strings import collect_call_strings
from .default_keys import DefaultKeys

MAX_STATES: Final = 3  # accepted states of one input: as it was, absent, and empty
MAX_DEPTH: Final = 8  # directory levels in a glob pattern, which may be an untrusted argument
MAX_REPEATS: Final = 8  # how often a trace may list one file or listing, under different names

# The standard library reads these public tables for the user's code.
_TIME_ZONE_DIRECTORIES = tuple(os_path.join(directory, "") for directory in zoneinfo.TZPATH)
_MEDIA_TYPES_FILE = re.compile(r"/etc/(\w+/)?mime\.types")
# Such as "part_{}.csv" or "*.csv". Without a suffix, the string may be any message.
_FILE_NAME_TEMPLATE = re.compile(r".*(\{\}|[*?]).*\.\w+")


class InputAllowlist:
    """Allows only the inputs that the reader's own call refers to.

    The allowed names come from the strings in the call's code, globals and arguments, and from the
    environment variables that those mention.

    Args:
        scheme: Derives the keys of the function.
        call: The reader's call.
        inputs: All inputs that `allows` will be asked about.
    """

    def __init__(self, scheme: DefaultKeys, call: Call, inputs: Sequence[Input]) -> None:
        """Collect the variable names, strings and path segments that our own call refers to.

        A stored result lists ``inputs`` for us to check. If its writer is not trusted, we check
        only the files and variables that these strings could name.
        """
        function = scheme.settings.function
        self._input_checker = scheme.input_checker_for(call)
        self._inputs = inputs
        self._mentioned = collect_call_strings(function, call, extra_values=())
        self._allowed_variables = self._find_allowed_variables()

        # The value of an allowed variable, such as DATA_DIR, may name further files.
        setting_names = filter(environment.may_be_setting, self._allowed_variables)
        setting_values = [os.getenv(name) for name in setting_names]
        if setting_values:
            self._mentioned = collect_call_strings(function, call, extra_values=setting_values)

        # A word may name a file too, such as "data/a.txt" in the command "sort data/a.txt".
        texts = self._mentioned.possible_names()
        file_names = {word for text in texts for word in text.split() if "." in word}
        self._call_strings = texts | file_names

        # Code with these strings may join a path from these segments.
        segments = {segment for text in self._call_strings for segment in text.split("/")}
        segments.update(files.working_directory().split("/"))
        segments.update(("", os.curdir, os.pardir))
        self._known_segments = segments

        self._files_in_allowed_listings: set[str] = set()
        self._check_counts = Counter[tuple[int, int, bytes]]()  # by device, inode and glob pattern

    def allows(self, recorded: Input) -> bool:
        """Return whether we may check an input that an untrusted writer has listed with a result.

        The writer could learn about any file that we check, from whether we then have a hit. So an
        input is allowed only if our own call might have read it.

        Call this once for each input, because each file may be checked only a few times. Begin with
        the directory listings, because allowing one also allows the files in it.
        """
        name_length = len(recorded.name) + len(recorded.pattern)
        if len(recorded.states) > MAX_STATES or name_length > MAX_NAME_CHARS:
            return False

        match recorded.kind:
            case (
                Kind.FILE
                | Kind.OUTPUT
                | Kind.SIZE_AND_TIME
                | Kind.STAMP
                | Kind.PRESENCE
                | Kind.LINK
            ):
                return self._allows_single_file(recorded)
            case Kind.TREE:
                return self._allows_tree(recorded)
            case Kind.LISTING:
                return self._allows_listing(recorded) and self._take_from_quota(recorded)
            case Kind.VARIABLE:
                return os.fsdecode(recorded.name) in self._allowed_variables
            case Kind.SETTINGS | Kind.CHECKOUT:
                # The reader, not the writer, chooses what is read for these. Allow one of each.
                return self._counts_by_kind[recorded.kind] == 1
            case Kind.UNTRACKED | Kind.DOUBLE | Kind.UNCHECKED | Kind.GENERATOR:
                return True  # checking these reads no file or variable
            case Kind.MEMO:
                return self._mentions_memoized_helper(os.fsdecode(recorded.name))
            case Kind.SECRET:
                return True  # the writer cannot compute the hash of a secret that can be guessed
            case Kind.SECRET_IN_FILE:
                return self._allows_file(recorded)
            case Kind.ABSENT_MODULE:
                return self._mentions_module(os.fsdecode(recorded.name))
            case Kind.PICKLED | Kind.LIBRARY | Kind.GLOBAL:
                return False  # a hit would reveal the reader's libraries or globals
            case _:
                assert_never(recorded.kind)

    def _mentions_memoized_helper(self, qualified_name: str) -> bool:
        """Return whether our code mentions a helper function that uses `functools.cache`."""
        name = qualified_name.rpartition(".")[2]
        return name in self._mentioned.identifiers or name in self._mentioned.libraries

    def _mentions_module(self, name: str) -> bool:
        return name in self._mentioned.libraries or name in self._mentioned.code_strings

    @cached_property
    def _counts_by_kind(self) -> Counter[Kind]:
        return Counter(recorded.kind for recorded in self._inputs)

    def _take_from_quota(self, recorded: Input) -> bool:
        """Use up one of the `MAX_REPEATS` checks of a file or listing; False if none was left.

        Files are counted by inode, so that an untrusted writer cannot make the reader check the
        same file over and over under different names.
        """
        status = files.status_of(self._input_checker.path_of(recorded))
        if status is None:
            return True  # the file does not exist, so there is nothing to read

        identity = (status.st_dev, status.st_ino, recorded.pattern)
        self._check_counts[identity] += 1
        return self._check_counts[identity] <= MAX_REPEATS

    # --- environment variables ------------------------------------------------------------------

    def _find_allowed_variables(self) -> set[str]:
        """Return those of the listed environment variables that our own call might read."""
        listed = {os.fsdecode(each.name) for each in self._inputs if each.kind is Kind.VARIABLE}
        if not listed:
            return set()

        # Names are put in upper case, because a field ``data_dir`` may be filled from DATA_DIR.
        mentioned = set(self._mentioned.possible_variables())
        mentioned.update(text.upper() for text in self._mentioned.possible_names())
        mentioned.update(name.upper() for name in self._input_checker.read_settings())

        readable = (name for name in listed if self._may_read_variable(name, mentioned))
        # A secret is never allowed, since the writer could test guesses against it.
        return {name for name in readable if not is_secret(name, os.getenv(name))}

    def _may_read_variable(self, name: str, mentioned_names: set[str]) -> bool:
        """Return whether our code, Python or a library might read an environment variable."""
        if name.upper() in mentioned_names or environment.READ_BY_PYTHON().fullmatch(name):
            return True
        return self._is_api_client_setting(name) or self._is_unset_library_setting(name)

    def _is_unset_library_setting(self, name: str) -> bool:
        """Return whether a variable is unset, and named after a library that the call may use.

        For example, pandas may use PyArrow, which reads ``PYARROW_IGNORE_TIMEZONE``.
        """
        library = name.partition("_")[0].lower()
        if name in os.environ or not library.isalnum():
            return False
        used_libraries = filter(is_library, self._mentioned.packages)
        return any(used == library or may_use(used, library) for used in used_libraries)

    def _is_api_client_setting(self, name: str) -> bool:
        """Return whether an environment variable is an API client's setting that may be checked.

        Its name must suggest a service, as ``OPENAI_BASE_URL`` does. It must also be unset, or
        begin with the name of a library that the code uses.
        """
        if not environment.selects_service(name):
            return False
        if name not in os.environ:
            return True  # there is no value that a hit could reveal

        library = name.partition("_")[0].lower()
        if not library:
            return False
        # For example, the identifier ``AsyncOpenAI`` shows that the code uses "openai".
        return any(word.lower().endswith(library) for word in self._mentioned.identifiers)

    # --- files and directories ------------------------------------------------------------------

    def _allows_single_file(self, recorded: Input) -> bool:
        """Return whether one file may be checked, and count that check."""
        if recorded.pattern:
            return False  # a single file has no glob pattern
        return self._allows_file(recorded) and self._take_from_quota(recorded)

    def _allows_file(self, recorded: Input) -> bool:
        """Return whether our own call refers to a file, directly or through a pattern."""
        path = self._safe_absolute_path(recorded)
        if path is None:
            return False

        if _is_public_system_file(path) or self._is_named_by_call(recorded, path):
            return True
        if path in self._companion_files or path in self._files_in_allowed_listings:
            return True

        # The file may match a string of the call such as ``f"part_{i}.csv"``. The call must also
        # mention the file's directory. Hidden files never match.
        directory, name = os_path.split(os.fsdecode(recorded.name))
        if name.startswith(".") or _contains_user_home(os_path.dirname(path)):
            return False
        if not self._has_only_known_segments(directory):
            return False
        return any(fnmatchcase(name, pattern) for pattern in self._file_name_patterns)

    def _allows_tree(self, recorded: Input) -> bool:
        """Return whether a whole directory tree may be checked, and count that check."""
        path = self._safe_absolute_path(recorded)
        if path is None or not self._mentioned.directory_above(path):
            return False
        # A tree takes the same work whatever its pattern is, so all patterns count as one.
        return self._allows_file(recorded) and self._take_from_quota(replace(recorded, pattern=b""))

    def _allows_listing(self, recorded: Input) -> bool:
        """Return whether our own call might list this directory with this glob pattern.

        Only then may an untrusted writer make us check the listing. If our code or arguments
        contain the pattern literally, we may also check the files that match it.
        """
        path = self._safe_absolute_path(recorded)
        if path is None or _contains_user_home(path):
            return False
        if not self._is_named_by_call(recorded, path):
            return False

        # ``rglob("*.csv")`` is recorded as "**/*.csv", but the code has only "*.csv".
        pattern = os.fsdecode(recorded.pattern)
        may_recurse = "rglob" in self._mentioned.identifiers or "**" in self._known_segments
        if may_recurse or self._mentioned.directory_above(path):
            pattern_in_code = pattern.removeprefix("**/")
        else:
            pattern_in_code = pattern
        if self._glob_patterns.isdisjoint([pattern, pattern_in_code]):
            return False  # our call mentions neither spelling of the pattern

        is_recursive = "**" in pattern
        if is_recursive and not files.is_searchable(path):
            return False

        # If our call spells out a pattern like "*.csv", it may read the files that match. Hidden
        # files are left out, unless the pattern asks for them.
        matches_every_file = pattern_in_code == "*"
        may_read_matches = not matches_every_file and any(
            text.endswith(pattern_in_code) for text in self._call_strings
        )
        if may_read_matches:
            listing = Listing(path, pattern)
            names = listing.names()
            if not files.is_hidden(pattern):
                names = [name for name in names if not files.is_hidden(name)]
            self._files_in_allowed_listings.update(listing.paths_of(names))
        return True

    def _safe_absolute_path(self, recorded: Input) -> str | None:
        """Return the absolute path of an input, or None if the path must never be checked."""
        # A detour such as ``private/../data`` would reveal whether the first directory exists.
        name = os.fsdecode(recorded.name)
        is_normalized = not name or name == os_path.normpath(name)
        if "\0" in name or not is_normalized or is_remote(name):
            return None

        path = os_path.join(files.working_directory(), self._input_checker.path_of(recorded))
        path = os_path.normpath(re.sub("^/+", "/", path))  # `normpath` would keep a leading "//"

        # Reading a file in /proc or /dev may never end.
        return None if files.is_kernel_path(f"{path}/") else path

    def _is_named_by_call(self, recorded: Input, path: str) -> bool:
        """Return whether the call's strings mention a path, or a directory that contains it.

        A directory does not cover the hidden files and directories below it.
        """
        if self._has_only_known_segments(os.fsdecode(recorded.name)):
            return True

        directory = self._mentioned.directory_above(path)
        if not directory:
            return False
        below_directory = path[len(directory) - 1 :]  # this keeps the directory's final slash
        is_hidden = "/." in below_directory
        return not is_hidden

    def _has_only_known_segments(self, name: str) -> bool:
        """Return whether each segment of a path occurs in the call or the working directory."""
        return self._known_segments.issuperset(name.split("/"))

    @cached_property
    def _file_name_patterns(self) -> list[str]:
        """The call's templates for file names, as glob patterns."""
        templates = [text for text in self._known_segments if _FILE_NAME_TEMPLATE.fullmatch(text)]
        return [template.replace("{}", "*") for template in templates]

    @cached_property
    def _glob_patterns(self) -> set[str]:
        """The patterns with which the call might list a directory."""
        patterns = {Listing.from_glob(text, "").pattern for text in self._call_strings} | {"*"}
        return {glob for glob in patterns if glob.count("/") < MAX_DEPTH and os.pardir not in glob}

    @cached_property
    def _companion_files(self) -> set[str]:
        """The companions, such as write-ahead logs, of the files recorded with the result."""
        companions: set[str] = set()
        for recorded in self._inputs:
            if recorded.kind in (Kind.FILE, Kind.SIZE_AND_TIME, Kind.STAMP):
                path = self._safe_absolute_path(recorded)
                if path is not None:
                    companions.update(files.companion_files(path))
        return companions


def _is_public_system_file(path: str) -> bool:
    """Return whether a file is a table of time zones or media types, which reveals nothing."""
    return path.startswith(_TIME_ZONE_DIRECTORIES) or bool(_MEDIA_TYPES_FILE.fullmatch(path))


def _contains_user_home(directory: str) -> bool:
    """Return whether a directory is or contains the user's home, and is not the working one.

    Most paths lead through such directories, so mentioning them gives no access to their files.
    """
    contains_home = os_path.expanduser("~/").startswith(os_path.join(directory, ""))
    return contains_home and directory != files.working_directory()
