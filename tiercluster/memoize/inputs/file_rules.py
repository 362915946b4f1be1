"""The four rules that say which files a cached result depends on.

1. Each file that the run *opens* or looks for.
2. Each file or folder that its arguments, variables or code *name*.
3. The files that it *lists*.
4. The files that it *writes*, which must stay as it has left them.

There is one exception. If the run has *picked* some files of a kind from a folder, the others of
that kind do not count.

See docs/design/inputs.md#which-files-count.
"""

from __future__ import annotations

import stat
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, dropwhile, filterfalse, islice
from typing import Any, Final, NamedTuple

from tiercluster.common.file_stamps import TICK_NS, stamp_of
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.code.origins import is_in_library
from tiercluster.platforms.files import open_for_writing
from tiercluster.platforms.paths import NATIVE_TESTS, SHARED_TEMP, is_remote, os_path, slashed

from . import files, named_files
from .files import ABSENT, EMPTY, Listing, upwards
from .folders import Folder, kind_of
from .named_files import CallStrings, is_specific
from .private_names import Secrets, has_usual_name, is_clearly_path
from .traces import Kind
from .value_strings import Search, strings_in
from .watching import Read, Reader, Watch

# If the files of one group are larger in total, only their sizes and times are checked.
MAX_HASHED_BYTES: Final = 2**30

_SOURCES = frozenset(("*.py", "*.ipynb"))  # the key has the code that matters, without comments
_FAILED_READ = lazy_pattern(r"(FileNotFound|OS|\w*IO|)Error|(IO|Base|)Exception")
_WRITER = lazy_pattern(
    r"(im)?write(?!_text|_bytes)\w*|\w*Writer|(sink|save|dump|export|create_|download)\w*|COPY"
    r"|copy\w+|to_(csv|json|excel|pickle|parquet|file|hdf|netcdf|feather|zarr|disk|raster)"
    r"|Pool|Process\w*Executor|Parallel"
)


class File(NamedTuple):
    """A path that a cached result depends on, and how to check it for changes.

    Attributes:
        name: The path as the run has spelled it.
        kind: Which aspect of it is checked.
        also: Further states in which the result is valid, besides the present one.
        group: The files with which it was found, if the run may have read only some of those.
        pattern: For a folder, the kinds of files that count, separated by spaces; empty for all.
    """

    name: str
    kind: Kind = Kind.FILE
    also: tuple[bytes, ...] = ()
    group: Listing | None = None
    pattern: str = ""


class FileRules:
    """Applies the rules to one finished run.

    A *path* is absolute, with symbolic links resolved. A *name* is as the run has spelled it.

    Args:
        watch: What Python was seen to use during the run.
        names: The call's strings.
        project: The directory of the checkout with a final slash, or empty.
        keyed: The names of the files that the call's key already covers.

    Attributes:
        files: The files and folders that count, by path.
        listings: The listings that count, with what they have found.
        named: The names of the existing files that the call gives in full.
        too_large: The folders that have too many files to be checked.
    """

    def __init__(
        self, watch: Watch, names: CallStrings, project: str, keyed: Collection[str]
    ) -> None:
        self._watch = watch
        self._names = names
        self._project = project
        self._real = files.RealPaths()
        self._keyed = {self.path_of(name): name for name in keyed}
        self._secrets = Secrets(names)
        # Copies, since a thread of the run may still be adding to these.
        self._read = dict(watch.read)
        self._written = dict(watch.written)
        self._listed = dict(watch.listings)
        self.files: dict[str, File] = {}
        self.listings: dict[Listing, Sequence[str]] = {}
        self.named: list[str] = []
        self.too_large: set[str] = set()

    def apply(self, result: Any) -> None:
        """Fill in the attributes. ``result`` is what the function has returned."""
        self._add_opened()
        self._add_named()
        self._add_listed()
        self._add_written(result)
        self._add_looked_for()  # last, since it adds least about a file

    def path_of(self, name: str) -> str:
        return self._real[self._watch.absolute(name)]

    def only_opened(self) -> list[str]:
        """Return the files that the run has read, or none if it has other data for native code.

        Files that may be locked are left out, since reading them would end the locks.
        """
        inputs = [path for path, file in self.files.items() if file.kind is not Kind.OUTPUT]
        paths = list(filter(os_path.isfile, (*inputs, *self._keyed)))
        if not all(path in self._read for path in paths):
            return []
        unwritten = filterfalse(self._watch.rewritten.__contains__, paths)
        return [path for path in unwritten if not self._read[path].is_database]

    def has_overlooked(self, name: str) -> bool:
        """Return whether no rule has considered a file or folder."""
        path = self.path_of(name)
        is_passed_over = kind_of(name) in self._picked_kinds.get(os_path.dirname(path), ())
        is_opened = self._watch.absolute(name) in self._opened_or_above
        is_used = is_opened or path in self._written_directories
        return self._counts(path) and not (is_passed_over or is_used or self._is_output(path))

    # --- rule 1: what the run opens or looks for ------------------------------------------------

    def _add_opened(self) -> None:
        for path, read in self._read.items():
            if self._counts(path) and self._is_data(path, read):
                # A colleague's machine may lack the downloads and settings of a library.
                is_needed = self._is_users(read.name, read.reader) or self._is_near(path)
                self.files[path] = File(read.name, also=() if is_needed else (ABSENT,))
                if read.is_database:
                    self._add_side_files(self.files[path])

    def _is_data(self, path: str, read: Read) -> bool:
        """Return whether an opened file was there before the run, and is not a library's own."""
        if not read.status or not stat.S_ISREG(read.status.st_mode) or self.is_made(path):
            return False
        if read.status.st_ctime_ns > self._watch.began_ns - TICK_NS and not os_path.exists(path):
            return False  # a temporary file, which native code or another process has written
        if read.reader is Reader.USER or self._names.spells_out(read.name):
            return True
        # A library keeps its own state in files, and is the only one that changes them.
        if path in self._watch.rewritten or (read.is_database and self.has_changed(path)):
            return False
        return self._is_users(read.name, read.reader) or not self._is_software(path)

    def _add_looked_for(self) -> None:
        examined = sorted(self._watch.lookups["examined"])  # as before a native read
        near = [name for name in examined if self._is_at_hand(name) or is_remote(name)]
        self._add_group(None, near)
        listed = set(map(self._watch.absolute, self.listed_names()))
        for name in sorted(self._watch.lookups["present"]):
            if self._watch.absolute(name) not in listed and os_path.exists(self.path_of(name)):
                self._add_lookup(File(name, Kind.PRESENCE))
        for name in chain(self._seen_missing(), self._unseen_missing()):
            if not (os_path.exists(self.path_of(name)) or self._secrets.are_in(name)):
                self._add_lookup(File(name))

    def _add_lookup(self, file: File) -> None:
        path = self.path_of(file.name)
        is_made = file.kind is Kind.PRESENCE and self.is_made(path)
        if self._counts(path) and not (is_made or path in self._written):
            self.files.setdefault(path, file)

    def _seen_missing(self) -> Iterator[str]:
        """Yield the names that Python has not found.

        Libraries also look for their own files, and test whether a private text is a path. So their
        lookups count only if the call names the file, or if it may be a setting such as ``.env``.
        """
        lookups = list(self._watch.absent.items())
        for read in self._read.values():
            if not read.status:
                is_users = self._is_users(read.name, read.reader)
                lookups.append((read.name, Reader.USER if is_users else read.reader))
        for name, reader in lookups:
            if reader is Reader.USER or self._watch.absolute(name) in self._missing:
                yield name
            elif self._names.is_in_code(name) or has_usual_name(os_path.basename(name)):
                beside = os_path.dirname(self.path_of(name))
                if self._is_at_hand(name) or f"{self._watch.directory}/".startswith(f"{beside}/"):
                    yield name

    def _unseen_missing(self) -> Iterator[str]:
        """Yield the missing names that native code or another process may have looked for."""
        names = self._names
        yield from names.given_paths
        if self._watch.commands:
            yield from filter(self._watch.commands.__contains__, self._missing.values())
        if self._survives_failed_read or not files.EXISTENCE_TESTS.isdisjoint(names.words):
            yield from filter(names.is_in_code, self._missing.values())
        if any(test in names.words for test in NATIVE_TESTS.values()):
            yield from self._missing.values()  # no wrapper sees ``from os.path import exists``
        if self._survives_failed_read:
            # Beside the name of an existing file, the others mostly are outputs of later steps.
            if all(map(names.is_in_code, self.named)):
                yield from self._missing.values()
            lists = [value for value in names.arguments.values() if type(value) is list]
            yield from filter(has_usual_name, filterfalse(is_remote, strings_in(lists)))

    @cached_property
    def _missing(self) -> dict[str, str]:
        """The missing names of the call that are surely no private texts, by absolute name."""
        names = chain(self._names.missing(self._is_public), self._names.paths)
        return {self._watch.absolute(name): name for name in names}

    def _is_public(self, name: str) -> bool:
        is_literal = name in self._names.own and " " not in name and kind_of(name) != "*"
        return is_literal or is_clearly_path(name)

    @cached_property
    def _survives_failed_read(self) -> bool:
        return any(map(_FAILED_READ().fullmatch, self._names.words))

    # --- rule 2: what the call names ------------------------------------------------------------

    def _add_named(self) -> None:
        words = sorted(self._watch.commands)
        commands = [word for word in words if not (files.is_of_system(word) or is_in_library(word))]
        self.named += self._names.files()
        self.named += filter(os_path.isfile, commands)
        for name in self.named:
            if self._add(File(name)):
                self._add_side_files(File(name))
        listed = ["/".join(key) for key, seen in self._listed.items() if seen.reader is Reader.USER]
        for pattern, listings in self._names.globs(commands):
            if not any(text.endswith(pattern) for text in listed):
                self._add_glob(listings)  # one that Python has expanded falls under rule 3
        for listings in self._names.templates():
            self._add_template(listings)
        for name in (*self._names.folders(), *filter(is_specific, filter(os_path.isdir, commands))):
            self._add_folder(os_path.normpath(name))
        for name, kinds in sorted(self._watch.folders):
            self._add_tree(name, kinds.split())
        for value in (*self._names.passed, *self._names.reached):
            if type(value) not in (str, int, float):
                self._add_held(value)

    def _add_held(self, value: Any) -> None:
        """Add what a table, a long list or a library's object names."""
        # Without another argument to choose by, one opened file is only a look at the data.
        may_pick = any(other is not value for other in self._names.passed)
        search = Search(self._names.locate, self._has_unpicked_kind if may_pick else bool)
        search.add([value])
        if len(search.found) >= files.MAX_FILES:
            self._watch.is_incomplete = True
        new = {name for text, name in search.found if slashed(text) not in self._names.texts}
        names = [name for name in sorted(new) if not self._is_software(self._watch.absolute(name))]
        self._add_group(None, names)
        for name in filter(is_specific, filter(os_path.isdir, names)):
            self._add_folder(name)

    def _add_glob(self, listings: Iterable[Listing]) -> None:
        """Add all that matches a pattern which a library expands."""
        for listing in filter(self._can_list, listings):
            if (found := listing.names()) or self._survives_failed_read:
                self.listings.setdefault(listing, found)
            for name in listing.joined(found):
                self._add(File(name))
            self._add_folders_among(listing, listing.joined(found))

    def _add_template(self, listings: Sequence[Listing]) -> None:
        """Add what an f-string may name, given its glob in each place."""
        picked = {listing: self._picked_by(listing) for listing in filter(self._can_list, listings)}
        if not any(picked.values()) and not any(any(listing.scan()) for listing in picked):
            self._add_nested(picked)
        for listing, picks in picked.items():
            # The working directory is only the place of last resort.
            has_picked = picks or (listing.directory == "." and any(picked.values()))
            names = picks if has_picked else listing.paths()
            if outputs := [name for name in names if self._is_output(self.path_of(name))]:
                # One f-string may serve both ``load("sales")`` and ``save("totals")``.
                names = [*picks, *outputs, *self._names.completions(listing)]
            elif not has_picked and self._survives_failed_read and _is_of_files(listing, names):
                self.listings.setdefault(listing, listing.names())
            self._add_group(listing, names)
            self._add_folders_among(listing, names)

    def _add_nested(self, templates: Iterable[Listing]) -> None:
        """Add what ``DATA / f"{name}.csv"`` may mean if that name has directories in it."""
        for directory, pattern in templates:
            is_picked = pattern in self._picked_kinds.get(self.path_of(directory), ())
            if pattern == kind_of(pattern) and not is_picked and is_specific(directory):
                folder = Folder(directory, self._watch.leaves_out)
                if not folder.is_too_large:
                    self._add_kind(folder, Listing(directory, pattern))
                elif pattern in folder.kinds():
                    self.too_large.add(directory)

    def _add_folder(self, name: str) -> None:
        path = self.path_of(name)
        if path in self.files or not self._counts(path) or files.holds_software(f"{path}/"):
            return
        folder = Folder(name, self._watch.leaves_out)
        if folder.is_too_large:
            self.too_large.add(name)
            return
        is_given = self._names.is_argument(name) or name in self._watch.commands
        picked = self._picked_kinds.get(path, {})
        for kind, picks in picked.items():
            if all(self._is_output(self.path_of(pick)) for pick in picks):
                self._add_beside_outputs(folder, Listing(name, kind), picks)
        others = folder.kinds() - picked.keys() - (set() if is_given else _SOURCES)
        kinds = [kind for kind in sorted(others) if self._add_kind(folder, Listing(name, kind))]
        if is_given and not picked and len(kinds) == len(others):
            self._add_tree(name, ())  # nothing tells which kinds the run would read
        elif kinds:
            self._add_tree(name, kinds)
        for gone in filterfalse(os_path.exists, self._moved):
            if gone.startswith(f"{path}/") and kind_of(gone) not in picked:
                self._add_lookup(File(gone))

    def _add_kind(self, folder: Folder, group: Listing) -> bool:
        """Add a folder's files of one kind. Return whether all of them count."""
        names = group.joined(folder.names(group.pattern))
        own = list(filter(self._is_picked_output, names))
        self._add_group(group, own or names)
        if own:
            self._add_beside_outputs(folder, group, own)
        return bool(names) and not own

    def _add_beside_outputs(self, folder: Folder, group: Listing, outputs: Iterable[str]) -> None:
        """Add a folder's files of one kind, except those that look like other calls' outputs."""
        start = self.path_of(group.directory)
        inner = (os_path.relpath(self.path_of(name), start) for name in outputs)
        shapes = {(name.count("/"), self._names.shape_of(name)) for name in inner}
        self._add_group(group, group.joined(folder.names(group.pattern, but=shapes)))

    def _add_tree(self, name: str, kinds: Sequence[str]) -> None:
        """Make a new file in a folder count, if it has one of these kinds, or if none is given."""
        if known := self.files.get(path := self.path_of(name)):
            kinds = sorted({*kinds, *known.pattern.split()}) if kinds and known.pattern else ()
        self.files[path] = File(name, Kind.TREE, pattern=" ".join(kinds))

    def _add_folders_among(self, listing: Listing, names: Iterable[str]) -> None:
        is_anything = listing.pattern == "*" and not is_specific(listing.directory)
        if not (is_anything or "**" in listing.pattern):
            for name in filter(os_path.isdir, names):
                self._add_folder(name)

    def _can_list(self, listing: Listing) -> bool:
        if not self._counts(self.path_of(listing.directory)):
            return False
        if "**" in listing.pattern and not files.is_searchable(listing.directory):
            self.too_large.add(listing.directory)
            return False
        return True

    # --- rule 3: what the run lists -------------------------------------------------------------

    def _add_listed(self) -> None:
        for listing, (found, reader) in self._listed.items():
            path = self.path_of(listing.directory)
            if not (self._counts(path) and self._is_users(listing.directory, reader)):
                continue
            if reader is Reader.LIBRARY and path in self._written_directories:
                continue  # it has only numbered its next output
            # A directory that the run has made is an input if it stays as it was listed: an inbox.
            if self.is_made(path) and not (os_path.isdir(path) and listing.names() == found):
                continue
            self.listings[listing] = found
            if len(found) >= files.MAX_FILES:
                self.too_large.add(listing.directory)
            names = self._unless_picked(listing, listing.joined(found))
            self._add_group(listing, names)
            unlisted = (name for name in names if Listing(name, "*") not in self._listed)
            self._add_folders_among(listing, unlisted)

    def listed_names(self) -> Iterator[str]:
        for listing, found in self.listings.items():
            yield from listing.joined(found)

    # --- rule 4: what the run writes ------------------------------------------------------------

    def _add_written(self, result: Any) -> None:
        """Add what Python has written. `_add` recognizes the named files that native code has."""
        if not (self._written or self._may_write_unseen):
            return
        returned = list(filterfalse(is_remote, file_names_in(strings_in(result))))
        returned = list(filter(os_path.exists, returned))
        starts = set(map(self.path_of, filter(is_specific, returned)))
        for path, (name, writer) in self._written.items():
            is_kept = writer is Reader.USER and not path.startswith(f"{self._real[SHARED_TEMP]}/")
            if is_kept or self._is_at_hand(name) or not starts.isdisjoint(upwards(path)):
                self._add(File(name))
        for name in returned:
            if self._is_output(self.path_of(name)):
                self._add(File(name))

    def _is_output(self, path: str) -> bool:
        """Return whether the run has written a file, or probably has through native code."""
        if path in self._written or self.is_made(path):
            return True
        may_write = self._may_write_unseen or os_path.dirname(path) in self._filled_by_libraries
        return may_write and path not in self._read and self.has_changed(path)

    @cached_property
    def _may_write_unseen(self) -> bool:
        """Whether a file that has changed unseen during the run may be the run's own work.

        No system tells who has changed a file. If nothing suggests that the run has, somebody has
        edited an input, and the result is not stored. The file counts in either case.
        """
        texts = self._names.written
        words = chain(self._names.words, (text.lstrip()[:5].upper().strip() for text in texts))
        return bool(self._watch.commands) or "w" in texts or any(map(_WRITER().fullmatch, words))

    @cached_property
    def _filled_by_libraries(self) -> set[str]:
        written = self._written.items()
        return {os_path.dirname(path) for path, seen in written if seen.writer is Reader.LIBRARY}

    @cached_property
    def _written_directories(self) -> set[str]:
        own = (*self._written, *self._watch.made)
        return {above for path in own for above in upwards(os_path.dirname(path))}

    def _is_log(self, path: str) -> bool:
        """Return whether the run has appended to a file, or the process has it open for writing.

        Only the first call is seen to open a log. A table may be read while it is still open.
        """
        if path in self._written:
            return path in self._watch.appended
        status = None if path.endswith((".csv", ".tsv", ".jsonl")) else files.status_of(path)
        return status is not None and (status.st_dev, status.st_ino) in self._open_for_writing

    @cached_property
    def _open_for_writing(self) -> set[tuple[int, int]]:
        return open_for_writing()

    # --- the exception: the run has picked some files of a kind ---------------------------------

    @cached_property
    def _opened(self) -> list[str]:
        """The names of the files that Python has read, or that the key covers."""
        names = (read.name for read in self._read.values() if read.status)
        return list(filter(os_path.isfile, chain(names, self._keyed.values())))

    @cached_property
    def _opened_picks(self) -> list[str]:
        """The opened files, except those that may be mere samples of what others have read."""
        if self._watch.has_workers:
            return list(filter(self._names.has_argument_in, self._opened))
        return [name for name in self._opened if self._watch.absolute(name) not in self._samples]

    @cached_property
    def _samples(self) -> set[str]:
        """The first file of each listing, if the run has opened no other, as for a header."""
        found = set[str]()
        for listing, (names, _) in self._listed.items():
            paths = list(map(self._watch.absolute, listing.joined(names[:1])))
            is_opened = not self._opened_or_above.isdisjoint(paths)
            if is_opened and len(self._used_among(listing.joined(names))) == 1:
                found.update(filterfalse(self._names.has_argument_in, paths))
        return set() if "0" in self._names.given else found  # an index has chosen the first

    def _has_unpicked_kind(self, names: Sequence[str]) -> bool:
        """Return False if Python has opened a file of each of these kinds in their folder."""
        above = (set(upwards(os_path.dirname(self._watch.absolute(name)))) for name in names)
        shared = max(set.intersection(*above), default="/")
        picked = self._picked_kinds.get(self._real[shared], {})
        opened = {kind for kind, picks in picked.items() if self.path_of(picks[0]) in self._read}
        return not (opened and opened.issuperset(map(kind_of, filter(os_path.isfile, names))))

    def _chosen(self, names: Iterable[str]) -> list[str]:
        """Leave out fixed names such as ``labels.csv``, which say nothing about other files."""
        return list(filterfalse(self._names.is_fixed, names))

    @cached_property
    def _picked_kinds(self) -> dict[str, dict[str, list[str]]]:
        """The files that the run has picked, by a folder's path and by kind; opened ones first."""
        found: dict[str, dict[str, list[str]]] = {}
        written = (seen.name for seen in self._written.values())
        opened = set(filter(self._names.is_choice, self._opened_picks))
        for name in (*self._opened_picks, *self.named, *written):
            steps = upwards(self._watch.absolute(name))
            # ``out/run7/model.pt`` is a fixed name in ``run7``, but a choice in ``out``.
            chosen = steps if name in opened else dropwhile(self._names.is_fixed, steps)
            for step in chosen:
                kinds = found.setdefault(self._real[os_path.dirname(step)], {})
                kinds.setdefault(kind_of(name), []).append(name)
        return found

    def _is_picked_output(self, name: str) -> bool:
        """Return whether a file in a folder is the program's log, or was written for this call."""
        path = self.path_of(name)
        return self._is_log(path) or (self._is_output(path) and self._names.has_argument_in(name))

    def _picked_by(self, template: Listing) -> list[str]:
        """Return the matches of an f-string that the run has picked, or has picked files from."""
        used = (*self._opened_picks, *(seen.name for seen in self._written.values()))
        if picked := self._chosen(template.matches_among(used)):
            return picked
        named = self._chosen(template.matches_among((*self.named, *self._names.places[1:])))
        beyond = islice(template.scan(), named_files.MAX_GUESSED, None)
        return named if named and any(beyond) else []

    def _unless_picked(self, listing: Listing, names: Sequence[str]) -> list[str]:
        """Return the listed names that were picked, and all of each kind of which none was."""
        used = self._used_among(names)
        picks = (name for name in used if self._watch.absolute(name) not in self._samples)
        # A run may look at the first file itself, and have its workers read them all.
        has_helpers = self._watch.has_workers or self._watch.commands
        kinds = set() if has_helpers else set(map(kind_of, self._chosen(picks)))
        if listing.pattern.endswith("*") and not is_specific(listing.directory):
            kinds |= _SOURCES
        return [name for name in names if name in used or kind_of(name) not in kinds]

    def _used_among(self, names: Iterable[str]) -> set[str]:
        return {name for name in names if self._watch.absolute(name) in self._opened_or_above}

    @cached_property
    def _opened_or_above(self) -> set[str]:
        return {above for name in self._opened for above in upwards(self._watch.absolute(name))}

    # --- for all rules --------------------------------------------------------------------------

    def _add(self, file: File) -> bool:
        """Add a file that Python has not read. Return whether it is a new input, and no output."""
        path = self.path_of(file.name)
        if path in self.files or path in self._read or not os_path.isfile(path):
            return False
        if not self._counts(path) or self._is_log(path):
            return False
        is_output = self._is_output(path)
        self.files[path] = file._replace(kind=Kind.OUTPUT) if is_output else file
        return not is_output

    def _add_group(self, group: Listing | None, names: Sequence[str]) -> None:
        size_bytes = sum(status.st_size for status in map(files.status_of, names) if status)
        kind = Kind.FILE if size_bytes <= MAX_HASHED_BYTES else Kind.SIZE_AND_TIME
        for name in names:
            if self._add(file := File(name, kind, group=group)):
                for side in files.companion_files(name):
                    self._add(file._replace(name=side))

    def _add_side_files(self, file: File) -> None:
        for side in files.companion_files(file.name):
            status = files.status_of(side)
            also = file.also if status and status.st_size else (ABSENT, EMPTY)  # as good as none
            self.files.setdefault(self.path_of(side), File(side, also=also))

    def _counts(self, path: str) -> bool:
        """Return False for a path that is in the key, is untracked, or is the kernel's."""
        is_left_out = path in self._keyed or files.is_kernel_path(f"{path}/")
        return not (is_left_out or self._watch.leaves_out(path))

    def _is_users(self, name: str, reader: Reader) -> bool:
        return reader is Reader.USER or self._names.covers(self._watch.absolute(name))

    def _is_at_hand(self, name: str) -> bool:
        """Return whether a file that a library has used is named, or is data in the project."""
        path = self._watch.absolute(name)
        if files.is_code(path):
            return False
        return self._names.covers(path) or (self._is_near(path) and not self._is_software(path))

    def _is_near(self, path: str) -> bool:
        return path.startswith((f"{self._watch.directory}/", self._project or "\0"))

    def _is_software(self, path: str) -> bool:
        return files.is_of_system(path) or files.is_of_libraries(path, self._watch.directory)

    def is_made(self, path: str) -> bool:
        """Return whether a path is or lies in a directory that the run has created."""
        return bool(self._watch.made) and not self._watch.made.isdisjoint(upwards(path))

    @cached_property
    def _moved(self) -> set[str]:
        """The files that have come to or gone from a `Path` argument during the run."""
        return {self._real[name] for folder in self._watch.snapshots for name in folder.changes()}

    def has_changed(self, path: str) -> bool:
        """Return whether a file has changed since the run has opened it, or else has begun."""
        now = files.status_of(path)
        if (read := self._read.get(path)) is not None:
            return (read.status and stamp_of(read.status)) != (now and stamp_of(now))
        if path in self._moved or now is None or not now.st_size:
            return path in self._moved
        return self._watch.began_ns < files.changed_at_ns(path, now) <= time.time_ns()


def _is_of_files(template: Listing, matches: Sequence[str]) -> bool:
    """Return whether an f-string is a file's name, and not just a message with a period."""
    return bool(matches) or has_usual_name(template.pattern.replace("*", ""))
