"""Packages of the user's that are too large to follow, such as a checkout of SymPy.

A walk has a `Budget` for each package. A package that exceeds it is *large*, and the walk begins
again. The package then counts by its source files, and by what a `Skim` finds that those do not
say: the settings that the program has given it, and the user's other code that it calls.
See docs/decisions/0080-a-key-has-a-budget.md.
"""

from __future__ import annotations

import dis
import os
import re
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from importlib.util import find_spec
from itertools import accumulate
from operator import attrgetter
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import analyze, digest_of
from tiercluster.memoize.code.origins import globals_in, is_users, is_users_package, module_name
from tiercluster.memoize.hashing.columns import LEAVES, SCALARS
from tiercluster.memoize.hashing.fingerprints import StandsFor, own_attribute
from tiercluster.memoize.hashing.models import is_model
from tiercluster.values.classes import SCRIPT, attributes, class_named, module_of
from tiercluster.values.shapes import library_name

from .imports import closure_of
from .members import member_content
from .variables import CONTAINERS, MISSING, Guards

# An instruction, a variable's share or a value is one unit of work, of about 10 microseconds.
MAX_WORK: Final = 40_000  # of one walk in one package
WORK_OF_VARIABLE: Final = 5
MIN_LARGE_BYTES: Final = 100_000  # a package with less source is followed, whatever that takes
MAX_LEVELS: Final = 6  # of the containers and objects that a skim looks into
MAX_SOURCES: Final = 20_000  # files whose hash is remembered

_COLLECTIONS = CONTAINERS | {tuple, frozenset}
_FILE_NAME = re.compile(r"[\w./~-]{1,255}\.\w{1,11}")
_IMPORT = dis.opmap["IMPORT_NAME"]


class TooLarge(Exception):
    """A walk has exceeded its budget for this package."""

    def __init__(self, package: str) -> None:
        super().__init__(package)
        self.package = package


class Budget:
    """Counts work and not time, so that all processes find the same packages too large."""

    def __init__(self, large: Collection[str]) -> None:
        self._spent = Counter[str]()
        self._exempt = {"", SCRIPT, *large}

    def spend(self, package: str, work: int) -> None:
        self._spent[package] += work
        if self._spent[package] > MAX_WORK and package not in self._exempt:
            sizes = accumulate(status.st_size for _, _, status in _sources(package))
            if any(size >= MIN_LARGE_BYTES for size in sizes):
                raise TooLarge(package)
            self._exempt.add(package)


def package_with(definition: Any) -> str:
    """The top-level package of a function, class or module of the user's; otherwise empty."""
    return _home_of(definition) if _is_definition(definition) and is_users(definition) else ""


def _home_of(definition: Any) -> str:
    if type(definition) is FunctionType:
        return module_name(definition.__globals__).partition(".")[0]
    if issubclass(type(definition), type):
        return str(module_of(definition)).partition(".")[0]
    return module_name(globals_in(definition)).partition(".")[0]


def is_made_at_runtime(definition: Any) -> bool:
    """Whether this function or class may be one of several that the same lines have made."""
    if issubclass(type(definition), type):
        return class_named(f"{module_of(definition)}:{definition.__qualname__}") is not definition
    return type(definition) is FunctionType and "<" in definition.__code__.co_qualname


def _is_definition(value: Any) -> bool:
    return issubclass(type(value), (FunctionType, type, ModuleType))


# --- source files -------------------------------------------------------------------------------


def sources_digest(package: str) -> bytes:
    """The hash of a package's Python files, the same in every checkout."""
    files = [
        (name, _file_digest(path, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
        for name, path, status in _sources(package)
    ]
    return digest_of(sorted(files))


@lru_cache(MAX_SOURCES)
def _file_digest(path: str, *stamp: int) -> bytes:
    try:
        return sha256(Path(path).read_bytes()).digest()
    except OSError:  # then Python cannot import it either
        return b""


def _sources(package: str) -> Iterator[tuple[str, str, os.stat_result]]:
    """The name within the package, the path and the status of each file."""
    for root in locations_of(package):
        for path in _files_below(root) if os.path.isdir(root) else [root]:
            with suppress(OSError):
                yield path.removeprefix(root), path, os.stat(path)


def locations_of(package: str) -> list[str]:
    """The directories of a top-level package, or the file of a module, without importing it."""
    if known := globals_in(sys.modules.get(package)):
        return [one for one in known.get("__path__") or [known.get("__file__")] if one]
    if package in sys.modules or (spec := find_spec(package)) is None:
        return []
    return list(spec.submodule_search_locations or filter(None, [spec.origin]))


def _files_below(root: str) -> Iterator[str]:
    for directory, below, names in os.walk(root):
        below[:] = [name for name in below if name.isidentifier() and name != "__pycache__"]
        yield from (os.path.join(directory, name) for name in names if name.endswith(".py"))


# --- what the files do not say ------------------------------------------------------------------


class Setting(NamedTuple):
    """A variable in a large package. ``name``: qualified by its module or class."""

    owner: object
    name: str
    getter: Callable[[], Any]


class Skim:
    """A walk through the ``large`` packages that goes by names alone, and so is many times
    as quick as one that reads the instructions. It leaves out the definitions with ``known`` ids.

    Attributes:
        seen: The definitions and objects that it has been through, by id.
        code: Their instructions. The files may have been edited since they were imported.
        file_names: The strings in that code that look like them; native code opens files unseen.
        imports: The user's other packages that their functions import.
    """

    def __init__(self, large: Collection[str], known: Collection[int], guards: Guards) -> None:
        self.seen: dict[int, object] = {}
        self.code: list[bytes] = []
        self.file_names = set[str]()
        self.imports = set[str]()
        self._large = large
        self._known = known
        self._guards = guards
        self._queue = deque[Any]()
        self._functions: list[FunctionType] = []
        self._examined: dict[
            int, tuple[dict[str, Any], set[str]]
        ] = {}  # globals, and names in them
        self._imported_names = set[str]()

    def settings(self, definition: Any) -> Iterator[Setting]:
        """Go on from this definition, and yield the variables that must count by their values."""
        self._queue.append(definition)
        while self._queue:
            one = self._queue.popleft()
            if not self._is_new(one):
                continue
            if type(one) is FunctionType:
                yield from self._in_function(one)
            elif issubclass(type(one), type):
                yield from self._in_class(one)
            else:
                yield from self._in_module(globals_in(one), set(globals_in(one)), set())

    def finish(self) -> None:
        """Expect the globals to stay. Checking all functions at each call takes milliseconds, so do
        that only under IPython, whose ``%autoreload`` replaces their code in place."""
        if "IPython" in sys.modules:
            self._guards.contents(_Mapped(attrgetter("__code__"), self._functions))
        for known, examined in self._examined.values():
            self._guards.contents(_Mapped(known.get, examined))

    def _is_new(self, thing: object) -> bool:
        if id(thing) in self.seen or id(thing) in self._known:
            return False
        self.seen[id(thing)] = thing
        return True

    def _in_function(self, function: FunctionType) -> Iterator[Setting]:
        self._functions.append(function)
        codes = list(_nested(function.__code__))
        self.code.append(digest_of([_outline(code) for code in codes]))
        texts = (one for code in codes for one in code.co_consts if type(one) is str)
        self.file_names.update(filter(_FILE_NAME.fullmatch, texts))
        self._note_imports(codes)
        names = {name for code in codes for name in code.co_names}
        yield from self._in_module(function.__globals__, names, set())
        title = f"{module_name(function.__globals__)}.{function.__code__.co_qualname}"
        held = closure_of(function) | vars(function) if function.__closure__ else vars(function)
        for name, value in list(held.items()):
            yield from self._examine(function, title, name, partial(_same, value))

    def _note_imports(self, codes: Collection[CodeType]) -> None:
        """A relative import looks like an absolute one until the code is analyzed."""
        for name in {name for code in codes for name in _imported_by(code)} - {"", *self._large}:
            if name not in self._imported_names and not is_users_package(name):
                self._imported_names.add(name)
            elif name not in self._imported_names:
                found = (one for code in codes for one in analyze(code).imports if not one.level)
                self.imports.update({name} & {one.module.partition(".")[0] for one in found})

    def _in_module(
        self, known: dict[str, Any], names: set[str], entered: set[int]
    ) -> Iterator[Setting]:
        """The globals with these names, also in the user's modules among them."""
        entered.add(id(known))
        title = module_name(known)
        _, examined = self._examined.setdefault(id(known), (known, set()))
        for name in sorted((known.keys() & names) - examined):
            value = known.get(name)
            inner = globals_in(value)
            if inner and self._is_entered(value, names):
                if id(inner) not in entered:
                    yield from self._in_module(inner, names, entered)
            elif name not in examined and not name.startswith("__"):
                examined.add(name)
                getter = partial(known.get, name, MISSING)
                if title.partition(".")[0] in self._large:
                    yield from self._examine(known, title, name, getter)
                else:
                    yield Setting(known, f"{title}.{name}", getter)

    def _is_entered(self, module: Any, names: set[str]) -> bool:
        """Another module of the user's counts as a whole if the code names nothing in it."""
        if _home_of(module) in self._large:
            return True
        return is_users(module) and not globals_in(module).keys().isdisjoint(names)

    def _in_class(self, kind: type) -> Iterator[Setting]:
        self._guards.contents(vars(kind).values())
        title = f"{module_of(kind)}.{kind.__name__}"
        yield from self._examine(kind, title, "__bases__", lambda: (type(kind), *kind.__bases__))
        for name in sorted(vars(kind)):  # a class may have been filled from a set
            yield from self._examine(kind, title, name, partial(vars(kind).get, name, MISSING))

    def _examine(
        self, owner: object, title: str, name: str, getter: Callable[[], Any], depth: int = 0
    ) -> Iterator[Setting]:
        """Private containers and objects are mostly caches, so only the code in them counts."""
        value = getter()
        if _is_definition(value) and _home_of(value) in self._large:  # by far the most common
            self._queue.append(value)
            return
        qualified = f"{title}.{name}"
        is_public = not name.startswith("_")
        is_global_scalar = type(owner) is dict and type(value) in LEAVES and value is not None
        if not _is_definition(value) and (is_public or is_global_scalar) and self._is_data(value):
            yield Setting(owner, qualified, getter)
            return
        # Only a module's registries are followed. Others grow as a package imports its own parts.
        may_grow = type(owner) is not dict and type(value) in CONTAINERS
        if others := self._follow(value, may_grow):
            if type(value) in CONTAINERS:
                self._guards.contents(value.values() if isinstance(value, dict) else value)
            yield Setting(owner, qualified, partial(_same, others))
        if is_public and depth < MAX_LEVELS and self._has_settings(value) and self._is_new(value):
            for inner in sorted(attributes(value)):
                getter = partial(own_attribute, value, inner, MISSING)
                yield from self._examine(value, qualified, inner, getter, depth + 1)

    def _is_data(self, value: Any, levels: int = MAX_LEVELS) -> bool:
        """Whether it can be read without going through the objects of a large package."""
        kind: Any = type(value)
        if kind in LEAVES or kind in SCALARS or _is_definition(value):
            return True
        is_collection = kind in _COLLECTIONS or issubclass(kind, tuple)
        if is_collection and kind is not defaultdict:  # which grows when it is read
            return levels > 0 and all(self._is_data(one, levels - 1) for one in _contents(value))
        if is_model(kind) or library_name(kind) or issubclass(kind, PurePath | Enum | StandsFor):
            return True
        return _home_of(kind) not in self._large and is_users(kind)

    def _has_settings(self, value: Any) -> bool:
        """An immutable that ``__new__`` makes has none. SymPy's hold a random number."""
        kind = type(value)
        if hasattr(kind, "__getnewargs__"):
            return False
        is_namespace = kind.__name__ in ("Namespace", "SimpleNamespace")
        return not _is_definition(value) and (is_namespace or _home_of(kind) in self._large)

    def _follow(self, value: Any, may_grow: bool) -> list[Any]:
        """Return the user's other definitions in a value. Queue those of the large packages, unless
        the value ``may_grow``."""
        others = []
        for one in _definitions_in(value, MAX_LEVELS):
            if issubclass(type(one), StandsFor):
                others.append(one)
            elif _home_of(one) in self._large:
                if not may_grow:
                    self._queue.append(one)
            elif is_users(one):
                others.append(one)
        return others


class _Mapped(Collection[Any]):
    """What a function gives for some keys, as a view that `Guards` can go through in C."""

    def __init__(self, function: Callable[[Any], Any], keys: Collection[Any]) -> None:
        self._function = function
        self._keys = list(keys)

    def __iter__(self) -> Iterator[Any]:
        return map(self._function, self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, item: object) -> bool:
        return item in iter(self)


def _definitions_in(value: Any, levels: int) -> Iterator[Any]:
    """The code in a value, through containers, descriptors and wrappers. Sets have no order."""
    if type(value) in LEAVES or type(value) in (set, frozenset) or not levels:
        return
    if _is_definition(value) or issubclass(type(value), StandsFor):
        yield value
        parts = [vars(value).get("__wrapped__")] if type(value) is FunctionType else []
    elif type(value) in _COLLECTIONS:
        parts = _contents(value)
    elif type(value) is MethodType:
        parts = [value.__func__, value.__self__]
    elif type(value) is partial:
        parts = [value.func, value.args, value.keywords]
    elif (content := member_content(value)) is not value:
        parts = [content]
    else:
        held = own_attribute(value, "__dict__", {}) if callable(value) else {}
        parts = [type(value), held.get("__wrapped__")]
    for part in parts:
        yield from _definitions_in(part, levels - 1)


def _contents(collection: Any) -> list[Any]:
    is_mapping = isinstance(collection, Mapping)
    return [*collection, *collection.values()] if is_mapping else list(collection)


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for one in code.co_consts:
        if type(one) is CodeType:
            yield from _nested(one)


def _outline(code: CodeType) -> Any:
    return code.co_code, code.co_names, [one for one in code.co_consts if type(one) in LEAVES]


def _imported_by(code: CodeType) -> Iterator[str]:
    """The first part of the name in each of its import statements."""
    operations = code.co_code[::2]
    operands = code.co_code[1::2]
    at = 0
    while (at := operations.find(_IMPORT, at + 1)) > 0:
        high = operands[at - 1] if operations[at - 1] == dis.EXTENDED_ARG else 0
        yield code.co_names[256 * high + operands[at]].partition(".")[0]


def _same(value: Any) -> Any:
    return value
