"""Hashes a user's package by its source files if analyzing each of its functions takes too long.

An example is a checkout of SymPy. A walk has a `Budget` for each package. A package that exceeds it
is *large*, and the walk starts again. Once a key has taken `MAX_TOTAL_WORK`, all packages are
large. A large package is hashed by its `PackageSources` and by the `summaries` of its variables. A
process reads both once, for all functions. See docs/design/keys.md#large-packages.
"""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache, partial
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from tiercluster.common.file_stamps import stamp_of
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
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

from .guards import Guards

# One unit of work takes about 10 microseconds, as for one instruction or one object in a value.
MAX_WORK: Final = 40_000  # of one walk in one package
MAX_TOTAL_WORK: Final = 3 * MAX_WORK  # for one key, in all packages and walks
WORK_OF_VARIABLE: Final = 5
MAX_DEFINITIONS: Final = 100  # in one variable; a larger table of functions takes all of the budget
MIN_LARGE_BYTES: Final = 100_000  # a package with less source is analyzed while the total allows
MAX_FOLLOWED_BYTES: Final = 2_000_000  # with more, it is analyzed only for its own cached functions
MAX_SOURCES: Final = 20_000  # files whose hash is remembered

_IMPORT = r"\b(?:from +[\w.]+ +)?import(?:_module)? *(?:\([^)]*\)|.*)"
_ASSIGNMENT = r"(?<![\w.])\w+(?:\.\w+|\[[^]\n]*\])+ *=(?!=)|\b(?:setattr|patch|patch\.object)\(.*"
_SETTINGS = lazy_pattern(
    r"(?i)(\b|_)(conf|config\w*|settings?|options|defaults|params|state)(\b|_)"
)


def user_package_of(definition: Any) -> str | None:
    """Return the top-level package of a user's function, class or module; None for the rest."""
    package = _module_name_of_definition(definition).partition(".")[0]
    return package if package and is_user_code(definition) else None


def _module_name_of_definition(definition: Any) -> str:
    """Return the name of the module of a function, class or module; empty for any other value."""
    if type(definition) is FunctionType:
        return module_name(definition.__globals__)
    if issubclass(type(definition), type):
        return str(module_of(definition))
    if issubclass(type(definition), ModuleType):
        return module_name(globals_in(definition))
    return ""


# --- deciding which packages are large ----------------------------------------------------------


class PackageTooLarge(Exception):
    """The user has too much code to analyze function by function.

    Attributes:
        large_packages: All packages that are now known to be too large.
    """

    def __init__(self, large_packages: frozenset[str]) -> None:
        self.large_packages = large_packages


class _AllUserPackages(frozenset[str]):
    """Contains every package of the user's. Iterating gives only those that were found large."""

    def __contains__(self, package: object) -> bool:
        return package not in (None, "", SCRIPT) and is_user_package(str(package))


class Budget:
    """Limits the work that one walk may spend on each of the user's packages, and in total.

    It counts work and not time, so that all processes find the same packages too large.

    Args:
        large_packages: The packages that are already known to be too large.
        root_package: The package of the cached function, or of the definition in an argument.
        earlier_work: The work that earlier walks have spent on the same key.
    """

    def __init__(
        self, large_packages: frozenset[str], root_package: str | None, earlier_work: int
    ) -> None:
        self.total = earlier_work
        self._large_packages = large_packages
        self._root_package = root_package
        self._work_by_package = Counter[str]()
        self._packages_with_many_definitions = set[str]()

    def spend(self, package: str | None, work: int, definitions: int = 0) -> None:
        """Count the work spent on analyzing a package's code, and stop the analysis at a limit.

        Args:
            package: The user's package that caused the work, if any.
            work: The amount of work, in units of about 10 microseconds.
            definitions: How many functions and classes were found that still need analyzing.

        Raises:
            PackageTooLarge: The package must be hashed by its source files instead.
        """
        self.total += work
        if package is None or package == SCRIPT:
            return  # only a package can be hashed by its files instead
        if package in self._large_packages:
            return  # it is already hashed by its files

        # Give up on analyzing any package once all of them together have taken too much work. But
        # code that cannot be imported by name, as from `runpy`, has no files to hash instead.
        if self.total > MAX_TOTAL_WORK and is_user_package(package):
            raise PackageTooLarge(_AllUserPackages({*self._large_packages, package}))

        self._work_by_package[package] += work
        if definitions > MAX_DEFINITIONS:
            self._packages_with_many_definitions.add(package)
        if self._is_too_large(package):
            raise PackageTooLarge(self._large_packages | {package})

    def _is_too_large(self, package: str) -> bool:
        """Return whether a package should be hashed by its source files instead of analyzed."""
        has_taken_too_long = self._work_by_package[package] > MAX_WORK
        will_take_too_long = package in self._packages_with_many_definitions
        if has_taken_too_long or will_take_too_long:
            return _source_bytes(locations_of(package)) >= MIN_LARGE_BYTES
        if package != self._root_package:
            return _source_bytes(locations_of(package)) >= MAX_FOLLOWED_BYTES
        return False


# --- hashing a large package --------------------------------------------------------------------


class _SourceFile(NamedTuple):
    """A Python file. Its ``relative_path`` is like "/core/add.py", or empty for a lone module."""

    relative_path: str
    path: str


class _LoadedFile(NamedTuple):
    """The hash that a file had when its module was first seen with this spec."""

    spec: object
    digest: bytes


class _ProgramSize(NamedTuple):
    """Counts that grow whenever the program imports a module, runs a cell or defines a global."""

    modules: int
    notebook_cells: int
    package_globals: int


class PackageSources:
    """The source files of a large package, and how the user's other code uses that package.

    Attributes:
        digest: The hash of its Python files, which is the same in every checkout.
        paths: Those files.
        always_loaded_modules: Those that are loaded whichever functions were called: those that
            the package imports at once, those that other code imports, and modules of settings.
        on_demand_modules: The package's other modules, whether or not they are loaded.
        assigned_names: The names in the other code's assignments to things from this package.
        settings: The module and name of the variables that are assigned, or named like settings.
    """

    def __init__(self, package: str) -> None:
        self._package = package
        self._loaded_files: dict[str, _LoadedFile] = {}
        self._reload_guards = Guards()
        self._scanned_size: _ProgramSize | None = None
        self.always_loaded_modules = frozenset([package])
        self._scan()

    def refresh(self) -> str:
        """Update the attributes, and return their hash, which is one object while it is equal.

        The files are read again only after an import, a reload, a new global or a notebook cell.
        """
        if self._scanned_size != self._program_size() or not self._reload_guards.all_pass():
            self._scan()
        return self._scan_digest

    def _program_size(self) -> _ProgramSize:
        package_globals = sum(map(len, self._namespaces))
        return _ProgramSize(len(sys.modules), len(_notebook_cells()), package_globals)

    def _scan(self) -> None:
        """Hash the package's files, and find out which of its modules and settings are in use.

        The scan has to be repeated whenever the program grows by a module, a global or a notebook
        cell, or reloads one of the package's modules.
        """
        modules = dict(sys.modules)
        own_modules = [name for name in modules if name.partition(".")[0] == self._package]
        namespaces = {name: globals_in(modules[name]) for name in own_modules}
        self._namespaces = list(namespaces.values())

        # Measure the program first, so that an import or a reload during the scan is noticed later.
        program_size = self._program_size()
        reload_guards = Guards()
        for namespace in self._namespaces:  # a reload replaces a module's spec
            reload_guards.expect(partial(namespace.get, "__spec__"), namespace.get("__spec__"))

        files = list(_source_files(locations_of(self._package)))
        specs = {file_of(namespace): namespace.get("__spec__") for namespace in self._namespaces}
        digests = [
            (file.relative_path, self._hash_file(file.path, specs.get(file.path))) for file in files
        ]
        self.digest = digest_of(sorted(digests))
        self.paths = [file.path for file in files]

        self._scan_other_code(modules)
        self._classify_modules(list(namespaces), files)
        self.settings = [
            (module, name)
            for module in sorted(namespaces.keys() & self.always_loaded_modules)
            for name, value in list(namespaces[module].items())
            if self._is_setting(module, name, value)
        ]

        # The hash of the results is interned, so that callers can compare it with `is`.
        state = (
            self.digest,
            sorted(self.always_loaded_modules),
            sorted(self.assigned_names),
            program_size.package_globals,
        )
        self._scan_digest = sys.intern(digest_of(state).hex())

        # These two mark the scan as up to date. Set them last, since other threads may be looking.
        self._reload_guards = reload_guards
        self._scanned_size = program_size

    def _hash_file(self, path: str, spec: object) -> list[bytes]:
        """Return the hash of a source file, or two hashes if it was edited after its import.

        After such an edit, this process still runs the old code, while a new worker process would
        import the new code. So the key needs both versions.

        ``spec`` is the module's ``__spec__``, or None if the module is not loaded.
        """
        current_digest = _file_digest(path, _file_stamp(path))

        # Each import or reload creates a new spec, so the same spec means the same import.
        at_import = self._loaded_files.get(path)
        if at_import is None or spec is None or at_import.spec is not spec:
            self._loaded_files[path] = _LoadedFile(spec, current_digest)
            return [current_digest]

        was_edited = at_import.digest != current_digest
        return [at_import.digest, current_digest] if was_edited else [current_digest]

    def _classify_modules(self, loaded_modules: list[str], files: Collection[_SourceFile]) -> None:
        """Divide the package's modules into those that are always loaded and the rest."""
        # A module moves to the end of `sys.modules` when its import finishes. So the modules that
        # precede the package were imported by the package itself.
        imported_by_package = loaded_modules
        if self._package in loaded_modules:
            imported_by_package = loaded_modules[: loaded_modules.index(self._package)]
        settings_modules = [name for name in loaded_modules if _SETTINGS().search(name)]
        self.always_loaded_modules |= {*imported_by_package, *settings_modules}

        all_modules = {self._module_name_of(file) for file in files}
        self.on_demand_modules = all_modules - self.always_loaded_modules

    def _module_name_of(self, file: _SourceFile) -> str:
        """Return the name of a file's module, such as "sympy.core.add" for "/core/add.py"."""
        module_path = file.relative_path.removesuffix(".py").removesuffix("/__init__")
        return self._package + module_path.replace("/", ".")

    def _scan_other_code(self, modules: Mapping[str, ModuleType]) -> None:
        """Search the user's other source code for imports of this package and assignments to it."""
        sources = list(self._other_sources(modules))

        # Each statement is reduced to its words: ``import a.b as c`` to {"import", "a", "b", ...}.
        imports = [words for source in sources for words in _words_of_matches(_IMPORT, source)]

        self.always_loaded_modules |= _user_modules_named_by(imports, modules)
        self.assigned_names = self._names_assigned_in(sources, imports)

    def _names_assigned_in(self, sources: list[str], imports: list[set[str]]) -> set[str]:
        """Return the names of this package's variables that other source code may assign.

        This is a rough search of the text. Say that the package is ``shop``, and a source has
        ``import shop.config as cfg`` and ``cfg.rate = 2``. The import shows that "cfg" may refer to
        the package, so the result gets all the words on the left of the assignment: "cfg" and
        "rate".

        Args:
            sources: The text of the user's other code.
            imports: The words of each import statement in that text.
        """
        aliases = {word for words in imports if self._package in words for word in words}
        assignments = (
            words for source in sources for words in _words_of_matches(_ASSIGNMENT, source)
        )
        return {word for words in assignments if not words.isdisjoint(aliases) for word in words}

    def _other_sources(self, modules: Mapping[str, ModuleType]) -> Iterator[str]:
        """Yield the user's source code outside this package that may refer to the package."""
        yield from _notebook_cells()
        if "-c" in sys.orig_argv:
            yield from sys.orig_argv  # the program was given as ``python -c "..."``

        for path in self._files_of_other_packages(modules):
            source = _source_mentioning(self._package, path, _file_stamp(path))
            if source:
                yield source

    def _files_of_other_packages(self, modules: Mapping[str, ModuleType]) -> Iterator[str]:
        """Yield the path of each loaded module in the user's other packages."""
        top_level_names = [name for name in modules if "." not in name and name != self._package]
        other_packages = {name for name in top_level_names if user_package_of(modules[name])}

        for name, module in modules.items():
            if name.partition(".")[0] not in other_packages:
                continue
            path = file_of(globals_in(module))
            if path:
                yield path

    def _is_setting(self, module: str, name: str, value: Any) -> bool:
        """Return whether other code assigns a global, or the global looks like configuration."""
        is_module = bool(globals_in(value))
        if is_module:
            return False
        if name in self.assigned_names:
            return True
        is_data = not callable(value) and not name.endswith("__")
        return is_data and _SETTINGS().search(f"{module}.{name}") is not None


def _user_modules_named_by(imports: list[set[str]], modules: Mapping[str, ModuleType]) -> set[str]:
    """Return the user's modules that some import statements, each given as its words, may import.

    This is a generous guess: the module ``a.b`` is included if both "a" and "b" occur anywhere.
    """
    imported_words = {word for words in imports for word in words}
    return {
        name
        for name, module in modules.items()
        if imported_words.issuperset(name.split(".")) and user_package_of(module)
    }


def sources_of(package: str) -> PackageSources:
    """Return the up-to-date `PackageSources` of a top-level package, without importing it."""
    sources = _cached_sources(package, locations_of(package))
    sources.refresh()
    return sources


# In the cached functions below, ``locations`` and ``stamp`` are otherwise unused parameters that
# keep an outdated result from being reused.


@lru_cache(MAX_SOURCES)
def _cached_sources(package: str, locations: tuple[str, ...]) -> PackageSources:
    return PackageSources(package)


@lru_cache(MAX_SOURCES)
def _source_mentioning(package: str, path: str, stamp: object) -> str | None:
    """Return the text of a Python file, or None if it does not mention the package."""
    if not path.endswith(".py"):
        return None
    content = read_or_empty(path)
    return content.decode(errors="replace") if package.encode() in content else None


@lru_cache(MAX_SOURCES)
def _file_digest(path: str, stamp: object) -> bytes:
    content = read_or_empty(path).replace(b"\r\n", b"\n")  # Python ignores the difference, too
    return blake3(content).digest()


def _file_stamp(path: str) -> object:
    status = status_of(path)
    return stamp_of(status) if status else None


def _notebook_cells() -> list[str]:
    """Return the source of the cells that IPython has run."""
    cells: list[str] = globals_in(sys.modules.get(SCRIPT)).get("_ih", [])
    return cells


@lru_cache(MAX_SOURCES)
def _words_of_matches(pattern: str, text: str) -> list[set[str]]:
    """Return the set of words in each match of a pattern."""
    return [set(re.findall(r"\w+", match)) for match in re.findall(pattern, text)]


@lru_cache(MAX_SOURCES)
def _source_bytes(locations: tuple[str, ...]) -> int:
    statuses = [status_of(file.path) for file in _source_files(locations)]
    return sum(status.st_size for status in statuses if status)


def _source_files(locations: Collection[str]) -> Iterator[_SourceFile]:
    """Yield the Python files of a package, given its directories or its single file."""
    for location in locations:
        root = os_path.normpath(location)
        if os_path.isdir(root):
            for path in _python_files_below(root):
                yield _SourceFile(relative_path=path.removeprefix(root), path=path)
        else:
            yield _SourceFile(relative_path="", path=root)


def _python_files_below(root: str) -> Iterator[str]:
    """Yield the paths of the Python files in a package's directory and in its subpackages."""
    for directory, subdirectories, file_names in os.walk(root):
        subdirectories[:] = filter(_may_be_subpackage, subdirectories)  # `walk` enters only these
        for file_name in file_names:
            if file_name.endswith(".py"):
                yield f"{slashed(directory)}/{file_name}"


def _may_be_subpackage(directory_name: str) -> bool:
    return directory_name.isidentifier() and directory_name != "__pycache__"
