"""Turns the files and variables that a run depends on into the inputs of its trace."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, filterfalse, islice
from typing import Any, Final

from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.paths import is_remote, os_path
from tiercluster.platforms.portable import system

from . import environment, files
from .file_rules import File, FileRules
from .files import ABSENT, Listing
from .named_files import OF_DIRECTORY, CallStrings, is_specific
from .traces import HASHED, STATE_BYTES, Input, InputChecker, Kind, Root, settings_digest
from .value_strings import MAX_SEARCHED, strings_in
from .watching import Reader, Watch

MAX_SETTINGS: Final = 8  # opened files that are searched for the names of others, for a warning
MAX_SETTINGS_BYTES: Final = 2**14

_ENVIRONMENT = frozenset(("environ", "getenv"))
# These libraries read files in native code. The list serves only a warning.
_NATIVE_READERS = frozenset(
    (
        "polars",
        "duckdb",
        "pyarrow",
        "h5py",
        "netCDF4",
        "xarray",
        "rasterio",
        "geopandas",
        "cv2",
        "lxml",
        "fitz",
        "pymupdf",
        "soundfile",
        "onnxruntime",
        "safetensors",
        "xgboost",
        "faiss",
    )
)
_LIST_A_MARKER = "List the folder in untracked=, and a file that changes with it in depends_on="


class Recording:
    """The inputs of one finished run of a cached function.

    Args:
        watch: What Python was seen to use during the run.
        names: The call's strings.
        input_checker: The function's checkout and options.
        keyed: The paths that the call's key already covers.

    Attributes:
        caveats: The warnings about files that cannot be tracked, once `inputs` has returned.
    """

    def __init__(
        self, watch: Watch, names: CallStrings, input_checker: InputChecker, keyed: Collection[str]
    ) -> None:
        self._watch = watch
        self._names = names
        self._input_checker = input_checker
        self._rules = FileRules(watch, names, input_checker.project, keyed)
        self._files = self._rules.files
        self._real = self._rules.path_of
        self._absolute = watch.absolute
        self._states: dict[str, bytes] = {}
        self.caveats: list[Caveat] = []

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

    def _inputs(self, result: Any, items: Sequence[Any]) -> list[tuple[Input, ...]]:
        self._rules.apply(result)
        self._read_states()
        self.caveats += self._caveats()
        others = list(self._other_inputs())
        inputs = {path: self._inputs_of_file(path) for path in sorted(self._files)}
        return [
            (*chain.from_iterable(map(inputs.__getitem__, paths)), *others)
            for paths in self._files_by_item(items)
        ]

    def _read_states(self) -> None:
        hashed = (self._absolute(file.name) for file in self._files.values() if file.kind in HASHED)
        self._states = files.read_states(hashed)
        for file in self._files.values():
            if file.kind not in HASHED:
                self._states[self._absolute(file.name)] = self._state_of(file)
        # Only now: a change between this test and the hashing would go into the trace.
        for path, file in self._files.items():
            if file.kind in (Kind.FILE, Kind.SIZE_AND_TIME) and self._rules.has_changed(path):
                raise SerializationError(
                    f"the file {file.name} changed while it was running; if that cannot change the "
                    f"result, pass untracked=[{os_path.basename(file.name)!r}]"
                )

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
            if file.kind is not Kind.OUTPUT:
                # Two runs may check one path in different ways, whose states cannot be compared.
                thing = path if file.kind is Kind.FILE else f"{file.kind} {path} {file.pattern}"
                yield thing, self._states.get(self._absolute(file.name), ABSENT)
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
                for name in _names_of_file(file):
                    by_name[name].add(path)
        names = (map(os_path.basename, strings_in(item)) for item in items if by_name)
        owned = [{path for name in own for path in by_name[name]} for own in names]
        if not (owned and all(owned)):
            return [sorted(self._files)] * len(items)
        named = set[str]().union(*owned)
        groups = {self._files[path].group for path in named} - {None}
        shared = {path for path, file in self._files.items() if file.group not in groups} - named
        return [sorted(shared | paths) for paths in owned]

    def _state_of(self, file: File) -> bytes:
        wanted = _input(file.kind, Root.NONE, self._absolute(file.name), file.pattern, ())
        (state,) = self._input_checker.states([wanted])
        if state is None:
            raise SerializationError(f"the {wanted.label} cannot be checked")
        return state

    # --- warnings -------------------------------------------------------------------------------

    def _caveats(self) -> Iterator[Caveat]:
        limit = f"more than {files.MAX_FILES:,} files"
        for name in sorted(self._rules.too_large):
            what = f"will not notice all changes in {{}}, which has {limit}"
            yield Caveat(what, name, _LIST_A_MARKER)
        if self._watch.is_incomplete and not self._rules.too_large:
            what = f"uses {limit}, and will not notice changes of the rest"
            yield Caveat(what, remedy=_LIST_A_MARKER)
        for name in islice(self._named_in_files(), 1):
            what = "will not notice changes of {}, whose name it gets from another file"
            yield Caveat(what, name, "If it reads that file, list it in depends_on=")

    def _named_in_files(self) -> Iterator[str]:
        """Yield the files that a native reader has probably read, since its settings name them."""
        if _NATIVE_READERS.isdisjoint(self._names.libraries) and not self._watch.has_workers:
            return
        opened = self._rules.only_opened()
        for word in sorted({word for path in opened[:MAX_SETTINGS] for word in _paths_in(path)}):
            name = next(Listing.from_glob(word, "").scan(), "") if "*" in word else word
            if os_path.exists(name) and is_specific(name) and self._rules.has_overlooked(name):
                yield word

    # --- links ----------------------------------------------------------------------------------

    def _resolved_links(self) -> list[str]:
        """Return the symbolic links that the call has resolved, such as ``data`` or ``latest``.

        The call's files are then recorded under the link's target, so a later hit must check that
        the link still points there. Libraries resolve many links of their own, which are returned
        only if the call names and uses them.
        """
        found = {link for name in [*self._watch.lookups["link"]] for link in self._links_in(name)}
        if self._files or self._rules.listings:
            named = chain(self._names.places, self._rules.named, self._rules.listed_names())
            if links := {link for name in named for link in self._links_in(name)}:
                used = [file.name for file in self._files.values()]
                used += (listing.directory for listing in self._rules.listings)
                above = {path for name in used for path in files.upwards(self._absolute(name))}
                found.update(link for link in links if self._real(link) in above)
        return sorted(found)

    def _links_in(self, name: str) -> Iterator[str]:
        """Yield the symbolic links among a path and its parents, except those above the project."""
        for step in files.upwards(os_path.normpath(name)):
            path = self._absolute(step)
            if self._real(path) == path or not is_specific(path):
                return
            if os_path.islink(path) and not self._input_checker.project.startswith(f"{path}/"):
                yield step

    # --- the trace ------------------------------------------------------------------------------

    def _inputs_of_file(self, path: str) -> list[Input]:
        file = self._files[path]
        state = self._states[self._absolute(file.name)]
        return list(self._located(file.kind, file.name, file.pattern, state, file.also))

    def _other_inputs(self) -> Iterator[Input]:
        for link in self._resolved_links():
            state = self._state_of(File(link, kind=Kind.LINK))
            yield from self._located(Kind.LINK, link, "", state, ())
        for listing, names in self._rules.listings.items():
            is_made = self._rules.is_made(self._real(listing.directory))
            also = [digest_of([])] if is_made else []  # the run would make it again
            yield from self._located(Kind.LISTING, *listing, digest_of(names), also)
        for name, hashes in sorted(self._watch.globals.items()):
            yield _input(Kind.GLOBAL, Root.NONE, name, "", hashes)
        for name, value in sorted(self._variables.items()):
            # The run may have set the variable itself, as `load_dotenv` does.
            values = (value, self._watch.replaced.get(name, value))
            if not is_secret(name, value):
                states = map(environment.value_digest, values)
                yield _input(Kind.VARIABLE, Root.NONE, name, "", states)
        if self._watch.copied is not None:
            now = self._input_checker.read_settings()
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
            for name in self._names.possible_variables():
                if name in seen:
                    found[name] = seen[name].value
                elif uses_any and name in self._names.texts and environment.may_be_setting(name):
                    found[name] = os.environ.get(name)
        return {name: found[name] for name in found if not self._watch.leaves_out(f"env:{name}")}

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
        project = self._input_checker.project
        is_outside = project and os_path.isabs(name) and root is not Root.PROJECT
        may_move = "__file__" in self._names.words or (self._has_own_start and not is_fixed)
        if is_outside and may_move:
            beside = os_path.relpath(name, project)
            # If the code spells the first step down, a colleague who has nothing there must miss.
            first_step = next((step for step in beside.split("/") if step != os.pardir), "")
            is_of_home = root is Root.HOME and self._names.uses_home
            is_meant = not (is_fixed or is_of_home) and first_step in self._segments
            yield _input(kind, Root.PROJECT, beside, pattern, strict if is_meant else lenient)

    def _rooted(self, path: str) -> tuple[Root, str]:
        for root, start in self._roots:
            if len(start) > 1 and f"{path}/".startswith(start):
                return root, path[len(start) :]
        return Root.NONE, path

    @cached_property
    def _roots(self) -> list[tuple[Root, str]]:
        project, home = map(self._input_checker.start_of, (Root.PROJECT, Root.HOME))
        resolved = project and os_path.join(self._real(project), "")
        return [(Root.PROJECT, project), (Root.PROJECT, resolved), (Root.HOME, home)]

    @cached_property
    def _paths_in_project(self) -> set[str]:
        project = self._input_checker.project
        return {path for path in self._names.paths if project and f"{path}/".startswith(project)}

    @cached_property
    def _has_own_start(self) -> bool:
        """Whether the code has an absolute path in the project to build others from."""
        return bool(self._paths_in_project) or not OF_DIRECTORY.isdisjoint(self._names.words)

    @cached_property
    def _fixed_starts(self) -> tuple[str, ...]:
        """The absolute paths that the key holds as they are, so that they mean the same to all."""
        texts = {*self._names.texts, *self._names.paths} - self._paths_in_project
        starts = (re.split(r"[{*]", text)[0] for text in texts if os_path.isabs(text))
        return tuple(start for start in starts if start.count("/") > 1)

    @cached_property
    def _first_segments(self) -> set[str]:
        paths = map(os_path.normpath, (*self._names.texts, *self._names.paths))
        return {path.partition("/")[0] for path in paths} - {"", ".."}

    @cached_property
    def _segments(self) -> set[str]:
        return {segment for text in self._names.texts for segment in text.split("/")}


def _paths_in(path: str) -> list[str]:
    """Return the words of a small text file that have the form of a path."""
    with suppress(OSError, ValueError):
        if system.stat(path).st_size <= MAX_SETTINGS_BYTES:
            with open(path, encoding="utf-8") as file:
                words = re.findall(r"(?<![\w./*-])(?!/\*|\*\*)[\w./*-]+", file.read())
            return list(filterfalse(is_remote, file_names_in(words)))[:MAX_SEARCHED]
    return []


def _names_of_file(file: File) -> set[str]:
    """Return the names by which an item may refer to a file: name, stem, number and folder."""
    name = os_path.basename(file.name)
    stem = name.partition(".")[0]
    folder = os_path.basename(file.group.directory) if file.group else name
    return {name, stem, folder, *(str(int(digits)) for digits in re.findall(r"[0-9]+$", stem))}


def _input(kind: Kind, root: Root, name: str, pattern: str, states: Iterable[bytes]) -> Input:
    distinct = tuple(dict.fromkeys(state[:STATE_BYTES] for state in states))
    return Input(kind, root, os.fsencode(name), os.fsencode(pattern), distinct)
