"""Decides which of the things that a run has used are its inputs, and notes their states."""

from __future__ import annotations

import os
import stat
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import chain
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from tiercluster.common.file_stamps import TICK_NS, stamp_of
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.file_names import may_name_file
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.files import open_for_writing
from tiercluster.platforms.paths import is_remote, os_path, slashed

from . import environment, files
from .files import ABSENT, EMPTY, Listing
from .named_files import (
    Extent,
    Guess,
    Names,
    has_usual_name,
    is_specific,
    is_table,
    names_of_file,
    names_of_item,
    read_natively,
    strings_in,
)
from .outputs import named_outputs
from .traces import HASHED, STATE_BYTES, Input, Kind, Root, Surroundings, settings_digest
from .watching import Read, Reader, Watch

# If the files of one uncertain guess are larger in total, only their sizes and times are checked.
MAX_HASHED_BYTES: Final = 2**30

_ENVIRONMENT = frozenset(("environ", "getenv"))


class File(NamedTuple):
    """A file that a cached result depends on, and how to check it for changes.

    Attributes:
        name: The path as the run has spelled it.
        also: Further states in which the result is valid, besides the present one.
        guess: If the file merely matches an f-string or lies in a directory that the call names, a
            number shared by all files that were found with it; otherwise 0.
        kind: Which aspect of the file is checked.
        pattern: For a directory, the patterns of the files to ignore, one on each line.
    """

    name: str
    also: tuple[bytes, ...] = ()
    guess: int = 0
    kind: Kind = Kind.FILE
    pattern: str = ""


class Recording:
    """Works out which files and variables a finished call of a cached function depends on.

    Files are identified by their real paths, with symbolic links resolved.
    """

    def __init__(
        self,
        watch: Watch,
        names: Names,
        surroundings: Surroundings,
        keyed: Collection[str],
        began_ns: int,
    ) -> None:
        """Prepare to work out the inputs of a run.

        Args:
            watch: What Python was seen to use during the run.
            names: The call's strings, from which unseen reads are guessed.
            surroundings: The function's checkout and options.
            keyed: The paths that the call's key already covers.
            began_ns: The Unix time at which the run began.
        """
        self._watch = watch
        self._names = names
        self._surroundings = surroundings
        self._real = files.RealPaths().__getitem__
        self._keyed = set(map(self._real, keyed))
        self._trees = {
            name: tree for name, tree in list(watch.trees.items()) if not os_path.isfile(name)
        }
        self._began_ns = began_ns
        self._named_absent: list[str] = []
        self._named: list[str] = []  # the files that strings stand for
        self._altered: dict[str, str] = {}  # the names of the changed files in trees, by real path
        self._listings: dict[Listing, Sequence[str]] = {}
        self._states: dict[str, bytes] = {}
        self._outputs: Collection[str] = ()
        self._guesses = 0
        self._files: dict[str, File] = {}

    def inputs(self, result: Any, items: Sequence[Any]) -> list[tuple[Input, ...]]:
        """Return the run's inputs with their states. This reads files.

        Args:
            result: What the function has returned, which may name output files.
            items: The items of a batch; empty for a single call.

        Returns:
            One tuple for each item, or a single tuple for a single call.

        Raises:
            SerializationError: An input has changed during the run, or cannot be checked.
        """
        try:
            return self._inputs(result, items)
        except (OSError, ValueError) as error:  # as without a working directory
            raise SerializationError(f"its files cannot be checked ({error})") from error

    def is_incomplete(self) -> bool:
        """Return whether the call has read or named too many files to track them all."""
        unsearched = map(self._real, self._names.unsearched)
        return self._watch.is_incomplete or any(map(self._counts, unsearched))

    def _inputs(self, result: Any, items: Sequence[Any]) -> list[tuple[Input, ...]]:
        self._collect(result)
        others = list(self._other_inputs())
        inputs = {path: self._inputs_of_file(path) for path in sorted(self._files)}
        return [
            (*chain.from_iterable(map(inputs.__getitem__, paths)), *others)
            for paths in self._files_by_item(items)
        ]

    def seen(self) -> dict[str, bytes]:
        """Return the state of each file and environment variable that the run was seen to read."""
        return {thing: state for thing, state in self._all_states() if self._is_seen(thing)}

    def guessed(self) -> dict[str, bytes]:
        """Return the hash of each file or variable that the call names but was not seen to read.

        Native code or another process may have read these without Python noticing.
        """
        return {thing: state for thing, state in self._all_states() if not self._is_seen(thing)}

    def secrets(self) -> dict[str, str]:
        """Return the secret variables that the run or its libraries have read, and not set."""
        read = {name: seen.value for name, seen in list(self._watch.variables.items())}
        return {
            name: value
            for name, value in (read | self._variables).items()
            if value and name not in self._watch.replaced and is_secret(name, value)
        }

    def _all_states(self) -> Iterator[tuple[str, bytes]]:
        for path, file in self._files.items():
            if path not in self._outputs:
                yield path, self._states.get(self._absolute(file.name), ABSENT)
        for name, value in self._variables.items():
            yield name, environment.value_digest(value)

    def _is_seen(self, thing: str) -> bool:
        return thing in self._watch.read or thing in self._watch.variables

    def _files_by_item(self, items: Sequence[Any]) -> list[list[str]]:
        """Return the real paths of the files that each item of a batch depends on.

        If every item names some files, an item does not depend on the files that only other items
        name, nor on further files that match the same f-string or directory. Without this, an edit
        of one file would recompute the whole batch.
        """
        by_name = defaultdict[str, set[str]](set)
        if not items:
            return [sorted(self._files)]
        for path, file in self._files.items():
            if not self._names.is_in_code(file.name):
                for name in names_of_file(file.name):
                    by_name[name].add(path)
        owned = []
        if by_name:
            owned = [
                {path for name in names_of_item(item) for path in by_name[name]} for item in items
            ]
        if not (owned and all(owned)):
            return [sorted(self._files)] * len(items)
        named = set[str]().union(*owned)
        guesses = {self._files[path].guess for path in named} - {0}
        shared = {path for path, file in self._files.items() if file.guess not in guesses} - named
        return [sorted(shared | paths) for paths in owned]

    def _collect(self, result: Any) -> None:
        self._altered = dict(self._changes_in_trees())
        for path, read in list(self._watch.read.items()):
            if self._is_input(path, read):
                self._add_read(path, read)
        self._add_listings()
        self._add_guesses()
        self._add_absent()
        self._add_outputs(result)
        self._add_trees()
        self._add_present()
        hashed = (self._absolute(file.name) for file in self._files.values() if file.kind in HASHED)
        self._states = files.states(hashed)
        for file in self._files.values():
            if file.kind not in HASHED:
                self._states[self._absolute(file.name)] = self._state_of(file)
        # Only now: a change between this test and the hashing would go into the trace.
        if name := next(self._changed_inputs(), None):
            raise SerializationError(
                f"the file {name} changed while it was running; if that cannot change the result, "
                f"pass untracked=[{os_path.basename(name)!r}]"
            )

    def _state_of(self, file: File) -> bytes:
        wanted = _input(file.kind, Root.NONE, self._absolute(file.name), file.pattern, ())
        (state,) = self._surroundings.states([wanted])
        if state is None:
            raise SerializationError(f"the {wanted.label} cannot be checked")
        return state

    def _changed_inputs(self) -> Iterator[str]:
        """Yield the names of the files that something else has changed during the run."""
        for path, file in self._files.items():
            if file.kind in (Kind.FILE, Kind.OUTLINE) and self._has_changed(path):
                yield file.name
        for path, name in self._changes_in_trees():
            if not (path in self._outputs or path in self._watch.written or path in self._keyed):
                yield name

    # --- directories that are passed as a `Path` ------------------------------------------------

    def _changes_in_trees(self) -> Iterator[tuple[str, str]]:
        """Yield the real path and name of each file that has changed in a directory argument.

        Files that are untracked, or match a pattern of the function's known outputs, are skipped.
        """
        for directory, tree in self._trees.items():
            start = self._absolute(directory)
            differences = files.stamps_below(start).items() ^ tree.stamps.items()
            for path in sorted({path for path, _ in differences}):
                name = os_path.relpath(path, start)
                if not (files.matches_any(name, tree.outputs) or self._watch.leaves_out(path)):
                    yield self._real(path), os_path.join(directory, name)

    def _add_trees(self) -> None:
        """Add each directory that was passed as a `Path` to the inputs, as a whole.

        Files that other calls of the function would write there are excluded. A directory that this
        call has written to is skipped, unless native code or a subprocess may have read it.
        """
        has_unseen_readers = self._names.may_read or bool(self._watch.commands)
        for directory, tree in list(self._trees.items()):
            path = self._real(self._absolute(directory))
            written = [
                output.removeprefix(f"{path}/")
                for output in chain(self._outputs, self._watch.written)
                if output.startswith(f"{path}/")
            ]
            if written and not has_unseen_readers:
                del self._trees[directory]
                continue
            tree.outputs.update(filter(None, map(self._names.as_in_other_calls, written)))
            if not (written or tree.outputs):  # the tree stands for its files, in a smaller trace
                for name in tree.stamps:
                    self._files.pop(self._real(name), None)
            patterns = "\n".join(sorted(tree.outputs))
            self._files[path] = File(directory, kind=Kind.TREE, pattern=patterns)

    # --- what Python has opened -----------------------------------------------------------------

    def _is_input(self, path: str, read: Read) -> bool:
        if path in self._keyed or files.is_of_kernel(path):
            return False
        if read.status is None:  # if there is a file now, the run has made it
            is_missed = not self._has_changed(path) and self._is_users(read)
            return is_missed and not self._names.shows_secret(read.name)
        if not stat.S_ISREG(read.status.st_mode) or self._is_made(path):
            return False
        if read.status.st_ctime_ns > self._began_ns - TICK_NS and not os_path.exists(path):
            return False  # a temporary file, which native code or another process has written
        if read.reader is Reader.USER or self._names.spells_out(read.name):
            return True
        # A library keeps its own state in files, and is the only one that changes them.
        if path in self._watch.rewritten or (read.is_database and self._has_changed(path)):
            return False
        is_software = files.is_of_system(path) or files.is_of_libraries(path, self._watch.directory)
        return self._is_users(read) or not is_software

    def _is_users(self, read: Read) -> bool:
        return read.reader is Reader.USER or self._names.covers(self._absolute(read.name))

    def _add_read(self, path: str, read: Read) -> None:
        # A colleague's machine may lack the downloads and settings of a library.
        is_optional = not self._is_users(read) and not self._is_near(path)
        self._files[path] = File(read.name, (ABSENT,) if is_optional else ())
        if read.is_database:
            self._add_side_files(self._files[path])

    def _add_absent(self) -> None:
        """Record as inputs the paths that the call has looked for in vain, and has not created.

        The cached result becomes invalid when such a path appears.
        """
        lookups = dict(self._watch.absent)
        for read in list(self._watch.read.values()):
            if read.status is None:
                lookups[read.name] = max(read.reader, lookups.get(read.name, read.reader))
        named = {self._absolute(name) for name in self._named_absent}
        for name, reader in lookups.items():
            path = self._real(self._absolute(name))
            is_named = self._absolute(name) in named
            if reader is Reader.USER or is_named or self._may_be_setting(path, name):
                self._add_if_absent(path, name)
        for name in self._maybe_missed():
            self._add_if_absent(self._real(self._absolute(name)), name)

    def _may_be_setting(self, path: str, name: str) -> bool:
        """Return whether a missing file that a library looked for may be a project's config file.

        An example is ``.env``. Other failed lookups must not be recorded: libraries also look for
        their own files, and test whether a string, which may be confidential, is a path.
        """
        is_file_name = self._names.is_in_code(name) or has_usual_name(os_path.basename(name))
        is_above = f"{self._watch.directory}/".startswith(f"{os_path.dirname(path)}/")
        return is_file_name and (is_above or self._is_near(path))

    def _maybe_missed(self) -> list[str]:
        """Return the missing files that the call names, and that it may have looked for unseen.

        Python does not see lookups by native code or other processes. A name from an argument may
        be confidential, so it is not stored merely because the code tests whether some file exists.
        And if the arguments name a file that does exist, the missing files are usually outputs of
        later steps.
        """
        names = self._names
        if not self._named_absent:
            return []
        in_code = list(filter(names.is_in_code, self._named_absent))
        missed = [name for name in self._named_absent if name in self._watch.commands]
        if names.tests_existence or names.survives_failed_read:
            missed += in_code
        found = [path for path in chain(self._files, self._keyed) if os_path.isfile(path)]
        if names.survives_failed_read:
            missed += self._named_absent if all(map(names.is_in_code, found)) else names.in_lists()
        return missed

    def _add_if_absent(self, path: str, name: str) -> None:
        is_own = os_path.exists(path) or path in self._watch.written or path in self._watch.made
        if not is_own and self._counts(path) and not self._names.shows_secret(name):
            self._files.setdefault(path, File(name))

    def _add_present(self) -> None:
        """Record as inputs the existing paths whose existence the call has tested.

        An example is a marker file. Paths that a recorded directory listing covers are skipped.
        """
        if not self._watch.present:
            return
        listed = {self._absolute(name) for name in self._listed_names()}
        for name in sorted(self._watch.present):
            path = self._real(self._absolute(name))
            is_known = self._absolute(name) in listed or path in self._watch.written
            if not is_known and self._counts(path) and os_path.exists(path):
                self._files.setdefault(path, File(name, kind=Kind.PRESENCE))

    def _listed_names(self) -> Iterator[str]:
        for listing, names in self._listings.items():
            yield from (os_path.join(listing.directory, name) for name in names)

    def _is_near(self, path: str) -> bool:
        """Return whether a path is in the working directory or in the project."""
        return path.startswith((f"{self._watch.directory}/", self._surroundings.project or "\0"))

    def _add_side_files(self, file: File) -> None:
        for side in files.side_files(file.name):
            status = files.status_of(side)
            found = file._replace(name=side)
            if status is None or not status.st_size:  # an empty log is like none
                found = File(side, (ABSENT, EMPTY), file.guess)
            self._files.setdefault(self._real(side), found)

    def _is_made(self, path: str) -> bool:
        """Whether this is in a directory that the run has created, and so is its own work."""
        made = self._watch.made
        return bool(made) and not made.isdisjoint((path, *map(slashed, PurePath(path).parents)))

    def _has_changed(self, path: str) -> bool:
        now = files.status_of(path)
        if (read := self._watch.read.get(path)) is not None:
            return (read.status and stamp_of(read.status)) != (now and stamp_of(now))
        if path in self._altered and path not in self._outputs:
            return True
        if path in self._outputs or now is None or not now.st_size:
            return False
        return self._began_ns < files.changed_at_ns(path, now) <= time.time_ns()

    def _add_listings(self) -> None:
        for listing, (names, reader) in list(self._watch.listings.items()):
            directory = self._real(self._absolute(listing.directory))
            if directory in self._keyed:
                continue
            # A directory that the run has made is an input if it stays as it was listed: an inbox.
            if self._is_made(directory) and not _is_still(listing, names):
                continue
            if reader is Reader.USER or self._is_given_to_library(listing, directory):
                self._listings[listing] = names

    def _is_given_to_library(self, listing: Listing, directory: str) -> bool:
        """Return whether a directory that a library has listed is an input that the call names.

        A directory that the call writes to is not an input: the library may have listed it only to
        number the next output file.
        """
        own = (*self._watch.written, *self._watch.made)
        is_named = self._names.covers(self._absolute(listing.directory))
        return is_named and not any(path.startswith(f"{directory}/") for path in own)

    # --- what native code may have opened -------------------------------------------------------

    def _add_guesses(self) -> None:
        listed = [
            listing
            for listing, seen in list(self._watch.listings.items())
            if seen.reader is Reader.USER
        ]
        words = [word for word in list(self._watch.commands) if not files.is_of_system(word)]
        guesses = list(self._names.guesses(words, listed))
        exact = {
            self._real(path)
            for guess in guesses
            if guess.extent is Extent.ONE
            for path in guess.files
        }
        for directory in self._named_as_a_whole(guesses, listed):
            guesses += self._guesses_in(directory, has_found=bool(exact))
        if self._names.may_read:
            for listing in listed:
                guesses += (
                    Guess(Extent.SOME, of_suffix)
                    for of_suffix in read_natively(listing.paths()).values()
                )
        for guess in guesses:
            self._named_absent += guess.absent
            if any(self._has_opened_one_of(listing, exact) for listing in guess.sampled):
                continue
            paths = {self._real(name): name for name in guess.all_files()}
            if not self._is_explained(guess.extent, paths.keys(), exact):
                self._add_guess(guess, paths)
            elif guess.extent is Extent.SOME:
                if any(path in self._watch.read or path in self._keyed for path in paths):
                    continue
                self._add_beside_output(paths)
            if guess.extent is not Extent.ALL:
                self._named += paths.values()

    def _has_opened_one_of(self, listing: Listing, exact: Set[str]) -> bool:
        """Return whether Python has opened a file that matches a file name pattern in the code.

        The pattern is then taken to mean that file, so the directory need not be listed. Files in
        ``exact``, which other strings name in full, do not count.
        """
        reads = list(self._watch.read.items())
        opened = {path for path, read in reads if listing.has_file(self._absolute(read.name))}
        return self._is_explained(Extent.SOME, opened, exact)

    def _add_beside_output(self, paths: Mapping[str, str]) -> None:
        """Add as inputs those ``paths`` whose name without suffix is a string in the call.

        The paths match an f-string that also matches a file that the call has written. They may
        still be inputs, because one f-string may serve both ``load("sales")`` and
        ``save("totals")``.
        """
        named = {path: name for path, name in paths.items() if self._names.spells_stem(name)}
        self._add_guess(Guess(Extent.ONE, list(named.values())), named)

    def _named_as_a_whole(self, guesses: list[Guess], listed: list[Listing]) -> list[str]:
        """Return the directories that the call names without naming anything inside them."""
        if not (self._names.may_read or self._watch.commands):
            return []
        real = {directory: self._real(directory) for directory in self._names.directories}
        if not real:
            return []
        known = [self._real(path) for guess in guesses for path in guess.files]
        known += (
            path for path, read in list(self._watch.read.items()) if read.reader is Reader.USER
        )
        known += (f"{self._real(listing.directory)}/" for listing in listed)
        known += (*self._keyed, *real.values())
        return [
            directory
            for directory, path in real.items()
            if self._counts(path) and not any(other.startswith(f"{path}/") for other in known)
        ]

    def _guesses_in(self, directory: str, *, has_found: bool) -> Iterator[Guess]:
        """Yield the files that native code may have read in a directory that the call names.

        If Python has opened files there, such as a model's settings, only model weights are assumed
        to be read natively. Otherwise all formats that a loaded library reads natively count. If
        there are none, a directory argument that was not seen in use stands for all its files,
        unless ``has_found`` says that the call names another existing file to read.
        """
        names = self._names
        start = f"{self._real(directory)}/"
        is_opened = any(path.startswith(start) for path in list(self._watch.read))
        is_written = any(path.startswith(start) for path in list(self._watch.written))
        is_read = (names.may_read and not has_found) or directory in self._watch.commands
        is_unseen = is_read and names.is_argument(directory) and not (is_opened or is_written)
        if directory in self._trees and not self._altered:
            return
        if not (names.may_read or is_unseen) or not (is_opened or names.can_search(directory)):
            return
        listing = Listing(directory, "*" if is_opened else "**/*")
        paths = listing.paths()
        found = read_natively(paths, only_weights=is_opened)
        for suffix, of_suffix in found.items():
            yield Guess(Extent.SOME, of_suffix, [Listing(directory, listing.pattern + suffix)])
        if is_unseen and not found:
            yield Guess(Extent.SOME, list(filter(os_path.isfile, paths)), [listing])

    def _is_explained(self, extent: Extent, paths: Set[str], exact: Set[str]) -> bool:
        """Return whether a guess is needless, because its string refers to a file already known.

        A guess lists the files that a string in the call may name, and that native code may have
        read without Python noticing.

        A file is known if Python has opened it, the key covers it, or the run has written it.

        Args:
            extent: Whether the function would read one, some or all of the guessed files.
            paths: The real paths of the guessed files.
            exact: The files that other strings name in full. These do not make a pattern needless.
        """
        if extent is Extent.ALL:
            return False
        meant = paths if extent is Extent.ONE else paths - exact
        return any(
            path in self._watch.read or path in self._keyed or self._is_output(path)
            for path in meant
        )

    def _add_guess(self, guess: Guess, paths: Mapping[str, str]) -> None:
        """Add a guess's listings and files as inputs, given the files' names by real path.

        A guess lists the files that a string in the call may name, and that native code may have
        read without Python noticing.
        """
        for listing in guess.listings:
            if self._counts(self._real(listing.directory)):
                self._listings.setdefault(listing, listing.names())
        found = File("")
        if guess.extent is Extent.SOME:
            self._guesses += 1
            size_bytes = sum(status.st_size for status in map(files.status_of, paths) if status)
            kind = Kind.FILE if size_bytes <= MAX_HASHED_BYTES else Kind.OUTLINE
            found = File("", guess=self._guesses, kind=kind)
        for path, name in paths.items():
            if self._counts(path) and not (self._is_output(path) or self._is_log(path)):
                self._add_side_files(self._files.setdefault(path, found._replace(name=name)))

    def _counts(self, path: str) -> bool:
        """Return whether a path is eligible to be recorded as an input of the cached result.

        It is not if the cache key already covers it, it is in a directory that the call has
        created, the ``untracked`` option excludes it, or it is a kernel file as in /proc.
        """
        is_own = path in self._keyed or (self._is_made(path) and os_path.exists(path))
        return not (is_own or files.is_of_kernel(f"{path}/") or self._watch.leaves_out(path))

    def _is_output(self, path: str) -> bool:
        """Return whether the run has written a file, or probably has through native code.

        If nothing suggests that the code writes files, a changed file is taken for a changed input.
        """
        if path in self._watch.written:
            return True
        may_write = self._names.may_write or bool(self._watch.commands)
        return may_write and path not in self._watch.read and self._has_changed(path)

    def _is_log(self, path: str) -> bool:
        """Return whether a file seems to be a log, because this process has it open for writing.

        Only the first call is seen to open a log file. Later calls still mention its name, and
        would otherwise take the file for an input.
        """
        status = None if is_table(path) else files.status_of(path)
        return status is not None and (status.st_dev, status.st_ino) in self._open_for_writing

    @cached_property
    def _open_for_writing(self) -> set[tuple[int, int]]:
        return open_for_writing()

    # --- what it has written --------------------------------------------------------------------

    def _add_outputs(self, result: Any) -> None:
        """Make the cached result depend on the output files that the call has written and names.

        A cache hit writes no files, so the function must run again if its output is gone.

        A file that an argument, a variable or the result names must be unchanged. One that only
        the code names must merely exist: all calls may write to it, as to a checkpoint.
        """
        outputs: dict[str, File] = {}
        for name in filter(self._is_written, self._possible_outputs()):
            path = self._real(name)
            if name in self._watch.outputs or self._names.is_in_value(self._absolute(name)):
                outputs[path] = File(name, kind=Kind.OUTPUT)
            elif path not in self._watch.read_back:  # which is usually a scratch file
                outputs[path] = File(name, kind=Kind.PRESENCE)
        if self._names.may_write and not self._watch.written:
            for directory in self._names.directories:  # a native writer may have filled it
                if self._is_output(path := self._real(directory)):
                    outputs[path] = File(directory, kind=Kind.PRESENCE)
        if self._names.tests_existence:  # the next run may skip the download, and read this
            for path, name in list(self._watch.read_back.items()):
                if self._names.covers(self._absolute(name)) and os_path.isfile(path):
                    outputs[path] = File(name, (ABSENT,))
        texts = strings_in(result)
        if self._watch.written:  # only then is a bare word, which may be a directory, looked up
            texts += sorted(self._names.given)
        else:
            texts = list(filter(may_name_file, texts))
        if not (self._watch.written or self._watch.commands) and any(map(is_remote, texts)):
            texts = [text for text in texts if self._names.may_write or not is_remote(text)]
        if texts:
            for name in named_outputs(texts, self._is_written, self._written_below):
                outputs[self._real(name)] = File(name, kind=Kind.OUTPUT)
        self._outputs = outputs.keys() - self._keyed - self._files.keys()
        self._files.update((path, outputs[path]) for path in sorted(self._outputs))

    def _possible_outputs(self) -> Iterator[str]:
        for path in sorted(self._watch.written):
            is_beside = self._is_near(path) and self._names.has_stem_of(path)
            if is_beside or self._names.directory_above(path):
                yield path
        yield from self._named
        yield from sorted(self._watch.outputs)
        for path, name in self._altered.items():
            if self._is_made(path) or self._names.has_stem_of(name):
                yield name

    def _written_below(self, directories: Iterable[str]) -> Iterator[str]:
        for directory in directories:
            start = os_path.join(self._real(directory), "")
            for path in self._watch.written - self._watch.appended:
                if path.startswith(start):
                    yield os_path.join(directory, path.removeprefix(start))

    def _is_written(self, name: str) -> bool:
        if not os_path.isfile(name) or self._watch.leaves_out(path := self._real(name)):
            return False
        return self._is_output(path) and not (path in self._watch.appended or self._is_log(path))

    # --- links ----------------------------------------------------------------------------------

    def _resolved_links(self) -> list[str]:
        """Return the symbolic links that the call has resolved, such as ``data`` or ``latest``.

        The call's files are then recorded under the link's target, so a later hit must check that
        the link still points there. Libraries resolve many links of their own, which are returned
        only if the call names and uses them.
        """
        found = {link for name in list(self._watch.links) for link in self._links_in(name)}
        if self._files or self._listings:
            named = chain(self._names.places, self._named, self._listed_names())
            if links := {link for name in named for link in self._links_in(name)}:
                used = [file.name for file in self._files.values()]
                used += (listing.directory for listing in self._listings)
                above = {path for name in used for path in _upwards(self._absolute(name))}
                found.update(link for link in links if self._real(self._absolute(link)) in above)
        return sorted(found)

    def _links_in(self, name: str) -> Iterator[str]:
        """Yield the symbolic links among a path and its parents, except those above the project."""
        for step in _upwards(os_path.normpath(name)):
            path = self._absolute(step)
            if self._real(path) == path or not is_specific(path):
                return
            if os_path.islink(path) and not self._surroundings.project.startswith(f"{path}/"):
                yield step

    # --- the trace ------------------------------------------------------------------------------

    def _inputs_of_file(self, path: str) -> list[Input]:
        file = self._files[path]
        name = self._absolute(file.name)
        return list(
            self._located(file.kind, file.name, file.pattern, self._states[name], file.also)
        )

    def _other_inputs(self) -> Iterator[Input]:
        for link in self._resolved_links():
            state = self._state_of(File(link, kind=Kind.LINK))
            yield from self._located(Kind.LINK, link, "", state, ())
        for listing, names in self._listings.items():
            is_made = self._is_made(self._real(self._absolute(listing.directory)))
            also = [digest_of([])] if is_made else []  # the run would make it again
            yield from self._located(Kind.LISTING, *listing, digest_of(names), also)
        for name, value in sorted(self._variables.items()):
            # The run may have set the variable itself, as `load_dotenv` does.
            values = (value, self._watch.replaced.get(name, value))
            if not is_secret(name, value):
                yield _input(
                    Kind.VARIABLE, Root.NONE, name, "", map(environment.value_digest, values)
                )
        if self._watch.copied is not None:
            now = self._surroundings.settings()
            earlier = now | {name: old for name, old in self._watch.replaced.items() if name in now}
            before = {name: value for name, value in earlier.items() if value is not None}
            yield _input(Kind.SETTINGS, Root.NONE, "", "", map(settings_digest, (now, before)))

    @cached_property
    def _variables(self) -> dict[str, str | None]:
        """The values of the environment variables that the user's code has read or names.

        A variable that is only named may have been read by a library, a worker, or a helper that
        caches its result.
        """
        seen = dict(self._watch.variables)
        found = {
            name: variable.value
            for name, variable in seen.items()
            if variable.reader is Reader.USER or environment.selects_service(name)
            if name not in environment.OF_TEMPFILE
        }
        uses_any = not _ENVIRONMENT.isdisjoint(self._names.words)
        if uses_any or len(found) < len(seen):
            for name in self._names.variables():
                if name in seen:
                    found[name] = seen[name].value
                elif uses_any and name in self._names.texts and environment.may_be_named(name):
                    found[name] = os.environ.get(name)
        return {
            name: value
            for name, value in found.items()
            if not self._watch.leaves_out(f"env:{name}")
        }

    def _located(
        self, kind: Kind, name: str, pattern: str, state: bytes, also: Sequence[bytes]
    ) -> Iterator[Input]:
        """Yield an input for each place where a run in another checkout would look for a path.

        Libraries make paths absolute, so one below the working directory may have been relative.
        It is then checked in both places, and need not exist in the less likely one.
        """
        strict = [state, *also]
        lenient = [*strict, digest_of([]) if kind is Kind.LISTING else ABSENT]
        root, rest = self._rooted(name)
        is_fixed = not os_path.isabs(name) or name.startswith(self._fixed_starts)
        relative = "" if is_fixed else os_path.relpath(name, self._watch.directory or "/")
        if is_fixed:
            yield _input(kind, Root.NONE, name, pattern, strict)
        elif relative.partition("/")[0] not in self._first_segments:
            yield _input(kind, root, rest, pattern, strict)
        elif root is Root.PROJECT:
            yield _input(kind, root, rest, pattern, strict)
            yield _input(kind, Root.NONE, relative, pattern, lenient)
        else:
            yield _input(kind, Root.NONE, relative, pattern, strict)
            yield _input(kind, root, rest, pattern, lenient)
        # A path outside the project may have been built from one inside:
        # 1. /a/project/train.py reads `Path(__file__).parents[1] / "data.csv"`, so /a/data.csv.
        # 2. The same script in /b/project has the same key, but would read /b/data.csv.
        # 3. If only /a/data.csv were checked, it would get the result for that file.
        project = self._surroundings.project
        is_outside = project and os_path.isabs(name) and root is not Root.PROJECT
        may_move = "__file__" in self._names.words or (self._has_own_start and not is_fixed)
        if is_outside and may_move:
            beside = os_path.relpath(name, project)
            # If the code spells the first step down, a colleague who has nothing there must miss.
            first_step = next((step for step in beside.split("/") if step != os.pardir), "")
            is_of_home = root is Root.HOME and self._names.uses_home
            is_meant = not (is_fixed or is_of_home) and self._names.spells_segment(first_step)
            yield _input(kind, Root.PROJECT, beside, pattern, strict if is_meant else lenient)

    def _rooted(self, path: str) -> tuple[Root, str]:
        for root, start in self._roots:
            if len(start) > 1 and f"{path}/".startswith(start):
                return root, path[len(start) :]
        return Root.NONE, path

    @cached_property
    def _roots(self) -> list[tuple[Root, str]]:
        project, home = map(self._surroundings.start_of, (Root.PROJECT, Root.HOME))
        resolved = project and os_path.join(self._real(project), "")
        return [(Root.PROJECT, project), (Root.PROJECT, resolved), (Root.HOME, home)]

    @cached_property
    def _has_own_start(self) -> bool:
        return self._names.has_start_in(self._surroundings.project)

    @cached_property
    def _fixed_starts(self) -> tuple[str, ...]:
        return self._names.fixed_starts(self._surroundings.project)

    @cached_property
    def _first_segments(self) -> set[str]:
        return self._names.first_segments()

    def _absolute(self, name: str) -> str:
        return os_path.normpath(os_path.join(self._watch.directory, name))


def _upwards(path: str) -> Iterator[str]:
    """Yield a path and the directories above it, without the root."""
    while os_path.basename(path):
        yield path
        path = os_path.dirname(path)


def _is_still(listing: Listing, names: Sequence[str]) -> bool:
    return os_path.isdir(listing.directory) and listing.names() == names


def _input(kind: Kind, root: Root, name: str, pattern: str, states: Iterable[bytes]) -> Input:
    distinct = tuple(dict.fromkeys(state[:STATE_BYTES] for state in states))
    return Input(kind, root, os.fsencode(name), os.fsencode(pattern), distinct)
