"""What one variable of a large package holds, which the package's source files may not say.

The program may have assigned it, or the package has read it from the environment, or its file was
edited after the import. A `Summary` goes by the names in the code and reads no instructions. It
depends on no cached function, so one serves them all until the variable changes.
"""

from __future__ import annotations

import dis
import re
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import ContextVar
from enum import Enum
from functools import lru_cache, partial
from inspect import isclass
from itertools import accumulate
from numbers import Number
from operator import is_
from pathlib import PurePath
from threading import local
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import analyze, digest_of
from tiercluster.memoize.code.file_names import may_name_file
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_user_package, module_name
from tiercluster.memoize.hashing.columns import PRIMITIVES, SCALARS
from tiercluster.memoize.hashing.fingerprints import StandsFor
from tiercluster.memoize.hashing.models import is_model
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import attributes, module_of
from tiercluster.values.shapes import library_name

from .members import is_derived, member_content
from .packages import Sources, package_with
from .variables import Global, Guards, cell_content, home_of

MAX_LEVELS: Final = 12  # of the containers, objects and closures that a summary looks into
MAX_SUMMARIES: Final = 50_000  # that a process remembers

# The last is NetworkX's index of all its functions, which serves only to unpickle them.
_CACHE = re.compile(r"\w*(cache[ds]?|memo)|_\w*(CACHE|MEMO)|_registered_algorithms")
_COUNTER = re.compile(r"(_\w+_)?_count(er)?")
_BY_COMPUTED_NAME = frozenset(("getattr", "vars", "__dict__"))
_COLLECTIONS = (dict, list, tuple, set, frozenset, deque, MappingProxyType)
_PARTS_OF_CALLABLES = ("__module__", "__name__", "__self__", "__wrapped__", "registry")
_RECORDS = ("Namespace", "SimpleNamespace", "ChainMap", "UserDict", "ConfigParser")
_NUMBERS = PRIMITIVES - {str}
_IMPORT = dis.opmap["IMPORT_NAME"]

Binding = tuple[dict[str, Any], str, Any]  # a module's globals, a name, and its value


class Summary:
    """The fingerprint of one variable of a large package, and the variables that it refers to.

    Attributes:
        digest: The hash of the package's own code and data in it.
        links: The variables that this code names, by qualified name.
        imports: The modules that it may import, each with the names that it may use there.
        computes_imports: It may also import modules by computed names.
        packages: The user's other packages among the imports.
        modules: Module names, including those of the libraries that the value holds or imports.
        others: What has to be read exactly: the user's other code, tables, models and paths.
        skipped: Caches and libraries' objects, by the name of what holds them.
        strings: The strings that may name files, which native code opens unseen.
        words: The attributes and globals of the functions that may use files.
        bindings: The values of the variables that it has read, by place.
        guards: While these and the ``bindings`` hold, so does all of the above.
    """

    def __init__(self, variable: Global) -> None:
        self.links: dict[str, Global] = {}
        self.imports: list[tuple[str, Collection[str]]] = []
        self.computes_imports = False
        self.words = set[str]()
        self.packages = set[str]()
        self.modules = set[str]()
        self.others: list[Any] = []
        self.skipped: list[tuple[str, Any]] = []
        self.bindings: dict[tuple[int, str], Binding] = {}
        self.guards = Guards()
        self._name = variable.qualified
        self._package = variable.package
        self._modules = {id(variable.known): variable.known}
        self._seen: dict[int, tuple[Any, Any]] = {}  # holding a value keeps its id
        value = self._guarded(variable)
        self.strings = set() if callable(value) else set(strings_in(value))
        self.digest = digest_of(self._of(variable.name, value, MAX_LEVELS))
        self._seen.clear()
        self._modules |= {id(link.known): link.known for link in self.links.values()}
        self._sizes = list(map(len, self._modules.values()))

    def is_current(self) -> bool:
        """Return whether the variable is unchanged, and the modules it uses have no new globals."""
        has_same_names = list(map(len, self._modules.values())) == self._sizes
        return has_same_names and guard_of(self.bindings.values())() and self.guards.hold()

    def _guarded(self, variable: Global) -> Any:
        value = variable.known.get(variable.name)
        self.bindings[id(variable.known), variable.name] = variable.known, variable.name, value
        return value

    def _of(self, name: str, value: Any, levels: int) -> Any:
        """Describe a value, given the name of the nearest variable or attribute that holds it."""
        if type(value) in PRIMITIVES:
            if type(value) is not str or not may_name_file(value):
                return value
            self.strings.add(value)
            return self._other(value) if os_path.isabs(value) else value
        if not levels or (_is_cache(name) and not callable(value)):
            self.skipped.append((name, value))
            return None
        if id(value) not in self._seen:
            self._seen[id(value)] = value, "itself"
            describe = self._collection if type(value) in _COLLECTIONS else self._described
            self._seen[id(value)] = value, digest_of(describe(name, value, levels - 1))
        return self._seen[id(value)][1]

    def _other(self, value: Any) -> list[str]:
        self.others.append(value)
        return ["other"]

    def _described(self, name: str, value: Any, levels: int) -> Any:
        kind: Any = type(value)
        home = home_of(value)
        if home and home.package == self._package and (linked := home.qualified) != self._name:
            self._guarded(home)
            self.links[linked] = home
            return linked
        if kind in (property, classmethod, staticmethod):  # a shortcut
            return [kind.__name__, self._object(name, value, levels)]
        is_definition = issubclass(kind, (FunctionType, type, ModuleType))
        package = package_with(value if is_definition else kind)
        if package not in ("", self._package) or issubclass(kind, (StandsFor, PurePath)):
            return self._other(value)
        if not package:
            self.modules.add(_module_with(value))
        if issubclass(kind, ModuleType):
            self._link(globals_in(value) if package else {}, ())
            return module_name(globals_in(value))
        if package and _compiles_itself(value):
            return self._of(name, value.__wrapped__, levels), self._of(name, kind, levels)
        if kind is FunctionType:
            return (
                self._function(value, levels) if package else self._of_library(name, value, levels)
            )
        if is_definition and package:
            return self._class(value, levels)
        if is_definition:
            return [str(module_of(value)), value.__qualname__]
        if library_name(kind) or is_model(kind):
            return self._other(value)
        return [self._of(name, kind, levels + 1), self._object(name, value, levels)]

    # --- data -----------------------------------------------------------------------------------

    def _object(self, name: str, value: Any, levels: int) -> Any:
        kind: Any = type(value)
        if issubclass(kind, _COLLECTIONS):
            return self._collection(name, value, levels)
        if kind is MethodType:
            return self._of(name, (value.__func__, value.__self__), levels)
        if kind is partial:
            return self._of(name, (value.func, value.args, value.keywords), levels)
        if hasattr(kind, "__get__") and (content := member_content(value)) is not value:
            return [self._of(name, part, levels) for part in content[1:]]
        if kind is ContextVar:
            return self._of_thread(partial(value.get, None))
        if issubclass(kind, local):
            return self._of_thread(partial(vars, value))
        if issubclass(kind, Enum):
            return self._of(name, value._value_, levels)
        if kind is re.Pattern:
            return [value.pattern, value.flags]
        if kind in SCALARS or kind is range or issubclass(kind, (Number, str)):
            return repr(value)
        if kind.__name__ in _RECORDS or (package_with(kind) and not _is_immutable(kind)):
            return self._attributes(value, levels)
        return self._of_library(name, value, levels)

    def _collection(self, name: str, value: Any, levels: int) -> Any:
        base: Any = next(kind for kind in _COLLECTIONS if issubclass(type(value), kind))
        views = [base.keys(value), base.values(value)] if hasattr(base, "keys") else [value]
        if base not in (tuple, frozenset):
            for view in views:
                self.guards.contents(view)
        rows = zip(*map(list, views), strict=False)
        entries = [entry for entry in rows if not self._is_overload(*entry)]
        # A private object's table may be filled from a set, or gain empty rows as it is read.
        is_unordered = base is dict and self._is_inside_private(name)
        if is_unordered and type(value) is defaultdict:
            entries = [(key, row) for key, row in entries if type(row) not in _COLLECTIONS or row]
        described = [[self._of(name, part, levels) for part in entry] for entry in entries]
        if is_unordered or base in (set, frozenset):
            described.sort(key=repr)
        is_own = type(value) not in _COLLECTIONS and package_with(type(value))
        return [type(value).__name__, described, is_own and self._attributes(value, levels)]

    def _is_inside_private(self, attribute: str) -> bool:
        variable = self._name.rpartition(".")[2]
        return variable.startswith("_") and attribute != variable

    def _is_overload(self, key: Any, *values: Any) -> bool:
        """Return whether a dict's entry maps a tuple of classes to the package's own function.

        Such entries are skipped: a multiple dispatch table grows as the package imports more of
        itself.
        """
        if type(key) is not tuple or not key or not all(map(isclass, key)):
            return False
        is_own = all(package_with(value) == self._package for value in values)
        return is_own and set(map(package_with, key)) - {""} == {self._package}

    def _attributes(self, value: Any, levels: int) -> Any:
        held = attributes(value)
        in_dict = peek_attribute(value, "__dict__", {})
        self.guards.contents(in_dict.values())
        for slot in held.keys() - in_dict.keys():
            self.guards.attribute(value, slot)
        return self._members(held, levels)

    def _members(self, held: Mapping[str, Any], levels: int) -> Any:
        """Describe attributes, except for dunder data such as ``__doc__``."""
        return [
            (name, value if type(value) in _NUMBERS else self._of(name, value, levels))
            for name, value in sorted(held.items())
            if not name.endswith("__") or callable(value) or hasattr(type(value), "__get__")
        ]

    def _of_thread(self, getter: Callable[[], Any]) -> bytes:
        """Hash a thread-local or context variable, and register a check for later changes.

        The check compares contents and not identity, since each thread may have its own object.
        """

        def summary() -> Summary:
            return Summary(Global({"value": getter()}, "value", self._package))

        first = summary()
        self.guards.expect(lambda: first._is_like(summary()), value=True)
        self.links |= first.links
        self.others += first.others
        return first.digest

    def _is_like(self, other: Summary) -> bool:
        return (self.digest, *map(id, self.others)) == (other.digest, *map(id, other.others))

    # --- code -----------------------------------------------------------------------------------

    def _class(self, kind: type, levels: int) -> Any:
        members = dict(vars(kind))
        self.guards.contents(vars(kind).values())
        for name, member in list(members.items()):
            if _is_bookkeeping(kind, name, member):
                self.skipped.append((name, members.pop(name)))
            elif type(member) is str:
                self.strings.add(member)
        bases = [self._of("", base, levels) for base in (type(kind), *kind.__bases__)]
        return [kind.__qualname__, bases, self._members(members, levels)]

    def _of_library(self, name: str, value: Any, levels: int) -> Any:
        """Describe a library's callable by its name and by what it wraps. Skip all the rest."""
        self.skipped.append((name, value))
        if not callable(value):
            return None
        parts = [peek_attribute(value, part) for part in _PARTS_OF_CALLABLES]
        return [self._of(name, part, levels) for part in parts]

    def _function(self, function: FunctionType, levels: int) -> Any:
        held = vars(function)
        names = set[str]()
        known_strings = len(self.strings)
        outline = self._outline(function.__code__, function.__globals__, names)
        if len(self.strings) > known_strings or _builds_paths(function, names):
            code = analyze(function.__code__)
            self.strings |= code.strings
            self.words |= code.names_read
        self._link(function.__globals__, names or {""})
        self.computes_imports |= not names.isdisjoint(("import_module", "__import__"))
        if "IPython" in sys.modules:  # whose ``%autoreload`` replaces code in place
            self.guards.attribute(function, "__code__")
        parts = dict(held)
        if held or function.__name__ in names:
            self.guards.contents(held.values())
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for name, cell in cells:
            if name != "__class__":
                parts[name] = cell_content(cell)
                self.guards.expect(partial(cell_content, cell), parts[name])
        if function.__defaults__:
            parts["defaults"] = self.guards.attribute(function, "__defaults__")
        if function.__kwdefaults__:
            parts["keywords"] = function.__kwdefaults__
        return [outline, parts and self._members(parts, levels)]

    def _outline(self, code: CodeType, known: dict[str, Any], names: set[str]) -> list[Any]:
        """Describe code and the code nested in it, and collect their ``names``."""
        names.update(code.co_names)
        for imported in _modules_in(code):
            self._note_import(imported, code, known, names)
        outline: list[Any] = [code.co_code, code.co_names]
        constants = list(code.co_consts)
        for constant in constants:  # it grows
            if type(constant) in PRIMITIVES:
                outline.append(constant)
                if type(constant) is str and may_name_file(constant):
                    self.strings.add(constant)
            elif type(constant) is CodeType:
                outline.append(self._outline(constant, known, names))
            elif type(constant) in (tuple, frozenset):
                outline.append([len(constant)])
                constants += constant if type(constant) is tuple else sorted(constant, key=repr)
            else:
                outline.append(repr(constant))
        return outline

    def _link(self, known: dict[str, Any], names: Collection[str]) -> None:
        self.links.update(named_in(known, names, self.guards))

    def _note_import(
        self, module: str, code: CodeType, known: dict[str, Any], names: set[str]
    ) -> None:
        """Record an import as both absolute and relative, since the name alone does not tell."""
        parents = accumulate(f"{part}." for part in module_name(known).split("."))
        self.imports += [(f"{start}{module}".rstrip("."), names) for start in ("", *parents)]
        package = module.partition(".")[0]
        self.modules.add(package)
        is_other = package not in ("", self._package) and _is_users_package(package, *sys.path)
        if is_other and any(found[:2] == (module, 0) for found in analyze(code).imports):
            self.packages.add(package)


_summaries: Recent[tuple[int, str], Summary] = Recent(MAX_SUMMARIES)


def summary_of(variable: Global) -> Summary:
    """Return the hash and references of a large package's global, cached until it changes."""
    place = id(variable.known), variable.name  # the summary keeps that id alive
    summary = _summaries.get(place)
    if summary is None or not summary.is_current():
        _summaries.put(place, summary := Summary(variable))
    return summary


def guard_of(bindings: Collection[Binding]) -> Callable[[], bool]:
    """Return a test of whether variables keep their values. It is quick for thousands of them."""
    modules, names, values = zip(*bindings, strict=True)
    return lambda: all(map(is_, map(dict.get, modules, names), values))


def imported_by(summary: Summary, sources: Sources, guards: Guards) -> Iterator[tuple[str, Global]]:
    """Yield the variables that the code gets through imports inside functions.

    A module that only some calls load is not looked into, or the key would depend on their order.
    Everything that looks like a setting of the package counts in its place.
    """
    is_lazy = summary.computes_imports
    for module, names in summary.imports:
        is_lazy |= module in sources.lazy
        if module in sources.steady:
            loaded = {name for name in names if f"{module}.{name}" not in sources.lazy}
            is_lazy |= len(loaded) < len(names)
            yield from named_in(globals_in(sys.modules.get(module)), loaded, guards)
    if is_lazy:
        for module, name in sources.settings:
            yield f"{module}.{name}", Global(globals_in(sys.modules.get(module)), name, module)


def named_in(
    known: dict[str, Any], names: Collection[str], guards: Guards
) -> Iterator[tuple[str, Global]]:
    """Yield the globals with these names, also of the user's modules among them.

    All globals of a module count if the code names none of them, or may compute their names. For a
    whole package, a computed name stands only for its data.
    """
    modules = {id(known)}
    queue = [(known, not names or "globals" in names)]
    for inner, is_whole in queue:  # it grows
        module = module_name(inner)
        if is_whole:
            guards.contents(inner)
        selected = list(inner) if is_whole else inner.keys() & names
        for name in selected:
            value = inner.get(name)
            is_unnamed = bool(names) and name not in names
            if name.endswith("__") or (is_unnamed and "__path__" in inner and callable(value)):
                continue
            if not issubclass(type(value), ModuleType) or not package_with(value):
                yield f"{module}.{name}", Global(inner, name, module)
            elif id(held := globals_in(value)) not in modules and not is_unnamed:
                modules.add(id(held))
                guards.expect(partial(inner.get, name), value)
                is_passed = held.keys().isdisjoint(names)
                queue.append((held, is_passed or not _BY_COMPUTED_NAME.isdisjoint(names)))


@lru_cache(MAX_MODULES)
def _is_cache(name: str) -> bool:
    return bool(_CACHE.fullmatch(name))


def _module_with(value: Any) -> str:
    """Return the name of a module, or of the module that defines a value or its class."""
    if known := globals_in(value):
        return module_name(known)
    is_named = issubclass(type(value), (FunctionType, BuiltinFunctionType, type))
    return str(module_of(value if is_named else type(value)))


def _compiles_itself(value: Any) -> bool:
    """Return whether a value is a NetworkX wrapper, which rewrites itself at its first call."""
    kind = type(value)
    is_argmap = kind is FunctionType and "__argmap__" in vars(value)
    return is_argmap or kind.__name__ == "_dispatchable"


def _is_bookkeeping(kind: type, name: str, member: Any) -> bool:
    """Return whether a class member is an instance counter, or derived data such as a hash."""
    if name == "__hash__":  # a generated one may hold a salt of this process
        return is_derived(kind, name, member)
    is_plain = type(member) in PRIMITIVES or type(member) in _COLLECTIONS
    if name.startswith("_") and is_plain:
        return _is_immutable(kind) or issubclass(kind, Enum) or bool(_COUNTER.fullmatch(name))
    return not is_plain and issubclass(type(member), dict) and _is_immutable(kind)


def _is_immutable(kind: type) -> bool:
    """Return whether ``__new__`` fully builds the objects, so later attributes are only caches."""
    return hasattr(kind, "__getnewargs__")


@lru_cache(MAX_MODULES)
def _is_users_package(name: str, *search_path: str) -> bool:
    return is_user_package(name)


def _modules_in(code: CodeType) -> Iterator[str]:
    """Yield the module named in each import statement of some code, without leading dots."""
    operations = code.co_code[::2]
    operands = code.co_code[1::2]
    at = 0
    while (at := operations.find(_IMPORT, at + 1)) > 0:
        high = operands[at - 1] if operations[at - 1] == dis.EXTENDED_ARG else 0
        yield code.co_names[256 * high + operands[at]]


def _builds_paths(function: FunctionType, names: Collection[str]) -> bool:
    """Return whether a function with these names may make a path of words without a suffix."""
    if any(name in names for name in ("__file__", "path", "Path")):
        return True
    if any(issubclass(type(function.__globals__.get(name)), PurePath) for name in names):
        return True
    texts = (text for text in function.__code__.co_consts if type(text) is str)
    return any(map(os_path.isdir, filter(str.isidentifier, texts)))
