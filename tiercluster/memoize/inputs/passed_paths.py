"""Works out which paths a cached function has passed to code that may read files natively.

A path is *passed* once the run has turned it into a string, as by ``str(path)`` or `os.path.join`,
since native code can open that string without Python's knowledge.

A call that names the folder ``data`` may pass it to native code, which reads all of it unseen. But
often the folder is only the start of a longer path, however that is built. A run shows this:

- Native code can use a `pathlib.Path` only as text, and we see each conversion. We also see each
  result of `os.path.join`, and each path that a library expands. These are the *passed* paths.
- Many runs use no library that could read a file without Python's knowledge.

In both cases, the passed paths below the folder are inputs in its place. Any other string may reach
native code unseen, so only the bytecode can show that it is harmless (`code.path_uses`).

Passed paths also reveal folders that the call does not name, such as one from a settings file.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

from tiercluster.platforms.paths import os_path

from .active_watches import Caller
from .files import is_specific_path
from .named_files import CallStrings
from .native_readers import may_read_unseen
from .value_strings import strings_in
from .watching import Watch
from .workers import REMOTE_EXECUTORS

MAX_MISSING_PATHS: Final = 32  # passed paths that do not exist, each of which takes a listing

# With these, code gets the text of a folder from a longer path, without a conversion that we see.
_PATH_SHORTENERS = frozenset(("dirname", "parts", "rpartition", "rsplit"))


class PassedPaths:
    """The paths that one finished run has passed to other code.

    Args:
        watch: What Python was seen to use during the run.
        strings: The strings in the call's code and arguments.
        result: What the function returned. Its callers may pass on any path in it.
    """

    def __init__(self, watch: Watch, strings: CallStrings, result: Any) -> None:
        self._watch = watch
        self._strings = strings
        self._result = result

    def can_check_only_used_files(self, folder: str) -> bool:
        """Return whether it is enough to check the files that the run used in a folder.

        For ``read_parquet(DATA / "a.parquet")``, only that file matters. But if the function may
        have passed ``DATA`` itself to native code, that code may have read any file there.
        """
        if self._was_converted_to_string(folder) or not self._has_seen_all_paths:
            return False
        if self._was_never_a_string(folder):
            return True

        # With ``DATA = "data"``, we would not see ``read_parquet(DATA)``. So the code must use the
        # string only as in ``os.path.join(DATA, name)``.
        if self._may_read_natively and not self._strings.is_only_joined(folder):
            return False

        # If the run used no file in the folder, we do not know why the code mentions the folder.
        prefix = f"{self._watch.absolute(folder)}/"
        return any(path.startswith(prefix) for path in self._used_paths)

    def _was_converted_to_string(self, folder: str) -> bool:
        """Return whether the run has turned a folder's own path into text, as by ``str(DATA)``."""
        return self._watch.absolute(folder) in self._spelling_by_passed_path

    def _was_never_a_string(self, folder: str) -> bool:
        """Return whether the cached function had a folder only as a `Path`, and never as a `str`.

        Native code needs a string, so it cannot have opened such a folder. In case of doubt, the
        answer is False. The comments take the folder ``data/events`` as an example.
        """
        if self._was_converted_to_string(folder):
            return False

        strings_with_name = self._strings.strings_ending_in_name_of(folder)
        if strings_with_name is None:
            return False  # The name "events" was computed at run time, possibly as a string.
        if not strings_with_name:
            return True  # The name occurs only in `Path` objects.
        if any("/" in text for text in strings_with_name):
            return False  # The call has a string such as "data/events".

        # "events" could be appended to the parent, unless the call has that only as a `Path`.
        parent = os_path.dirname(folder)
        is_parent_known = parent in self._strings.named_directories and is_specific_path(parent)
        return is_parent_known and self._was_never_a_string(parent)

    @property
    def choices(self) -> list[str]:
        """The passed paths in the named folders, if the run can have used no others there."""
        return (
            self.in_named_folders
            if self._watch.stringified_paths and self._has_seen_all_paths
            else []
        )

    @property
    def elsewhere(self) -> list[str]:
        """The passed paths outside the named folders, as the run spelled them."""
        if not self._watch.stringified_paths:
            return []
        names = set(self._spelling_by_passed_path.values()).intersection(
            self._watch.stringified_paths
        )
        return sorted(names.difference(self.in_named_folders))

    @cached_property
    def in_named_folders(self) -> list[str]:
        """The passed paths in the named folders. One that is missing may be a glob or a prefix."""
        is_in_named_folder = self._strings.directory_above
        return sorted(
            name for path, name in self._spelling_by_passed_path.items() if is_in_named_folder(path)
        )

    @cached_property
    def _has_seen_all_paths(self) -> bool:
        """Whether we know every path that the function may have handed to native code.

        We learn of a path when it is turned into a string in this process, as by ``str(path)``.
        """
        has_started_program = bool(self._watch.command_words)
        if self._watch.has_workers or has_started_program:
            return False
        if not REMOTE_EXECUTORS.isdisjoint(self._strings.packages):
            return False
        if not self._watch.has_all_stringified_paths:  # There were too many to record.
            return False

        # The code may make a path unseen, as in ``dirname("data/a.csv")``.
        may_shorten_paths = not _PATH_SHORTENERS.isdisjoint(self._strings.identifiers)
        if may_shorten_paths and self._may_read_natively:
            return False

        # If a passed path such as "model" does not exist, the library may have opened "model.bin".
        # Finding that file takes a directory listing, so there must not be too many such paths.
        missing = [name for name in self.in_named_folders if not os_path.exists(name)]
        return len(missing) <= MAX_MISSING_PATHS

    @cached_property
    def _may_read_natively(self) -> bool:
        return may_read_unseen(self._watch, self._strings)

    @cached_property
    def _spelling_by_passed_path(self) -> dict[str, str]:
        """The paths that the function may have passed to native code.

        Native code, such as Polars, opens files without Python reporting it. But it needs each path
        as a string, and we do see conversions such as ``str(path)``. The dict maps each absolute
        path to the string that the function had, as in ``{"/app/data/a.csv": "data/a.csv"}``.
        """
        # Take the paths that the run has turned into strings, if they could reach a reader.
        caller_by_spelling = dict(self._watch.stringified_paths)
        own_spellings = list(caller_by_spelling)
        if caller_by_spelling and not self._may_read_natively:
            # The function's own code uses no native reader. So a path can reach one only if a
            # library has converted it, or if the result contains it.
            returned = {os_path.normpath(text) for text in strings_in(self._result)}
            own_spellings = [
                spelling
                for spelling, caller in caller_by_spelling.items()
                if caller is Caller.LIBRARY or spelling in returned
            ]

        # Any other thread may have been working for the function, so include its paths too.
        other_threads_spellings = list(self._watch.stringified_paths_of_other_threads)
        return {
            self._watch.absolute(spelling): spelling
            for spelling in (*other_threads_spellings, *own_spellings)
        }

    @cached_property
    def _used_paths(self) -> set[str]:
        """The absolute names of all paths that the run was seen to use in any way."""
        watch = self._watch
        names = [*watch.stringified_paths, *watch.missing, *watch.tested, *watch.examined]
        names += [file.name for file in list(watch.read.values())]
        names += [file.name for file in list(watch.written.values())]
        names += [name for name, _file_types in list(watch.folders)]
        names += [listing.directory for listing in list(watch.listings)]
        return set(map(watch.absolute, names))
