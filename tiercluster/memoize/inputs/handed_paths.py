"""Tells which paths a run has really handed to code that may read them.

A call that names the folder ``data`` may pass it to native code, which reads all of it unseen. But
often the folder is only the start of a longer path, however that is built. A run shows this:

- Native code can use a `pathlib.Path` only as text, and we see each conversion. We also see each
  result of `os.path.join`, and each path that a library expands. These are the *handed* paths.
- Many runs use no library that could read a file without Python's knowledge.

In both cases, the handed paths below the folder are inputs in its place. Any other string may reach
native code unseen, so only the bytecode can show that it is harmless (`code.path_uses`).

Handed paths also reveal folders that the call does not name, such as one from a settings file.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from tiercluster.common.lazy import lazy_property
from tiercluster.platforms.paths import os_path

from .named_files import CallStrings, is_specific_path
from .value_strings import strings_in
from .watching import Caller, Watch
from .workers import REMOTE_EXECUTORS

MAX_UNFINISHED: Final = 32  # handed paths that do not exist, each of which takes a listing

# These open their files through Python, or first expand the path. Any other library may not.
_OPEN_LIBRARIES = frozenset(
    ("tiercluster", "numpy", "pandas", "pydantic", "pydantic_settings", "yaml", "PIL", "tqdm")
)
# These parts of the standard library read natively, or pass work to threads that we do not watch.
_OPAQUE_STANDARD_MODULES = frozenset(
    ("ctypes", "dbm", "shelve", "sqlite3", "_sqlite3", "multiprocessing", "queue", "importlib")
)
# With these, code gets the text of a folder from a longer path, without a conversion that we see.
_SHORTENERS = frozenset(("dirname", "parts", "rpartition", "rsplit"))


class HandedPaths:
    """The paths that one finished run has handed over.

    Args:
        watch: What Python was seen to use during the run.
        strings: The strings in the call's code and arguments.
        result: What the function returned. Its callers may hand over any path in it.
    """

    def __init__(self, watch: Watch, strings: CallStrings, result: Any) -> None:
        self._watch = watch
        self._strings = strings
        self._result = result

    def can_replace(self, folder: str) -> bool:
        """Return whether the run can have read in a named folder only what it has handed over."""
        path = self._watch.absolute(folder)
        if not self._is_complete or path in self._names_by_path:
            return False
        if self._is_never_text(folder):
            return True

        # Its text may be anywhere in the run, so also ask for evidence of how that has used it.
        is_observable = self._strings.is_only_joined(folder) or not self._may_read_unseen
        return is_observable and any(used.startswith(f"{path}/") for used in self._used_paths)

    def _is_never_text(self, folder: str) -> bool:
        """Return whether a folder's path has existed only in the form of `pathlib`'s paths."""
        if self._watch.absolute(folder) in self._names_by_path:
            return False
        texts = self._strings.texts_ending_in(folder)
        if texts is None or any("/" in text for text in texts):
            return False
        if not texts:
            return True

        # A string such as "events" names ``data/events`` only together with the text of ``data``.
        parent = os_path.dirname(folder)
        is_parent_named = parent in self._strings.named_directories and is_specific_path(parent)
        return is_parent_named and self._is_never_text(parent)

    @property
    def choices(self) -> list[str]:
        """The handed paths in the named folders, if the run can have used no others there."""
        return self.in_named_folders if self._watch.path_texts and self._is_complete else []

    @property
    def elsewhere(self) -> list[str]:
        """The handed paths outside the named folders, as the run spelled them."""
        if not self._watch.path_texts:
            return []
        names = set(self._names_by_path.values()).intersection(self._watch.path_texts)
        return sorted(names.difference(self.in_named_folders))

    @lazy_property
    def in_named_folders(self) -> list[str]:
        """The handed paths in the named folders. One that is missing may be a glob or a prefix."""
        is_in_named_folder = self._strings.directory_above
        return sorted(
            name for path, name in self._names_by_path.items() if is_in_named_folder(path)
        )

    @lazy_property
    def _is_complete(self) -> bool:
        """Whether each path that the run has handed over was seen."""
        watch = self._watch
        if watch.has_workers or watch.command_words or not watch.has_all_path_texts:
            return False
        if not REMOTE_EXECUTORS.isdisjoint(self._strings.packages):
            return False
        if self._may_read_unseen and not _SHORTENERS.isdisjoint(self._strings.identifiers):
            return False
        unfinished = [name for name in self.in_named_folders if not os_path.exists(name)]
        return len(unfinished) <= MAX_UNFINISHED

    @lazy_property
    def _may_read_unseen(self) -> bool:
        """Whether the call has a library or an object that may read files in native code."""
        if self._strings.has_unknown_objects:
            return True
        packages = {*self._strings.packages, *self._watch.libraries}
        packages.update(module.partition(".")[0] for module, _name in self._watch.unpickled)
        is_opaque = not _OPAQUE_STANDARD_MODULES.isdisjoint(packages)
        return is_opaque or not _OPEN_LIBRARIES.issuperset(packages - sys.stdlib_module_names)

    @lazy_property
    def _names_by_path(self) -> dict[str, str]:
        """The handed paths as the run spelled them, by their absolute names."""
        texts = dict(self._watch.path_texts)
        if texts and not self._may_read_unseen:
            returned = {os_path.normpath(text) for text in strings_in(self._result)}
            texts = {
                name: caller
                for name, caller in texts.items()
                if caller is Caller.LIBRARY or name in returned
            }
        names = [*list(self._watch.stray_path_texts), *texts]
        return {self._watch.absolute(name): name for name in names}

    @lazy_property
    def _used_paths(self) -> set[str]:
        """The absolute names of all paths that the run was seen to use in any way."""
        watch = self._watch
        names = [*watch.path_texts, *watch.missing, *watch.tested, *watch.examined]
        names += [file.name for file in list(watch.read.values())]
        names += [file.name for file in list(watch.written.values())]
        names += [name for name, _file_types in list(watch.folders)]
        names += [listing.directory for listing in list(watch.listings)]
        return set(map(watch.absolute, names))
