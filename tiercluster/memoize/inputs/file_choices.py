"""Works out whether a cached function chose particular files from a folder, or may have read all.

A function that opens ``photos/7.jpg`` has *chosen* it, and does not depend on the other photos.

Without this, one new photo would recompute the results for all photos.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import dropwhile, islice
from typing import Final

from tiercluster.platforms.paths import os_path

from . import named_files
from .file_changes import FileChanges
from .files import Listing, is_specific_path, path_and_parents
from .folders import file_type_of
from .named_files import CallStrings
from .native_readers import may_read_unseen
from .watching import ListingResult, Watch

# The key covers the code that matters, so these are not inputs just because they lie in a folder.
SOURCE_TYPES: Final = frozenset(("*.py", "*.ipynb"))


def _has_more_matches_than(limit: int, listing: Listing) -> bool:
    matches_beyond_limit = islice(listing.iter_paths(), limit, None)
    return any(matches_beyond_limit)


class FileChoices:
    """The files that one finished run chose from folders, listings and the matches of f-strings.

    Args:
        watch: What Python was seen to use during the run.
        strings: The strings in the call's code and arguments.
        changes: The files that the run read and wrote.
        listings: The directory listings that the run made.
        files_in_key: The names of the files that the call's key already covers.
        named: The names of the existing files that the call gives in full.
        passed: The paths that the run has passed to other code; see `passed_paths`.
    """

    def __init__(
        self,
        watch: Watch,
        strings: CallStrings,
        changes: FileChanges,
        *,
        listings: Mapping[Listing, ListingResult],
        files_in_key: Iterable[str],
        named: Sequence[str],
        passed: Iterable[str],
    ) -> None:
        self._watch = watch
        self._strings = strings
        self._changes = changes
        self._listings = listings
        self._files_in_key = files_in_key
        self._mentioned_files = named
        self._passed_paths = passed

    def chosen_in(self, folder_path: str) -> Mapping[str, list[str]]:
        """Return the files that the run chose in or below a folder, by type, opened ones first."""
        if folder_path in self._watch.native_reads:  # A reader has got the whole folder as well.
            return {}
        return self._choices_by_folder.get(folder_path, {})

    def used_matches_of(self, fstring_glob: Listing) -> list[str]:
        """Return the files that the function has used, among those that an f-string could name.

        For ``f"photos/{n}.jpg"``, the glob is ``photos/*.jpg``. If the function has opened
        ``photos/7.jpg``, it does not depend on the other photos. The list is empty if nothing shows
        which files it has used.
        """
        # Take the matches that the function has opened, written or passed to a library.
        accessed = [*self._opened_choices, *self._written_names]
        for name in self._passed_paths:
            if os_path.exists(name) and not self._is_only_previewed(name):
                accessed.append(name)
        used_matches = self._without_hard_coded(fstring_glob.matches_among(accessed))
        if used_matches:
            return used_matches

        # Otherwise, guess that it has used the matches that its arguments mention. A guess may be
        # wrong, so accept it only if there are too many matches to check them all cheaply.
        mentioned = [*self._mentioned_files, *self._strings.named_directories]
        mentioned_matches = self._without_hard_coded(fstring_glob.matches_among(mentioned))
        if mentioned_matches and _has_more_matches_than(named_files.MAX_GUESSED, fstring_glob):
            return mentioned_matches
        return []

    def drop_unchosen(self, listing: Listing, names: Sequence[str]) -> list[str]:
        """Return the files of a directory listing, without those that the function has passed over.

        Suppose that it lists ``a.jpg``, ``b.jpg`` and ``c.csv``, and opens only ``a.jpg``. It
        evidently picks among the images, so ``b.jpg`` is dropped. ``c.csv`` is kept, because native
        code may have read it without our knowledge.
        """
        opened = self._opened_among(names)

        # A run may open one file itself, and have native code or workers read all of them.
        if may_read_unseen(self._watch, self._strings):
            droppable_types = set[str]()
        else:
            # Neither a peek at the first file nor a fixed name like ``labels.csv`` is a choice.
            chosen = [name for name in opened if not self._is_only_previewed(name)]
            droppable_types = {file_type_of(name) for name in self._without_hard_coded(chosen)}

        # A listing of the whole project, such as ``./*``, does not make its source files inputs.
        lists_any_suffix = listing.pattern.endswith("*")
        if lists_any_suffix and not is_specific_path(listing.directory):
            droppable_types |= SOURCE_TYPES

        def is_passed_over(name: str) -> bool:
            return name not in opened and file_type_of(name) in droppable_types

        return [name for name in names if not is_passed_over(name)]

    def may_read_unopened(self, names: Sequence[str]) -> bool:
        """Return whether native code may have read these files without Python's knowledge.

        That is unlikely if Python itself opened a file of each of their types in the same folder.
        A function that opens one ``.jpg`` through Python presumably opens all of them that way.
        """
        opened_types = set()
        for file_type, chosen_names in self.chosen_in(self._common_folder_of(names)).items():
            first_path = self._changes.path_of(chosen_names[0])  # Opened files come first.
            if first_path in self._changes.read:
                opened_types.add(file_type)
        if not opened_types:
            return True

        named_types = {file_type_of(name) for name in names if os_path.isfile(name)}
        return not named_types.issubset(opened_types)

    def _common_folder_of(self, names: Sequence[str]) -> str:
        """Return the real path of the deepest folder that contains all of these files."""
        folders = [os_path.dirname(self._watch.absolute(name)) for name in names]
        ancestors_per_file = [set(path_and_parents(folder)) for folder in folders]
        common_ancestors = set.intersection(*ancestors_per_file)
        return self._changes.real_paths[max(common_ancestors, default="/")]

    def is_log_or_output_for_call(self, name: str) -> bool:
        """Return whether a file is the program's log, or an output named after an argument."""
        path = self._changes.path_of(name)
        if self._changes.is_log(path):
            return True
        return self._changes.is_output(path) and self._strings.is_named_after_argument(name)

    def is_opened(self, name: str) -> bool:
        """Return whether the run opened this file, or a file below this directory."""
        return self._watch.absolute(name) in self._opened_and_parents

    @cached_property
    def _choices_by_folder(self) -> dict[str, dict[str, list[str]]]:
        """The files that the run chose, by the path of each folder above them and by file type.

        For example: ``{"/data": {"*.jpg": ["/data/photos/7.jpg"]}, "/data/photos": ...}``.
        """
        may_vary = self._strings.may_vary_between_calls
        varying_names = {name for name in self._opened_choices if may_vary(name)}

        choices: dict[str, dict[str, list[str]]] = {}
        for name in (*self._opened_choices, *self._mentioned_files, *self._written_names):
            for folder_path in self._folders_chosen_from(name, may_vary=name in varying_names):
                names_by_type = choices.setdefault(folder_path, {})
                names_by_type.setdefault(file_type_of(name), []).append(name)
        return choices

    def _folders_chosen_from(self, name: str, *, may_vary: bool) -> list[str]:
        """Return the folders above a file in which the run preferred it to other entries.

        A part of the path that is fixed in the code was not chosen from among its neighbours. With
        ``f"out/{run}/model.pt"``, the run chooses from ``out``, but not from ``out/run7``.

        Args:
            name: The file.
            may_vary: Whether the file's own name is known to differ between calls.
        """
        chosen_paths = path_and_parents(self._watch.absolute(name))
        if not may_vary:
            chosen_paths = dropwhile(self._strings.is_hard_coded, chosen_paths)
        return [self._changes.real_paths[os_path.dirname(path)] for path in chosen_paths]

    @cached_property
    def _written_names(self) -> list[str]:
        return [write.name for write in self._changes.written.values()]

    @cached_property
    def _opened(self) -> list[str]:
        """The names of the files that Python has read, or that the key covers."""
        read_names = [read.name for read in self._changes.read.values() if read.status]
        return [name for name in (*read_names, *self._files_in_key) if os_path.isfile(name)]

    @cached_property
    def _opened_and_parents(self) -> set[str]:
        absolute_names = map(self._watch.absolute, self._opened)
        return {path for name in absolute_names for path in path_and_parents(name)}

    @cached_property
    def _opened_choices(self) -> list[str]:
        """The opened files, except those that were only previewed before others read them."""
        if self._watch.has_workers:
            return [name for name in self._opened if self._strings.is_named_after_argument(name)]
        return [name for name in self._opened if not self._is_only_previewed(name)]

    def _is_only_previewed(self, name: str) -> bool:
        return self._watch.absolute(name) in self._previewed_files

    @cached_property
    def _previewed_files(self) -> set[str]:
        """The files that the function seems to have opened only as a sample of their folder.

        Code often lists a folder, opens the first file to read its header, and then hands all files
        to a library. Opening that file does not show that the others are unused.
        """
        # In a call such as ``load_image(index=0)``, the first file is the one that was asked for.
        has_argument_zero = "0" in self._strings.argument_strings
        if has_argument_zero:
            return set()

        previewed = set[str]()
        for listing, result in self._listings.items():
            names = listing.paths_of(result.names)
            has_opened_only_first = names and self._opened_among(names) == {names[0]}
            if not has_opened_only_first:
                continue

            # With the argument "amsterdam", ``amsterdam.csv`` was asked for, and is not a sample.
            first_file = self._watch.absolute(names[0])
            if not self._strings.is_named_after_argument(first_file):
                previewed.add(first_file)
        return previewed

    def _opened_among(self, names: Iterable[str]) -> set[str]:
        return {name for name in names if self.is_opened(name)}

    def _without_hard_coded(self, names: Iterable[str]) -> list[str]:
        """Drop hard-coded names such as ``labels.csv``, which say nothing about other files."""
        return [name for name in names if not self._strings.is_hard_coded(name)]
