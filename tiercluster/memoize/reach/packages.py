"""Packages of the user's that are too large to follow, such as a checkout of SymPy.

A walk has a `Budget` for each package. A package that exceeds it is *large*, and the walk begins
again. Once a key has taken `MAX_TOTAL_WORK`, all packages are large. A large package counts by its
`Sources`, and by the `summaries` of its variables. A process reads both once, for all functions.
See docs/design/keys.md#large-packages.
"""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from functools import lru_cache, partial
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any, Final

from blake3 import blake3

from tiercluster.common.file_stamps import stamp_of
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.libraries import locations_of, read_or_empty
from tiercluster.memoize.code.origins import (
    file_of,
    globals_in,
    is_user_code,
    is_user_package,
    module_name,
)
from tiercluster.memoize.inputs.files import status_of
from tiercluster.platforms.paths import os_path, slashed
from tiercluster.values.classes import SCRIPT, module_of

from .variables import Guards

# An instruction, a variable's share or a value is one unit of work, of about 10 microseconds.
MAX_WORK: Final = 40_000  # of one walk in one package
MAX_TOTAL_WORK: Final = 3 * MAX_WORK  # for one key, in all packages and walks
WORK_OF_VARIABLE: Final = 5
MAX_DEFINITIONS: Final = 100  # in one variable; a larger table of functions takes all of the budget
MIN_LARGE_BYTES: Final = 100_000  # a package with less source is followed while the total allows
MAX_FOLLOWED_BYTES: Final = 2_000_000  # with more, it has a budget only for its own functions
MAX_SOURCES: Final = 20_000  # files whose hash is remembered

_IMPORT = r"\b(?:from +[\w.]+ +)?import(?:_module)? *(?:\([^)]*\)|.*)"
_ASSIGNMENT = r"(?<![\w.])\w+(?:\.\w+|\[[^]\n]*\])+ *=(?!=)|\b(?:setattr|patch|patch\.object)\(.*"
_SETTINGS = re.compile(r"(?i)(\b|_)(conf|config\w*|settings?|options|defaults|params|state)(\b|_)")


class TooLarge(Exception):
    """The user has too much code to analyze function by function. ``large`` names the packages."""

    def __init__(self, large: frozenset[str]) -> None:
        self.large = large


class _AllPackages(frozenset[str]):
    """Contains all packages of the user's. Iterating gives only those that were found large."""

    def __contains__(self, package: object) -> bool:
        return package not in ("", SCRIPT) and is_user_package(str(package))


class Budget:
    """Limits the work that one walk may spend on each of the user's packages, and on all.

    It counts work and not time, so that all processes find the same packages too large.

    Args:
        large: The packages that are already known to be too large.
        home: The package of the cached function, or of the definition in an argument.
        total: The work that earlier walks have spent on the same key.
    """

    def __init__(self, large: frozenset[str], home: str, total: int) -> None:
        self._spent = Counter[str]()
        self._large = large
        self._home = home
        self.total = total

    def spend(self, package: str, work: int, definitions: int = 0) -> None:
        """Add to the work spent on analyzing a package's code for a cache key.

        More than `MAX_DEFINITIONS` ``definitions`` use up the package's budget at once.

        Raises:
            TooLarge: The package must be hashed by its source files and variables instead.
        """
        self.total += work
        if package in ("", SCRIPT) or package in self._large:
            return
        # Code that cannot be imported by its name, as from `runpy`, has no package to count by.
        if self.total > MAX_TOTAL_WORK and is_user_package(package):
            raise TooLarge(_AllPackages({*self._large, package}))
        self._spent[package] += work + (MAX_WORK if definitions > MAX_DEFINITIONS else 0)
        is_spent = self._spent[package] > MAX_WORK
        if is_spent or package != self._home:
            limit = MIN_LARGE_BYTES if is_spent else MAX_FOLLOWED_BYTES
            if _size_bytes(locations_of(package)) >= limit:
                raise TooLarge(self._large | {package})


def package_with(definition: Any) -> str:
    """Return the top-level package of the user's function, class or module, or an empty string."""
    if not issubclass(type(definition), FunctionType | type | ModuleType):
        return ""
    if type(definition) is FunctionType:
        module = module_name(definition.__globals__)
    elif issubclass(type(definition), type):
        module = str(module_of(definition))
    else:
        module = module_name(globals_in(definition))
    return module.partition(".")[0] if is_user_code(definition) else ""


class Sources:
    """The source files of a large package, and how the user's other code uses that package.

    Attributes:
        digest: The hash of its Python files, the same in every checkout.
        steady: The modules that are loaded whatever has been called so far: those that come with
            the package, and those that the other code imports. Modules of settings, too.
        lazy: Its other modules, loaded or not.
        assigned: The names in the other code's assignments to what it has imported from here.
        settings: The module and name of the variables that are assigned, or named like settings.
    """

    def __init__(self, package: str) -> None:
        self._package = package
        self._guards = Guards()
        self._progress = 0, 0, 0
        self._loaded: dict[str, tuple[object, bytes]] = {}  # by path: the spec, and the hash then
        self.steady = frozenset((package,))
        self._read()

    def current(self) -> str:
        """Return a token that stays the same object while this object's attributes are unchanged.

        The files are checked again only after an import, a reload, a new global or a notebook cell.
        """
        if self._progress != self._progress_now() or not self._guards.hold():
            self._read()
        return self._token

    def _read(self) -> None:
        modules = dict(sys.modules)
        own = {name: globals_in(modules[name]) for name in modules if self._has(name)}
        self._globals = list(own.values())
        progress = self._progress_now()
        guards = Guards()
        for known in own.values():
            guards.expect(partial(known.get, "__spec__"), known.get("__spec__"))
        specs = {file_of(known): known.get("__spec__") for known in own.values()}
        files = list(_files(locations_of(self._package)))
        hashes = [(name, self._hashes(path, specs.get(path))) for name, path in files]
        self.digest = digest_of(sorted(hashes))
        self._read_other_code(modules)
        # A module moves to the end of `sys.modules` when its import ends.
        self.steady |= {*takewhile(self._package.__ne__, own), *filter(_SETTINGS.search, own)}
        below = (name.removesuffix(".py").removesuffix("/__init__") for name, _ in files)
        self.lazy = {self._package + name.replace("/", ".") for name in below} - self.steady
        self.settings = [
            (module, name)
            for module in sorted(own.keys() & self.steady)
            for name, value in list(own[module].items())
            if self._is_setting(module, name, value)
        ]
        state = self.digest, sorted(self.steady), sorted(self.assigned), progress[-1]
        self._token = sys.intern(digest_of(state).hex())
        self._guards = guards
        self._progress = progress

    def _progress_now(self) -> tuple[int, int, int]:
        """Count the loaded modules, the notebook's cells, and the package's globals."""
        return len(sys.modules), len(_cells()), sum(map(len, self._globals))

    def _read_other_code(self, modules: dict[str, ModuleType]) -> None:
        texts = list(filter(None, self._other_code(modules)))
        imports = [words for text in texts for words in _words_in(_IMPORT, text)]
        imported = set[str]().union(*imports)
        named = (name for name in modules if imported.issuperset(name.split(".")))
        self.steady |= {name for name in named if package_with(modules[name])}
        aliases = {word for words in imports if self._package in words for word in words}
        targets = (words for text in texts for words in _words_in(_ASSIGNMENT, text))
        self.assigned = {word for words in targets if words & aliases for word in words}

    def _is_setting(self, module: str, name: str, value: Any) -> bool:
        if name not in self.assigned and (callable(value) or name.endswith("__")):
            return False
        is_named = name in self.assigned or bool(_SETTINGS.search(f"{module}.{name}"))
        return is_named and not globals_in(value)

    def _has(self, module: str) -> bool:
        return module.partition(".")[0] == self._package

    def _hashes(self, path: str, spec: object) -> list[bytes]:
        """Return a file's hash when its module was loaded, and its present hash if that differs."""
        now = _file_digest(path, _stamp(path))
        if spec is None or self._loaded.get(path, (None,))[0] is not spec:
            self._loaded[path] = spec, now
        return list(dict.fromkeys((self._loaded[path][1], now)))

    def _other_code(self, modules: dict[str, ModuleType]) -> Iterator[str]:
        yield from _cells()
        yield from sys.orig_argv if "-c" in sys.orig_argv else ()
        others = {name for name in modules if "." not in name and package_with(modules[name])}
        for name, module in modules.items():
            is_other = name.partition(".")[0] in others and not self._has(name)
            if is_other and (path := file_of(globals_in(module))):
                yield _text_naming(self._package, path, _stamp(path))


def sources_of(package: str) -> Sources:
    """Return the up-to-date `Sources` of a top-level package, without importing it."""
    sources = _sources_at(package, locations_of(package))
    sources.current()
    return sources


@lru_cache(MAX_SOURCES)
def _sources_at(package: str, locations: tuple[str, ...]) -> Sources:
    return Sources(package)


def _cells() -> list[str]:
    """Return the source of the cells that IPython has run."""
    cells: list[str] = globals_in(sys.modules.get(SCRIPT)).get("_ih", [])
    return cells


@lru_cache(MAX_SOURCES)
def _words_in(pattern: str, text: str) -> list[set[str]]:
    """Return the set of words in each match of a pattern."""
    return [set(re.findall(r"\w+", match)) for match in re.findall(pattern, text)]


@lru_cache(MAX_SOURCES)
def _text_naming(package: str, path: str, stamp: object) -> str:
    """Return the text of a Python file if it mentions the package, or an empty string."""
    content = read_or_empty(path) if path.endswith(".py") else b""
    return content.decode(errors="replace") if package.encode() in content else ""


@lru_cache(MAX_SOURCES)
def _file_digest(path: str, stamp: object) -> bytes:
    return blake3(read_or_empty(path).replace(b"\r\n", b"\n")).digest()  # as Python reads it


@lru_cache(MAX_SOURCES)
def _size_bytes(locations: tuple[str, ...]) -> int:
    return sum(status.st_size for _, path in _files(locations) if (status := status_of(path)))


def _stamp(path: str) -> object:
    return (status := status_of(path)) and stamp_of(status)


def _files(locations: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the name within the package and the path of each Python file."""
    for root in map(os_path.normpath, locations):
        if not os_path.isdir(root):
            yield "", root
        for directory, below, names in os.walk(root):
            below[:] = [name for name in below if name.isidentifier() and name != "__pycache__"]
            paths = (f"{slashed(directory)}/{name}" for name in names if name.endswith(".py"))
            yield from ((path.removeprefix(root), path) for path in paths)
