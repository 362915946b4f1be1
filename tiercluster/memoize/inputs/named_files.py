"""Finds the files and folders that the strings in a call's code, variables and arguments name.

Polars, DuckDB and other processes open files without Python's knowing, but Python has to give them
the names. A string is a name if something of that name exists, whatever library the code uses.
"""

from __future__ import annotations

import glob
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, filterfalse, islice, product
from pathlib import PurePath
from types import CodeType
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import PARAMETER, analyze
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, may_name_file
from tiercluster.memoize.code.path_uses import never_whole, replacements_in
from tiercluster.platforms.paths import SHARED_TEMP, is_remote, os_path, slashed
from tiercluster.values.classes import attributes

from .files import Listing, fits, holds_software, is_searchable
from .folders import candidates, kind_of
from .value_strings import MAX_SEARCHED, held_strings, is_own_record, text_of

MAX_PLACES: Final = 100  # directories in which each name is sought
MAX_CLIMB: Final = 4  # directories above and below a path in which a name is sought
# If a helper's f-string matches more files, the call's arguments are filled in to narrow it.
MAX_GUESSED: Final = 100
# With these, code gets the absolute path of its working directory.
OF_DIRECTORY: Final = frozenset(("cwd", "getcwd", "abspath", "realpath", "resolve", "absolute"))

_OF_PARENT = frozenset(("parent", "parents", "dirname"))
# With these, code may read an attribute without spelling its name.
_REFLECTION = frozenset(("vars", "getattr", "__dict__", "asdict", "astuple", "dict", "model_dump"))
_WORD = lazy_pattern(r"\w[\w-]*")
# Without a suffix, as in ``f"fold{n}"``, only folders are sought. ``f"{n}ms"`` is too vague.
_BUILT_WORD = lazy_pattern(r"\w[\w-]{2,}(\{\}[\w-]*)+|\{\}[_-]\w{3,}")
_DATABASE_URL = lazy_pattern(r"[\w+]+:///([^?]+).*")  # an absolute path has a fourth slash
_SUFFIX = lazy_pattern(r"(\.\w{1,11}){1,2}")
_BASE_NAME = lazy_pattern(r"[\w.-]*\.[A-Za-z]\w*")
_QUOTED = lazy_pattern(r"""['"]([^'"\n]{1,255})['"]""")  # as a file in a query
_VARIABLE = lazy_pattern(r"\b[A-Z][A-Z0-9_]{1,63}\b")
_FIELD = lazy_pattern(rf"\{{(?:{PARAMETER}(\w+):)?([^{{}}]*)\}}|%\d*[sd]")


@dataclass
class CallStrings:
    """The strings of one call, and the files and folders that they name.

    Attributes:
        codes: The user's code that the call may run.
        words: The attributes and globals that this code uses.
        libraries: The names that it uses, with libraries under their own names.
        written: The strings in the code and its variables.
        own_code: The code of the cached function itself.
        held: The `held_strings` of the variables.
        arguments: The call's arguments, by name.
        passed: The arguments, the items of a batch, and the environment's values that it has read.
        reached: The values of the variables.
        given: The strings in ``passed``.
        given_paths: The `Path` objects in the arguments.
        held_paths: The `Path` objects in the variables.
        packages: The directories that the code gets from ``__file__`` or from a package's name.
    """

    codes: Sequence[CodeType]
    words: Collection[str]
    libraries: Collection[str]
    written: set[str]
    own_code: CodeType | None
    held: Collection[tuple[str, str]]
    arguments: Mapping[str, Any]
    passed: Sequence[Any]
    reached: Sequence[Any]
    given: set[str]
    given_paths: Collection[str]
    held_paths: Collection[str]
    packages: Collection[str]

    def __post_init__(self) -> None:
        self.written = with_quoted(self.written)
        self.own = with_quoted(analyze(self.own_code).strings if self.own_code else ())
        # A visitor may have chosen the host.
        self.given = set(filterfalse(is_remote, with_quoted(self.given)))
        self.texts = self.written | self.given
        self.paths = sorted(map(slashed, {*self.given_paths, *self.held_paths, *self.packages}))

    # --- what the call names --------------------------------------------------------------------

    def files(self) -> Iterator[str]:
        """Yield the existing files that are named in full, or after a file in the arguments."""
        spelled = [name for name in self._spelled_files() if _last(name) not in self._unused]
        yield from spelled
        yield from self._named_after([name for name in spelled if _last(name) in self._given_names])

    def locate(self, text: str) -> list[str]:
        """Return the existing files and folders that a text in the form of a path names."""
        if not may_name_file(text) or is_remote(name := _as_path(text)):
            return []
        if "/" in name and os_path.exists(name):
            return [os_path.normpath(name)]
        return list(filter(os_path.exists, self._in_places(name)))

    def _spelled_files(self) -> Iterator[str]:
        words = filter(_WORD().fullmatch, chain(self._plain_arguments, self.written))
        names = {*self._whole_names, *words}  # a name need not have a suffix
        for place in self.places[:MAX_PLACES]:
            paths = (_inside(place, name) for name in candidates(place, names))
            yield from sorted(filter(os_path.isfile, paths))
        if self._outer_places:
            for name in self._whole_names:
                if not any(map(os_path.isfile, self._in_places(name))):
                    yield from filter(os_path.isfile, self._further_out(name))

    def _named_after(self, names: Sequence[str]) -> list[str]:
        """Return the files that code may get from these, as by ``with_suffix`` or ``replace``."""
        if not names:
            return []
        found = set[str]()
        for ending in filter(_BASE_NAME().fullmatch, self.written):
            if ending[0] in "._-":
                found.update(os_path.splitext(name)[0] + ending for name in names)
            else:
                found.update(_inside(place, ending) for place in set(map(os_path.dirname, names)))
        for pairs, name in product(filter(None, map(replacements_in, self.codes)), names):
            chained = name
            for old, new in pairs:
                chained = chained.replace(old, new)[:MAX_NAME_CHARS]
                found.update((chained, name.replace(old, new)))
        return sorted(filter(os_path.isfile, filterfalse(is_remote, found.difference(names))))

    def missing(self, is_wanted: Callable[[str], bool]) -> list[str]:
        """Return the paths at which the wanted names might appear that were found nowhere."""
        sought = map(self._in_places, filter(is_wanted, self._whole_names))
        return [path for paths in sought if not any(map(os_path.exists, paths)) for path in paths]

    def folders(self) -> list[str]:
        """Return the directories that are named by themselves, and not as the start of a path."""
        return [name for name in self._directories if _last(name) not in self._never_whole]

    def globs(self, commands: Iterable[str]) -> Iterator[tuple[str, list[Listing]]]:
        """Yield each pattern such as ``data/*.csv``, with its form in each place.

        Args:
            commands: The arguments of the programs that the run has started.
        """
        for text in self._templates:
            if "*" in text and "{}" not in text:
                yield text, self._listings(text)
        for text in sorted(filter(glob.has_magic, {*self._whole_names, *commands})):
            if may_name_file(text):
                yield text, list(filter(_is_modest_glob, self._listings(text)))

    def templates(self) -> Iterator[list[Listing]]:
        """Yield each name with unknown parts, like ``f"{n}.csv"``, as a glob in each place."""
        for text in self._templates:
            if "{}" in text:
                yield self._listings(_as_glob(text))

    def completions(self, template: Listing) -> Iterator[str]:
        """Return the files that a template names if one of the call's strings is filled in."""
        names = (template.pattern.replace("*", text) for text in sorted(self.texts)[:MAX_SEARCHED])
        return filter(os_path.isfile, (f"{template.directory}/{name}" for name in names))

    # --- whether it names a given path ----------------------------------------------------------

    def covers(self, path: str) -> bool:
        """Return whether the call mentions this file's name, or a directory above it."""
        is_below = self.directory_above(path) or f"{path}/".startswith(self._starts_of_patterns)
        return self.spells_out(path) or bool(is_below)

    def directory_above(self, path: str) -> str:
        """Return the nearest named directory that is or holds an absolute path; else empty.

        The result has a final slash.
        """
        return max(filter(f"{path}/".startswith, self._starts), default="")

    def spells_out(self, path: str) -> bool:
        """Return whether any of the call's strings ends with this file's name."""
        return self.is_in_code(path) or _last(path) in self._given_names

    def is_in_code(self, path: str) -> bool:
        """Return whether a string in the code or a global ends with this file's name."""
        return _last(path) in self._names_in_code

    def is_fixed(self, path: str) -> bool:
        """Return whether the code or a global has a path's last segment, and no argument has."""
        return _last(path) in self._fixed_names

    def is_choice(self, path: str) -> bool:
        """Return whether a path's last segment is not fixed, or is one of a global's several."""
        return not self.is_fixed(path) or _last(path) in self._members

    def shape_of(self, path: str) -> str:
        """Return a glob for the base names that other calls would give to this output."""
        shapes = (_as_glob(_last(_FIELD().sub("{}", text))) for text in sorted(self.written))
        fitting = (shape for shape in shapes if "*" in shape and fits(_last(path), shape))
        return max((kind_of(path), *fitting), key=len)

    @cached_property
    def _members(self) -> set[str]:
        return {_last(text) for holder, text in self.held if not holder}

    def is_argument(self, path: str) -> bool:
        """Return whether a path is a `Path` in the arguments, or a string argument of its own."""
        texts = (*self.given_paths, *filter(None, map(text_of, self.arguments.values())))
        return path in (os_path.normpath(expanded(text)) for text in texts)

    def has_argument_in(self, path: str) -> bool:
        """Return whether a file seems named after an argument, as ``a.wav`` after ``in/a.mp4``."""
        return any(map(os_path.splitext(_last(path))[0].__contains__, self._given_stems))

    @cached_property
    def _given_stems(self) -> set[str]:
        texts = filterfalse(os_path.isdir, sorted(self.given)[:MAX_SEARCHED])
        numbers = [str(value) for value in self.arguments.values() if type(value) is float]
        return {*numbers, *(os_path.splitext(_last(text))[0] for text in texts)} - {""}

    @cached_property
    def _fixed_names(self) -> set[str]:
        return {name for text in self.written for name in text.split("/")} - self._given_names

    @cached_property
    def _given_names(self) -> set[str]:
        return set(map(_last, self.given))

    @cached_property
    def _names_in_code(self) -> set[str]:
        return set(map(_last, self.written))

    @cached_property
    def _starts(self) -> tuple[str, ...]:
        return tuple(f"{os_path.abspath(directory)}/" for directory in self._directories)

    @cached_property
    def _starts_of_patterns(self) -> tuple[str, ...]:
        """The absolute directories with which the code's f-strings and glob patterns begin."""
        pieces = (re.split(r"[{*%]", expanded(text)) for text in self.written if "/" in text)
        starts = (os_path.dirname(head) for head, *rest in pieces if rest and os_path.isabs(head))
        return tuple(f"{start}/" for start in starts if is_specific(start))

    # --- the directories in which a name may lie ------------------------------------------------

    @cached_property
    def places(self) -> list[str]:
        """The working directory (first, as ""), and all directories that the call names."""
        found = dict.fromkeys(["", *filter(os_path.isdir, self.paths)])
        steps = {*self.texts, *self._templates}
        if self._outer_places:
            in_code = self._likeliest(self.written)
            for step in islice(in_code, MAX_SEARCHED // (len(found) + len(self._outer_places))):
                if not any(os_path.exists(os_path.join(place, step)) for place in found):
                    found |= dict.fromkeys(filter(os_path.isdir, self._further_out(step)))
        newest = list(found)
        for _ in range(MAX_CLIMB):  # as in ``ROOT / "data" / "raw"``
            below = (
                os_path.join(place, expanded(step))
                for place in newest
                for step in self._likeliest(candidates(place, steps))
            )
            existing = map(os_path.normpath, filter(os_path.isdir, islice(below, MAX_SEARCHED)))
            newest = [path for path in dict.fromkeys(existing) if path not in found]
            if not newest:
                break
            found |= dict.fromkeys(newest)
        return list(found)

    def _likeliest(self, texts: Iterable[str]) -> list[str]:
        """Return the strings that may name directories, in the order in which to try them."""
        plain = self._plain_arguments
        possible = sorted(filter(_may_be_directory, texts))
        return sorted(possible, key=lambda text: (text not in plain, text not in self.own))

    @cached_property
    def _plain_arguments(self) -> set[str]:
        return self.given.intersection(map(slashed, map(text_of, self.arguments.values())))

    @cached_property
    def _directories(self) -> list[str]:
        given = set(map(slashed, self.given_paths))
        return [place for place in self.places[1:] if place in given or is_specific(place)]

    @cached_property
    def _never_whole(self) -> set[str]:
        """The last segments of the strings that the code uses only as keys, or to begin paths."""
        symbols = never_whole(self.codes, self.own_code, frozenset(self._naming_parameters()))
        sources = {(repr(text), text) for code in self.codes for text in analyze(code).strings}
        sources.update(self.held, self._in_arguments)
        whole = {_last(text) for symbol, text in sources if symbol not in symbols} - self._unused
        return {*(_last(text) for _, text in sources), *map(_last, self.packages)} - whole

    def _naming_parameters(self) -> Iterator[str]:
        """Yield the parameters whose argument names a file or folder in a named directory."""
        for parameter, value in self.arguments.items():
            text = text_of(value)
            is_name = may_name_file(text) or _WORD().fullmatch(text)
            if is_name and any(map(os_path.exists, self._in_places(text)[1:])):
                yield parameter

    @cached_property
    def _in_arguments(self) -> set[tuple[str, str]]:
        return {held for pair in self.arguments.items() for held in held_strings(*pair)}

    @cached_property
    def _unused(self) -> set[str]:
        """The last segments of the arguments' attributes that the code never reads.

        Settings such as ``args.output_dir`` are passed to all steps, but serve only a later one.
        """
        records = [attributes(value) for value in self.arguments.values() if is_own_record(value)]
        if not records or not _REFLECTION.isdisjoint(self.words):
            return set()
        spoken = {*self.words, *self.arguments, *_WORD().findall(" ".join(self.written))}
        # Code that reads none of an object's attributes is handing it to a library, which may.
        unread = {name for held in records if spoken & held.keys() for name in held} - spoken
        used = {_last(text) for holder, text in self._in_arguments if holder not in unread}
        return {_last(text) for _, text in self._in_arguments} - used - self._names_in_code

    @cached_property
    def uses_home(self) -> bool:
        has_tilde = any(text.startswith("~") for text in self.texts)
        return has_tilde or "home" in self.words or "HOME" in self.texts

    @cached_property
    def _outer_places(self) -> list[str]:
        """The home, and the directories above the call's paths, if the code refers to those."""
        found = [os_path.expanduser("~")] if self.uses_home else []
        if not _OF_PARENT.isdisjoint(self.words):
            starts = self.paths[:MAX_PLACES]
            if not OF_DIRECTORY.isdisjoint(self.words):
                starts = [*starts, os_path.abspath("")]
            for start in starts:
                found += map(slashed, PurePath(start).parents[:-1][:MAX_CLIMB])
        return list(dict.fromkeys(found))

    def _further_out(self, name: str) -> list[str]:
        return [os_path.join(place, name) for place in self._outer_places]

    def _in_places(self, name: str) -> list[str]:
        return [_inside(place, name) for place in self.places[:MAX_PLACES]]

    def _listings(self, pattern: str) -> list[Listing]:
        found = [
            Listing.from_glob(pattern.lstrip("/"), place) for place in self.places[1:MAX_PLACES]
        ]
        if not (pattern.startswith("**") and self._directories):  # spare the whole project
            found.append(Listing.from_glob(expanded(pattern), ""))
        # Nothing is sought in the root: "/*.csv" is the end of a name.
        return [listing for listing in dict.fromkeys(found) if listing.directory.strip("/")]

    # --- the names that the code may build ------------------------------------------------------

    @cached_property
    def _whole_names(self) -> list[str]:
        complete = (text for text in self._templates if "{}" not in text and "*" not in text)
        given = filter(may_name_file, chain(self.given, self._with_suffixes()))
        return sorted({*complete, *given})

    @cached_property
    def _templates(self) -> list[str]:
        """The written names, with the arguments filled in and ``{}`` for each unknown part."""
        found = set(filter(may_name_file, filterfalse(_FIELD().search, self.written)))
        for text in filter(_FIELD().search, self.written):
            forms = [_FIELD().sub(self._filled, text)]
            if text not in self.own:  # a helper's parameter may differ from the argument
                forms.append(_FIELD().sub("{}", text))
            found.update(filter(_may_be_built_name, forms))
            found.update(f"{form}/" for form in forms if _BUILT_WORD().fullmatch(form))
        # An unknown start is one of the places.
        return sorted(filter(_WORD().search, {text.removeprefix("{}/") for text in found}))

    def _filled(self, field: re.Match[str]) -> str:
        if field[1] in self.arguments:
            value = self.arguments[field[1]]
            if type(value) in (str, int) or issubclass(type(value), PurePath):
                with suppress(TypeError, ValueError):
                    return slashed(format(value, field[2]))
        return "{}"

    def _with_suffixes(self) -> Iterator[str]:
        """Return the file names that the code may build as in ``"data/" + argument + ".csv"``."""
        suffixes = sorted(filter(_SUFFIX().fullmatch, self.written))
        starts = ["", *sorted(text for text in self.written if "/" in text and " " not in text)]
        return map("".join, islice(product(starts, sorted(self.given), suffixes), MAX_SEARCHED))

    def possible_variables(self) -> list[str]:
        """Return the upper-case words in the call's strings, which may be environment variables."""
        return sorted({name for text in self.texts for name in _VARIABLE().findall(text)})

    def possible_names(self) -> set[str]:
        """Return the call's strings and paths, and the names that it may build from them.

        Arguments are filled into f-strings, and joined with suffixes. ``{}`` stands for an unknown
        part.
        """
        templates = sorted(filter(_FIELD().search, self.written))
        filled = (
            _FIELD().sub("{}", template).replace("{}", text)
            for template, text in islice(product(templates, sorted(self.given)), MAX_SEARCHED)
        )
        return {
            *self.texts,
            *self.paths,
            *self._with_suffixes(),
            *self._named_after(sorted(filter(may_name_file, self.given))),
            *filled,
            *(
                _FIELD().sub(how, template)
                for template in templates
                for how in ("{}", self._filled)
            ),
            *("{}" + text for text in self.written if _SUFFIX().fullmatch(text)),
        }


def is_specific(directory: str) -> bool:
    """Return False for a directory that holds the program, the home or the temporary files.

    Nearly all paths begin with one of those, so naming them says nothing.
    """
    start = os_path.join(os_path.abspath(directory), "")
    homes = (os_path.abspath(""), os_path.expanduser("~"), SHARED_TEMP, *filter(None, sys.path[:1]))
    holds_home = any(f"{home}/".startswith(start) for home in homes)
    return not (holds_home or os_path.exists(f"{start}pyproject.toml"))


def _is_modest_glob(listing: Listing) -> bool:
    """Return whether a pattern matches something, and reaches no further than a folder's name does.

    The visitors of a web application may choose the arguments, and any text may have a ``*``.
    """
    directory, pattern = listing
    if "/." in f"/{pattern}" or pattern.count("**") > 1 or " " in pattern:
        return False
    if directory == ".":
        return "/" not in pattern and any(listing.scan())
    is_data = is_specific(directory) and not holds_software(f"{os_path.realpath(directory)}/")
    is_too_large = is_data and "**" in pattern and not is_searchable(directory)  # which warns
    return is_too_large or (is_data and any(listing.scan()))


def _inside(place: str, name: str) -> str:
    return os_path.normpath(f"{place}/{name}" if place else expanded(name))


def _last(path: str) -> str:
    return os_path.basename(path.rstrip("/"))


def _may_be_built_name(text: str) -> bool:
    """Return False for an f-string that is a message, such as ``f"step {n}/{total}"``."""
    is_prose = " " in text and "{}" in text and kind_of(text) == "*"
    return (may_name_file(text) and not is_prose) or bool(_WORD().fullmatch(text))


def _as_glob(template: str) -> str:
    return re.sub(r"\**(\{\}\**)+", "*", template)


def expanded(name: str) -> str:
    return os_path.expanduser(name) if name.startswith("~/") else name


def _may_be_directory(text: str) -> bool:
    is_plain = len(text) <= MAX_NAME_CHARS and text.isprintable() and not glob.has_magic(text)
    return is_plain and os_path.normpath(text) not in (".", "/", "//")


def with_quoted(texts: Collection[str]) -> set[str]:
    """Return the texts as possible paths, plus the quoted strings in them, as in an SQL query."""
    found = {text for text in texts if len(text) <= MAX_NAME_CHARS}
    found.update(*(_QUOTED().findall(text[: 64 * MAX_NAME_CHARS]) for text in texts))
    return {_as_path(text) for text in found if "\0" not in text}


def _as_path(text: str) -> str:
    url = ":///" in text and _DATABASE_URL().fullmatch(text.removeprefix("file://"))
    return slashed(url[1] if url else text.removeprefix("file://"))
