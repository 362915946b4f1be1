"""Guesses which files a run has read unseen, from the strings in its code, globals and arguments.

Polars, DuckDB, XGBoost and other processes open files without Python's knowing, but Python has to
give them the names. A wrong guess can only make a function recompute too often.
"""

from __future__ import annotations

import glob
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from itertools import chain, filterfalse, islice, product
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import PARAMETER
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, may_name_file
from tiercluster.memoize.code.origins import is_users
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.paths import SHARED_TEMP, is_remote, os_path, slashed
from tiercluster.values.classes import attributes

from . import environment
from .files import EXISTENCE_TESTS, MAX_FILES, Listing, is_searchable

MAX_SEARCHED: Final = 1000  # items of a value that may be names, and places that may be directories
MIN_SECRET_CHARS: Final = 8  # a shorter secret may be a part of a name by chance
MAX_CLIMB: Final = 4  # directories above a path in which a name is sought
# If a helper's f-string matches more files, the call's arguments are filled in to narrow it.
MAX_GUESSED: Final = 100

_NAMELESS = (float, int, bool, type(None))
_FRAMES = (".csv", ".tsv", ".parquet", ".arrow", ".feather", ".ipc", ".ndjson", ".jsonl", ".h5")
_WEIGHTS = (".safetensors", ".onnx", ".ubj", ".model", ".gguf")
# If one of these libraries is loaded, files with these suffixes are inputs when a call names only
# their directory.
_NATIVE_READERS = {
    ("polars", "pyarrow", "duckdb", "pyspark"): (*_FRAMES, ".pq", ".orc", ".gz", ".zst"),
    ("polars", "duckdb", "pyspark"): (".json", ".xlsx", ".avro", ".duckdb"),
    ("h5py", "tables", "netCDF4"): (".h5", ".hdf5", ".h5ad", ".nc"),
    ("pyogrio", "fiona", "rasterio"): (".shp", ".gpkg", ".geojson", ".tif", ".tiff"),
    ("cv2", "torchvision", "soundfile"): (".png", ".jpg", ".jpeg", ".mp4", ".wav", ".flac"),
    ("safetensors", "onnxruntime", "xgboost"): _WEIGHTS,
}
NATIVE_SUFFIXES: Final = frozenset(chain.from_iterable(_NATIVE_READERS.values()))
_WORKERS = r"|Pool|Process\w*Executor|Parallel"  # in other processes, which may do anything
_READER = lazy_pattern(
    r"(read|scan|load|open)_\w+|imread|sql|execute|File|\w*[dD]ataset|from_pretrained|parquet"
    r"|Sentence\w+" + _WORKERS
)
# These common names suggest a native reader only if the code also has a file pattern.
_VERBS = frozenset(("read", "load", "open", "parse"))
_WRITER = lazy_pattern(
    r"(im)?write\w*|\w*Writer|(sink|save|dump|export)\w*|COPY|copy\w+|create_\w+|download\w*"
    r"|to_(csv|json|excel|pickle|parquet|file|hdf|netcdf|feather|zarr|disk|raster)" + _WORKERS
)
_OF_DIRECTORY = frozenset(("cwd", "getcwd", "abspath", "realpath", "resolve", "absolute"))
_OF_PARENT = frozenset(("parent", "parents", "dirname"))
# These methods open files through Python, so they need no guess.
_OF_PATHLIB = frozenset(("read_text", "read_bytes", "write_text", "write_bytes"))
_FAILED_READ = lazy_pattern(r"(FileNotFound|OS|\w*IO|)Error|(IO|Base|)Exception")
_PLAIN_PATH = lazy_pattern(r"[\w./@-]+")
_USUAL_SUFFIXES = (
    *NATIVE_SUFFIXES,
    *(".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".env", ".xml", ".txt", ".md"),
    *(".pkl", ".pickle", ".joblib", ".npy", ".npz", ".pt", ".xlsx", ".pdf", ".db", ".zip", ".gz"),
)
_URL_OR_DOCUMENT = lazy_pattern(r'\w\w:/|["\n]')  # as a path, a URL has lost its second slash
_SUFFIX = lazy_pattern(r"(\.\w{1,11}){1,2}")
_QUOTED = lazy_pattern(r"""['"]([^'"\n]{1,255})['"]""")  # as a file in a query
_VARIABLE = lazy_pattern(r"\b[A-Z][A-Z0-9_]{1,63}\b")
_FIELD = lazy_pattern(rf"\{{(?:{PARAMETER}(\w+):)?([^{{}}]*)\}}|%\d*[sd]")


def strings_in(value: Any) -> list[str]:
    """Return the strings and paths in a value, such as a list or a configuration object.

    The search ends after `MAX_SEARCHED` items. A lone integer is returned as text, since it may be
    part of a file's name.
    """
    if type(value) is str:  # it may be a directory, or a part of a name
        return [value]
    if type(value) is int and abs(value) < 2**64:
        return [str(value)]
    found = [value]
    for item in found:  # the list grows during the loop
        if len(found) >= MAX_SEARCHED:
            break
        if type(item) is not str and type(item) not in _NAMELESS:
            found += islice(_held_by(item), MAX_SEARCHED - len(found))
    texts = [_text_of(item) for item in found if type(item) not in _NAMELESS]
    return [text for text in texts if 0 < len(text) <= MAX_NAME_CHARS]


def _held_by(value: Any) -> Iterable[Any]:
    """Return the members of a container or record, without running any code of a subclass."""
    kind = type(value)
    if issubclass(kind, dict):
        keys = list(islice(dict.keys(value), MAX_SEARCHED))
        names = [key for key in keys if "." in (key if type(key) is str else _text_of(key))]
        return chain(dict.values(value), names)
    if issubclass(kind, list):
        return list.__iter__(value)
    if issubclass(kind, tuple):
        return tuple.__iter__(value)
    if kind in (set, frozenset):
        return list(islice(value, MAX_SEARCHED))
    has_attributes = kind.__dictoffset__ or "__slots__" in vars(kind)
    if has_attributes and not callable(value) and _is_record(kind):
        return attributes(value).values()
    return ()


def _text_of(value: Any) -> str:
    """Return the text of a string or a path; empty for any other value."""
    if issubclass(type(value), str):
        return str.__str__(value)
    return str(value) if issubclass(type(value), PurePath) else ""


def names_of_item(item: Any) -> list[str]:
    """Return the names by which one item of a batch may refer to its files."""
    return [os_path.basename(text) for text in strings_in(item)]


def names_of_file(path: str) -> set[str]:
    """Return the names by which an item may refer to a file: name, stem and final number."""
    name = os_path.basename(path)
    stem = name.partition(".")[0]
    return {name, stem, *(str(int(digits)) for digits in re.findall(r"[0-9]+$", stem))}


def _is_record(kind: type) -> bool:
    return kind.__name__ in ("Namespace", "SimpleNamespace") or is_users(kind)


class Extent(Enum):
    """Whether a function would read one, all or only some of the files that a string matches."""

    ONE = auto()  # a whole name, in whichever of the places
    ALL = auto()  # a pattern that the reader expands
    SOME = auto()  # an f-string or a directory


class Guess(NamedTuple):
    """The files that one string in a cached call may name, and that native code may have read.

    Attributes:
        listings: The directory listings to check at a hit, so that new files are noticed.
        absent: If no file was found, the paths at which one was sought.
        sampled: If there are more than `MAX_GUESSED` files, the patterns that match them all.
            ``files`` then has only some, so that a miss need not list a large directory.
    """

    extent: Extent
    files: Sequence[str]
    listings: Sequence[Listing] = ()
    absent: Sequence[str] = ()
    sampled: Sequence[Listing] = ()

    def all_files(self) -> Iterable[str]:
        if not self.sampled:
            return self.files
        return filter(os_path.isfile, chain.from_iterable(map(Listing.paths, self.sampled)))


class Names:
    """The strings in one call's code, variables and arguments, and the files that they may name.

    Attributes:
        words: The names of the attributes and globals that the code uses.
        texts: All the strings.
        given: The strings in the arguments, and in the environment variables that the call has
            read.
        unsearched: The named directories that were too large to search.
    """

    def __init__(
        self,
        words: Collection[str],
        written: Collection[str],
        own: Collection[str],
        arguments: Mapping[str, Any],
        given: Collection[str],
        paths: Sequence[str],
        held: Collection[str],
    ) -> None:
        """Collect the strings of a call.

        Args:
            words: The attributes and globals that its code uses.
            written: The strings in its code and variables. Only these may be patterns, since
                the visitors of a web application may choose the arguments.
            own: The strings in the code of the cached function itself.
            arguments: The call's arguments, by name.
            given: The strings in the arguments and in the environment variables that it has read.
            paths: The `Path` objects, which may be directories.
            held: Those of the ``written`` strings that variables hold.
        """
        self.words = set(words) - _OF_PATHLIB
        self._written = _with_quoted(written)
        self._own = _with_quoted(own)
        self._arguments = arguments
        self.given = _with_quoted(given)
        if (remote := set(filter(is_remote, self.given))) and not self.may_read:
            self.given -= remote  # a visitor may have chosen the host
        self._paths = list(map(slashed, paths))
        self._held = held
        self._expanded: list[str] = []
        self.texts = self._written | self.given
        self.unsearched: set[str] = set()

    @cached_property
    def may_read(self) -> bool:
        """Whether the code names a function that may read files natively or in another process."""
        return any(map(_READER().fullmatch, self.words))

    @cached_property
    def _may_open(self) -> bool:
        return self.may_read or not _VERBS.isdisjoint(self.words)

    @cached_property
    def may_write(self) -> bool:
        return may_write(self.words, self._written)

    @cached_property
    def uses_home(self) -> bool:
        has_tilde = any(text.startswith("~") for text in self.texts)
        return has_tilde or "home" in self.words or "HOME" in self.texts

    @cached_property
    def tests_existence(self) -> bool:
        return not EXISTENCE_TESTS.isdisjoint(self.words)

    @cached_property
    def survives_failed_read(self) -> bool:
        """Whether the code may catch the error of a native reader that has found no file."""
        return self.may_read and any(map(_FAILED_READ().fullmatch, self.words))

    def covers(self, path: str) -> bool:
        """Return whether the call's strings mention this file's name, or a directory above it.

        The strings are those in the cached call's code, variables and arguments. The fixed
        directory at the start of an f-string or glob counts too.
        """
        is_below = self.directory_above(path) or f"{path}/".startswith(self._starts_of_patterns)
        return self.spells_out(path) or bool(is_below)

    @cached_property
    def _starts_of_patterns(self) -> tuple[str, ...]:
        """The absolute directories with which the code's f-strings and glob patterns begin."""
        pieces = (re.split(r"[{*%]", _expanded(text)) for text in self._written if "/" in text)
        starts = (os_path.dirname(head) for head, *rest in pieces if rest and os_path.isabs(head))
        return tuple(f"{start}/" for start in starts if is_specific(start))

    def directory_above(self, path: str) -> str:
        """Return the nearest directory that the call names and that is or holds an absolute path.

        The result has a final slash. It is empty if there is no such directory.
        """
        return max(filter(f"{path}/".startswith, self._starts), default="")

    def spells_out(self, path: str) -> bool:
        """Return whether the last path component of any string is this file's name.

        The strings are those in the cached call's code, variables and arguments.
        """
        return os_path.basename(path) in self._last_segments

    def spells_stem(self, path: str) -> bool:
        """Whether a string is the name of this file without its suffix.

        The strings are those in the cached call's code, variables and arguments.
        """
        return os_path.basename(path).partition(".")[0] in self.texts

    def is_in_code(self, path: str) -> bool:
        """Whether the code or a global spells out the name of this file."""
        return os_path.basename(path) in self._names_in_code

    def is_in_value(self, path: str) -> bool:
        """Return whether an argument or a variable names this absolute path, or its directory."""
        return not self._names_in_values.isdisjoint(path.split("/")[-2:])

    @cached_property
    def _names_in_values(self) -> set[str]:
        return {os_path.basename(text.rstrip("/")) for text in (*self._held, *self.given)}

    def has_stem_of(self, path: str) -> bool:
        """Return whether a string names this file, except perhaps for its suffix.

        The strings are those in the cached call's code, variables and arguments.
        """
        return PurePath(path).stem in self._stems

    @cached_property
    def _stems(self) -> set[str]:
        return {os_path.splitext(segment)[0] for segment in self._last_segments}

    def as_in_other_calls(self, name: str) -> str:
        """Return a pattern for what calls with other arguments would name this output.

        For ``f(3)``, ``plot3.png`` gives ``plot*.png``. Empty if no argument is in the name.
        """
        stem, suffix = os_path.splitext(name)
        stems = {PurePath(text).stem for text in self.given} - {""}
        pieces = sorted(filter(stem.__contains__, stems), key=len, reverse=True)
        if not pieces or name in self._written:
            return ""
        fixed = re.split("|".join([*map(re.escape, pieces), r"\d+"]), stem)
        return "*".join(map(glob.escape, fixed)) + glob.escape(suffix)

    def in_lists(self) -> list[str]:
        """Return the strings in the call's list arguments that look like file names."""
        lists = [value for value in self._arguments.values() if type(value) is list]
        return list(filter(has_usual_name, strings_in(lists)))

    def is_argument(self, path: str) -> bool:
        """Return whether a path is itself an argument of the call, and not merely inside a list."""
        return path in (_expanded(_text_of(value)) for value in self._arguments.values())

    def spells_segment(self, name: str) -> bool:
        """Return whether this name is one of the components of a path in a string.

        The strings are those in the cached call's code, variables and arguments.
        """
        return any(name in text.split("/") for text in self.texts)

    @cached_property
    def _names_in_code(self) -> set[str]:
        return set(map(os_path.basename, self._written))

    @cached_property
    def _last_segments(self) -> set[str]:
        return {os_path.basename(text.rstrip("/")) for text in self.texts}

    @cached_property
    def _starts(self) -> tuple[str, ...]:
        return tuple(f"{os_path.abspath(directory)}/" for directory in self.directories)

    # --- directories ----------------------------------------------------------------------------

    @cached_property
    def places(self) -> list[str]:
        """The directories in which to look for a relative file name.

        These are the working directory (first, as ""), the call's `Path` objects, and the
        subdirectories that the call's strings name.
        """
        found = dict.fromkeys(["", *filter(os_path.isdir, self._paths[:MAX_SEARCHED])])
        steps = sorted((text for text in self.texts if _may_be_directory(text)), key=self._rank)
        newest = list(found)
        if self._outer_places:
            in_code = filter(self._written.__contains__, steps)
            for step in islice(in_code, MAX_SEARCHED // (len(found) + len(self._outer_places))):
                newest += filter(os_path.isdir, self._further_out(step, found))
        found.update(dict.fromkeys(newest))
        for _ in range(2):  # as in ``ROOT / "data" / "raw"``
            below = (os_path.join(place, _expanded(step)) for step, place in product(steps, newest))
            newest = list(filter(os_path.isdir, islice(below, MAX_SEARCHED)))
            found.update(dict.fromkeys(newest))
        return list(found)

    @cached_property
    def _outer_places(self) -> list[str]:
        """Further directories in which the call's relative file names may be found.

        These are the home directory if the code refers to it, and the ancestors of the call's paths
        if the code uses ``parent``, ``parents`` or ``dirname`` and may open files.
        """
        found = [os_path.expanduser("~")] if self.uses_home else []
        if self._may_open and not _OF_PARENT.isdisjoint(self.words):
            starts = self._paths[:MAX_GUESSED]
            if not _OF_DIRECTORY.isdisjoint(self.words):
                starts = [*starts, os_path.abspath("")]
            for start in starts:
                found += map(slashed, PurePath(start).parents[:-1][:MAX_CLIMB])
        return list(dict.fromkeys(found))

    def _further_out(self, name: str, places: Iterable[str]) -> list[str]:
        """Return candidate paths for a name in the home or parent directories that the code uses.

        The list is empty if the name exists in one of the directories ``places``.
        """
        if any(os_path.exists(os_path.join(place, name)) for place in places):
            return []
        return [os_path.join(place, name) for place in self._outer_places]

    def _rank(self, text: str) -> tuple[bool, bool, str]:
        return "/" not in text, text not in self._own, text

    @cached_property
    def directories(self) -> list[str]:
        """The directories that the call names, except general ones like the home, project or /tmp.

        Nearly all paths begin with one of those, so naming them says nothing.
        """
        return list(filter(is_specific, self.places[1:]))

    def can_search(self, directory: str) -> bool:
        """Return whether a directory tree is small enough to scan at each hit. Note it if not."""
        if is_searchable(directory):
            return True
        if directory != os.curdir:
            self.unsearched.add(directory)
        return False

    # --- files ----------------------------------------------------------------------------------

    def guesses(self, commands: Iterable[str], expanded: Iterable[Listing]) -> Iterator[Guess]:
        """Yield a guess for each string of the call that may name files.

        A guess lists the files that a string in the call may name, and that native code may have
        read without Python noticing.

        Args:
            commands: The arguments of the programs that the run has started.
            expanded: The glob patterns that Python has expanded, which need no guess.
        """
        self._expanded = [f"{listing.directory}/{listing.pattern}" for listing in expanded]
        if self._paths:
            yield Guess(Extent.ONE, [], absent=list(filterfalse(os_path.exists, self._paths)))
        for word in sorted(commands):
            yield Guess(Extent.ONE, [word] if os_path.isfile(word) else [])
        for text in sorted(self.given | set(self._with_suffixes())):
            if may_name_file(text):
                yield self._exactly(text)
        for value in self._arguments.values():  # a name need not have a suffix
            if type(value) is str and self.may_read and value.isidentifier():
                yield self._exactly(value)
        for text in sorted(self._written):
            if may_name_file(text):
                yield self._guess(text)
        if self._may_open:
            yield from map(_of_long_list, self._arguments.values())

    def _with_suffixes(self) -> Iterator[str]:
        """Return the file names that the code may build as in ``"data/" + argument + ".csv"``."""
        suffixes = sorted(filter(_SUFFIX().fullmatch, self._written))
        starts = ["", *sorted(text for text in self._written if "/" in text and " " not in text)]
        return map("".join, islice(product(starts, sorted(self.given), suffixes), MAX_SEARCHED))

    def _guess(self, text: str) -> Guess:
        if not _FIELD().search(text):
            return self._partly(text)
        filled = _FIELD().sub(self._filled, text)
        unfilled = _FIELD().sub("{}", text)
        chosen = self._partly(filled)
        if filled == unfilled or (chosen.files and text in self._own):
            return chosen
        anything = self._partly(unfilled)
        if not anything.files or (chosen.files and len(anything.files) > MAX_GUESSED):
            return chosen
        return anything._replace(absent=chosen.absent)

    def _filled(self, field: re.Match[str]) -> str:
        if field[1] in self._arguments:
            value = self._arguments[field[1]]
            if type(value) in (str, int) or issubclass(type(value), PurePath):
                with suppress(TypeError, ValueError):
                    return slashed(format(value, field[2]))
        return "{}"

    def _partly(self, template: str) -> Guess:
        """Guess the files for a name that may have wildcards, or ``{}`` for unknown parts."""
        # An unknown start is one of the places. A named one spares us searching the whole project.
        if template.startswith("{}/**") and (named := self._partly(template[2:])).files:
            return named
        template = template.removeprefix("{}/")
        if "{}" not in template and "*" not in template:
            return self._exactly(template)
        is_expanded = any(pattern.endswith(template) for pattern in self._expanded)
        if is_expanded or not self._may_open or not re.search(r"\w", template):
            return Guess(Extent.SOME, [])
        if "{}" in template:
            return self._sample(re.sub(r"(\{\}|\*)+", "*", template))
        return self._matching(template)

    def _exactly(self, name: str) -> Guess:
        paths = self._in_places(name)
        found = list(filter(os_path.isfile, paths))
        if not found and self._outer_places:
            found = list(filter(os_path.isfile, self._further_out(name, ())))
        is_absent = not found and _is_clearly_path(name)
        return Guess(Extent.ONE, found, absent=paths if is_absent else ())

    def _in_places(self, name: str) -> list[str]:
        name = _expanded(name)
        inside = (os_path.join(place, name.lstrip("/")) for place in self.places if place)
        return list(dict.fromkeys(map(os_path.normpath, (name, *inside))))

    def _listings(self, pattern: str) -> list[Listing]:
        inside = (Listing.of(pattern.lstrip("/"), place) for place in self.places if place)
        possible = (Listing.of(_expanded(pattern), ""), *inside)
        return list(filter(self._can_list, dict.fromkeys(possible)))

    def _sample(self, pattern: str) -> Guess:
        listings = self._listings(pattern)
        samples = (sorted(islice(listing.files(), MAX_GUESSED + 1)) for listing in listings)
        paths = list(chain.from_iterable(samples))
        may_grow = self.survives_failed_read and pattern.endswith(_USUAL_SUFFIXES)
        sampled = listings if len(paths) > MAX_GUESSED else ()
        return Guess(Extent.SOME, paths, listings if may_grow else (), sampled=sampled)

    def _matching(self, pattern: str) -> Guess:
        found = {listing: listing.paths() for listing in self._listings(pattern)}
        listings = [listing for listing, paths in found.items() if paths]
        if not listings and self.survives_failed_read:
            listings = list(found)
        paths = filter(os_path.isfile, chain.from_iterable(found.values()))
        return Guess(Extent.ALL, list(paths), listings)

    def _can_list(self, listing: Listing) -> bool:
        if not listing.directory.strip("/"):  # the end of a name, as in ``root + "/*.csv"``
            return False
        return "**" not in listing.pattern or self.can_search(listing.directory)

    # --- for the trace --------------------------------------------------------------------------

    def shows_secret(self, name: str) -> bool:
        """Whether this name holds a credential, as when code accepts a key or the path of one."""
        rest = _missing_part(name)
        if has_usual_name(rest) and rest in self._names_in_code:
            return False
        if name.startswith(self._logins) or _URL_OR_DOCUMENT().search(rest):
            return True
        return any(
            secret in rest if len(secret) >= MIN_SECRET_CHARS else secret == rest
            for secret in self._secrets
        )

    @cached_property
    def _logins(self) -> tuple[str, ...]:
        """The call's strings that have the form of a credential."""
        found = filter(environment.may_be_credential, self.texts)
        return tuple(os_path.normpath(text) for text in found if not _is_clearly_path(text))

    @cached_property
    def _secrets(self) -> set[str]:
        named = [*self._arguments.items(), *os.environ.items()]
        for value in self._arguments.values():
            named += islice(value.items(), MAX_SEARCHED) if type(value) is dict else ()
        texts = ((_text_of(name), _text_of(value)) for name, value in named)
        found = [text for name, text in texts if is_secret(name, text)]
        return {os_path.normpath(text).lstrip("/") for text in found if not _is_clearly_path(text)}

    def variables(self) -> list[str]:
        """Return the upper-case words in the call's strings, which may be environment variables."""
        return sorted({name for text in self.texts for name in _VARIABLE().findall(text)})

    def spellings(self) -> set[str]:
        """Return the call's strings and paths, and the names that it may build from them.

        Arguments are filled into f-strings, and joined with suffixes. ``{}`` stands for an unknown
        part.
        """
        templates = sorted(filter(_FIELD().search, self._written))
        filled = (
            _FIELD().sub("{}", template).replace("{}", text)
            for template, text in islice(product(templates, sorted(self.given)), MAX_SEARCHED)
        )
        return {
            *self.texts,
            *self._paths,
            *self._with_suffixes(),
            *filled,
            *(
                _FIELD().sub(how, template)
                for template in templates
                for how in ("{}", self._filled)
            ),
            *("{}" + text for text in self._written if _SUFFIX().fullmatch(text)),
        }

    def fixed_starts(self, project: str) -> tuple[str, ...]:
        """Return the absolute path prefixes that the cache key contains literally.

        Everybody who gets the same key means the same files by these paths. `Path` objects inside
        the ``project`` are excluded, since the key holds them in relative form.
        """
        movable = {path for path in self._paths if project and f"{path}/".startswith(project)}
        texts = {*self.texts, *self._paths} - movable
        starts = (re.split(r"[{*]", text)[0] for text in texts if os_path.isabs(text))
        return tuple(start for start in starts if start.count("/") > 1)

    def has_start_in(self, project: str) -> bool:
        """Return whether the code has an absolute path in the project to build others from."""
        has_path = any(f"{path}/".startswith(project) for path in self._paths)
        return has_path or not _OF_DIRECTORY.isdisjoint(self.words)

    def first_segments(self) -> set[str]:
        """Return the first components of the call's relative paths."""
        paths = map(os_path.normpath, (*self.texts, *self._paths))
        return {path.partition("/")[0] for path in paths} - {"", ".."}


def is_specific(directory: str) -> bool:
    """Return False for a directory that holds the program, the home or the temporary files."""
    start = os_path.join(os_path.abspath(directory), "")
    homes = (os_path.abspath(""), os_path.expanduser("~"), SHARED_TEMP, *filter(None, sys.path[:1]))
    holds_home = any(f"{home}/".startswith(start) for home in homes)
    return not holds_home and not os_path.exists(f"{start}pyproject.toml")


def may_write(words: Collection[str], strings: Collection[str]) -> bool:
    """Return whether code with these attributes, globals and strings may write files."""
    queries = (word for text in strings for word in text.upper().split()[:1])
    return "w" in strings or any(map(_WRITER().fullmatch, chain(words, queries)))


def uses_files(words: Iterable[str]) -> bool:
    """Return whether code with these attributes and globals may locate or natively read a file."""
    return any(word == "__file__" or _READER().fullmatch(word) for word in words)


def _of_long_list(value: Any) -> Guess:
    """Return the existing files that a very long list names, if its first item is a file.

    The usual search of arguments for file names stops after `MAX_SEARCHED` items.
    """
    is_long = type(value) in (list, tuple) and len(value) >= MAX_SEARCHED
    if not (is_long and os_path.isfile(_text_of(value[0]))):
        return Guess(Extent.SOME, [])
    return Guess(Extent.SOME, list(filter(os_path.isfile, map(_text_of, value[:MAX_FILES]))))


def is_table(path: str) -> bool:
    return path.endswith(_FRAMES)


def read_natively(paths: Iterable[str], *, only_weights: bool = False) -> dict[str, list[str]]:
    """Return the files that a loaded library would open in native code, grouped by suffix."""
    loaded = (ends for names, ends in _NATIVE_READERS.items() if any(map(sys.modules.get, names)))
    suffixes = set(_WEIGHTS if only_weights else chain.from_iterable(loaded))
    found: dict[str, list[str]] = {}
    for path in paths:
        if (suffix := os_path.splitext(path)[1]) in suffixes and os_path.isfile(path):
            found.setdefault(suffix, []).append(path)
    return found


def _is_clearly_path(text: str) -> bool:
    """Return whether a text has a usual file name or an existing directory, unlike a secret."""
    path = _expanded(text)
    return has_usual_name(path) or os_path.isdir(os_path.dirname(path).rstrip("/"))


def has_usual_name(text: str) -> bool:
    return text.endswith(_USUAL_SUFFIXES) and bool(_PLAIN_PATH().fullmatch(text))


def _missing_part(path: str) -> str:
    """Return the part of a path that follows its last existing directory."""
    directory = os_path.dirname(path)
    while directory != os_path.dirname(directory) and not os_path.isdir(directory):
        directory = os_path.dirname(directory)
    return path.removeprefix(directory).lstrip("/")


def _expanded(name: str) -> str:
    return os_path.expanduser(name) if name.startswith("~/") else name


def _may_be_directory(text: str) -> bool:
    is_plain = len(text) <= MAX_NAME_CHARS and text.isprintable() and not glob.has_magic(text)
    return is_plain and os_path.normpath(text) not in (".", "/", "//")


def _with_quoted(texts: Collection[str]) -> set[str]:
    """Return the texts as possible paths, plus the quoted strings in them, as in an SQL query."""
    found = {text for text in texts if len(text) <= MAX_NAME_CHARS}
    found.update(*(_QUOTED().findall(text[: 64 * MAX_NAME_CHARS]) for text in texts))
    return {slashed(text.removeprefix("file://")) for text in found if "\0" not in text}
