"""Hashes a global of a package that is too large to analyze, by a quick and rough *summary*.

The package's source files are not enough: the program may have assigned the variable, or the
package may have read it from the environment, or its file may have been edited after the import. A
`Summary` follows the names that occur in code, without analyzing instructions. It does not depend
on any cached function, so one summary serves them all until the variable changes.
"""

from __future__ import annotations

import dis
import re
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache, partial
from inspect import isclass
from numbers import Number
from operator import is_
from pathlib import PurePath
from random import Random
from threading import local
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.file_names import may_name_file
from tiercluster.memoize.code.lazy_imports import (
    is_lazy,
    look_through,
    pending_import_of,
    read_global,
)
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_user_package, module_name
from tiercluster.memoize.hashing.callables import is_library_closure
from tiercluster.memoize.hashing.columns import PRIMITIVES, SCALARS
from tiercluster.memoize.hashing.fingerprints import only_logs_or_schedules
from tiercluster.memoize.hashing.models import is_model
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.hashing.states import is_connection_class, is_stdlib_class, peek_attribute
from tiercluster.memoize.inputs.environment import ENVIRONMENT_ACCESSORS
from tiercluster.memoize.inputs.seeds import has_seed
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import attributes, module_of
from tiercluster.values.library_shapes import library_name

from . import global_settings
from .guards import Guards
from .members import annotations_of, is_generated_member, unwrap_descriptor
from .packages import PackageSources, user_package_of
from .variables import Global, cell_content, closure_cells, defining_global

MAX_DEPTH: Final = 12  # of the containers, objects and closures that a summary looks into
MAX_SUMMARIES: Final = 50_000  # that a process remembers

# The last is NetworkX's index of all its functions, which serves only to unpickle them.
_CACHE_NAME = re.compile(r"\w*(cache[ds]?|memo)|_\w*(CACHE|MEMO)|_registered_algorithms")
_COUNTER_NAME = re.compile(r"(_\w+_)?_count(er)?")
_COMPUTED_ACCESS = frozenset(("getattr", "vars", "__dict__"))
_COLLECTIONS = (dict, list, tuple, set, frozenset, deque, MappingProxyType)
_CALLABLE_ATTRIBUTES = ("__module__", "__name__", "__self__", "__wrapped__", "registry")
_RECORD_CLASSES = ("Namespace", "SimpleNamespace", "ChainMap", "UserDict", "ConfigParser")
_NON_TEXT_PRIMITIVES = PRIMITIVES - {str}
_IMPORT_OPCODE = dis.opmap["IMPORT_NAME"]
_IMPORT_FLAG_BITS = 2 if sys.version_info >= (3, 15) else 0  # these say whether an import is lazy


class Binding(NamedTuple):
    """A global, and the value that it had when it was hashed."""

    namespace: dict[str, Any]
    name: str
    value: Any


class PossibleImport(NamedTuple):
    """A module that a function may import, and the names that the function may use in it."""

    module: str
    names: Collection[str]


@dataclass(eq=False)
class Summary:
    """The hash of one variable of a large package, and the other things that it refers to.

    Attributes:
        digest: The hash of the package's own code and data in the variable.
        mentioned_globals: The globals that this code mentions, by qualified name.
        imports: The modules that this code may import.
        has_computed_imports: Whether it may also import modules by computed names.
        imported_user_packages: The user's other packages among the imports.
        module_names: The modules that the value holds or imports, including those of libraries.
        values_to_hash_in_full: What has to be hashed in full: the user's other code, and libraries'
            objects.
        skipped: Caches, immutable objects and wrappers, each with the attribute that holds it.
        strings: The strings that may name files or environment variables.
        names_read: The attributes and globals that may lead to files, variables or settings.
        bindings: The globals that were read, by the id of their namespace and their name.
        guards: Checks for changes inside the value.
        namespaces: The globals of the modules that are involved.
        namespace_sizes: How many globals each of those modules had.
    """

    digest: bytes = b""
    mentioned_globals: dict[str, Global] = field(default_factory=dict)
    imports: list[PossibleImport] = field(default_factory=list)
    has_computed_imports: bool = False
    imported_user_packages: set[str] = field(default_factory=set)
    module_names: set[str] = field(default_factory=set)
    values_to_hash_in_full: list[Any] = field(default_factory=list)
    skipped: list[tuple[str, Any]] = field(default_factory=list)
    strings: set[str] = field(default_factory=set)
    names_read: set[str] = field(default_factory=set)
    bindings: dict[tuple[int, str], Binding] = field(default_factory=dict)
    guards: Guards = field(default_factory=Guards)
    namespaces: list[dict[str, Any]] = field(default_factory=list)
    namespace_sizes: list[int] = field(default_factory=list)

    def is_current(self) -> bool:
        """Return whether the variable is unchanged, and the modules it uses have no new globals."""
        if [len(namespace) for namespace in self.namespaces] != self.namespace_sizes:
            return False
        are_bindings_unchanged = bindings_check(self.bindings.values())
        return are_bindings_unchanged() and self.guards.all_pass()

    def is_equivalent_to(self, other: Summary) -> bool:
        own_ids = [id(value) for value in self.values_to_hash_in_full]
        other_ids = [id(value) for value in other.values_to_hash_in_full]
        return self.digest == other.digest and own_ids == other_ids


_summaries: Recent[tuple[int, str], Summary] = Recent(MAX_SUMMARIES)


def summary_of(variable: Global) -> Summary:
    """Return the hash and references of a large package's global, cached until it changes."""
    cache_key = (id(variable.namespace), variable.name)  # the summary keeps that id valid
    summary = _summaries.get(cache_key)
    if summary is None or not summary.is_current():
        summary = summarize(variable)
        _summaries.put(cache_key, summary)
    return summary


def summarize(variable: Global) -> Summary:
    return _Summarizer(variable).run()


def bindings_check(bindings: Collection[Binding]) -> Callable[[], bool]:
    """Return a function that tells whether all of these globals still have the same values."""
    namespaces, names, values = zip(*bindings, strict=True)
    # Hot path: each hit checks thousands of globals, so the loop runs in C.
    return lambda: all(map(is_, map(dict.get, namespaces, names), values))


class _Summarizer:
    """Builds the summary of one global.

    The ``_describe`` methods return nested lists to hash. Their ``name`` is that of the nearest
    variable or attribute that holds the value, and ``max_depth`` is how much deeper they may look.
    """

    def __init__(self, variable: Global) -> None:
        self._variable = variable
        self._package = variable.package
        self._summary = Summary()
        self._guards = self._summary.guards
        self._descriptions: dict[int, Any] = {}  # by the id of the value
        self._described_values: list[Any] = []  # keeps those ids valid

    def run(self) -> Summary:
        """Hash the global, and return the hash with everything that the value refers to."""
        summary = self._summary
        value = self._watch_global(self._variable)
        if not callable(value):
            summary.strings.update(strings_in(value))  # they may name files that the code reads
        summary.digest = digest_of(self._describe(self._variable.name, value, MAX_DEPTH))

        # The code may mention a name that is not defined yet. So remember how many globals each
        # module has, to make the summary again if one gains any.
        involved_globals = [self._variable, *summary.mentioned_globals.values()]
        namespaces = {id(variable.namespace): variable.namespace for variable in involved_globals}
        summary.namespaces = list(namespaces.values())
        summary.namespace_sizes = [len(namespace) for namespace in summary.namespaces]

        return summary

    def _watch_global(self, variable: Global) -> Any:
        """Return a global's value, and remember it so that an assignment is noticed."""
        namespace, name, _ = variable
        value = namespace.get(name)
        self._summary.bindings[id(namespace), name] = Binding(namespace, name, value)
        return _read_and_watch_if_lazy(namespace, name, self._guards)

    def _describe(self, name: str, value: Any, max_depth: int) -> Any:
        """Convert a value to something that can be hashed: a primitive, or else a digest.

        A cache, or a value that is nested too deeply, is skipped, and gives None.

        Args:
            name: The name of the variable or attribute that holds the value.
            value: The value to describe.
            max_depth: How many more levels of nested objects may be examined.
        """
        if type(value) in PRIMITIVES:
            if type(value) is str and may_name_file(value):
                self._summary.strings.add(value)
                # Only the full hash makes a path relative, so that all checkouts get the same key.
                return self._hash_in_full_later(value) if os_path.isabs(value) else value
            return value

        is_cache = is_cache_name(name) and not callable(value)
        if max_depth == 0 or is_cache:
            self._summary.skipped.append((name, value))
            return None

        # Describe each object only once, however often it occurs. If it contains itself, the inner
        # occurrence finds the temporary entry "itself", which ends the recursion.
        if id(value) not in self._descriptions:
            self._described_values.append(value)  # keeps its id from being reused
            self._descriptions[id(value)] = "itself"
            if type(value) in _COLLECTIONS:
                description = self._describe_collection(name, value, max_depth - 1)
            else:
                description = self._describe_code_or_object(name, value, max_depth - 1)
            self._descriptions[id(value)] = digest_of(description)
        return self._descriptions[id(value)]

    def _hash_in_full_later(self, value: Any) -> list[str]:
        """Have a value hashed in full later, and return the placeholder that stands for it."""
        self._summary.values_to_hash_in_full.append(value)
        return ["other"]

    def _describe_code_or_object(self, name: str, value: Any, max_depth: int) -> Any:
        """Convert a function, class, module or other object to nested lists that can be hashed.

        Args:
            name: The name of the variable or attribute that holds the value.
            value: The value to describe.
            max_depth: How many more levels of nested objects may be examined.
        """
        # Another function or class of the package gets its own summary, so its name is enough.
        other_global_name = self._link_if_other_global(value)
        if other_global_name:
            return other_global_name

        cls: Any = type(value)
        if cls in (property, classmethod, staticmethod):  # these are common, so take a shortcut
            return [cls.__name__, self._describe_state(name, value, max_depth)]

        is_definition = issubclass(cls, (FunctionType, type, ModuleType))
        package = user_package_of(value if is_definition else cls)  # None for a library
        is_other_user_code = package is not None and package != self._package
        if is_other_user_code or issubclass(cls, (StandsFor, PurePath)):
            return self._hash_in_full_later(value)

        if package is None:  # record which library the value comes from
            self._summary.module_names.add(_defining_module_of(value))

        is_in_package = package == self._package
        if issubclass(cls, ModuleType):
            if is_in_package:  # a module that is held as a value may be used in any way
                self._summary.mentioned_globals |= find_all_globals(globals_in(value), self._guards)
            return module_name(globals_in(value))

        if is_in_package and _rewrites_itself(value):
            # Describe the wrapper only by the function inside it and by its class. The rest changes
            # at its first call, which must not change the hash.
            wrapped = self._describe(name, value.__wrapped__, max_depth)
            return wrapped, self._describe(name, type(value), max_depth)

        # The package's functions and classes are described in full, and a library's by name.
        if cls is FunctionType:
            if is_in_package:
                return self._describe_function(value, max_depth)
            return self._describe_library_object(name, value, max_depth)
        if is_definition:
            if is_in_package:
                return self._describe_class(value, max_depth)
            return [str(module_of(value)), value.__qualname__]

        # What remains is an instance of some class.
        if library_name(cls) or is_model(cls) or _is_library_connection(cls):
            return self._hash_in_full_later(value)
        return [
            self._describe(name, cls, max_depth + 1),  # the class is not a further level of nesting
            self._describe_state(name, value, max_depth),
        ]

    def _link_if_other_global(self, value: Any) -> str | None:
        """Return the name of a definition that is another global of the package, and link to it.

        Such a function or class gets a summary of its own.
        """
        variable = defining_global(value)
        if variable is None or variable.package != self._package:
            return None
        if variable.qualified_name == self._variable.qualified_name:
            return None

        self._watch_global(variable)
        self._summary.mentioned_globals[variable.qualified_name] = variable
        return variable.qualified_name

    # --- data -----------------------------------------------------------------------------------

    def _describe_state(self, name: str, value: Any, max_depth: int) -> Any:
        """Convert the contents of an object, without its class, to nested lists to hash.

        Args:
            name: The name of the variable or attribute that holds the object.
            value: The object.
            max_depth: How many more levels of nested objects may be examined.
        """
        cls: Any = type(value)
        if issubclass(cls, _COLLECTIONS):
            return self._describe_collection(name, value, max_depth)

        # Objects that wrap functions.
        if cls is MethodType:
            return self._describe(name, (value.__func__, value.__self__), max_depth)
        if cls is partial:
            return self._describe(name, (value.func, value.args, value.keywords), max_depth)
        if hasattr(cls, "__get__"):  # a descriptor, such as a property
            unwrapped = unwrap_descriptor(value)
            if unwrapped is not value:
                _descriptor_class, *functions = unwrapped
                return [self._describe(name, function, max_depth) for function in functions]

        # Objects whose contents depend on the thread.
        if cls is ContextVar:
            return self._hash_thread_local(partial(value.get, None))
        if issubclass(cls, local):
            return self._hash_thread_local(partial(vars, value))

        # Simple values.
        if issubclass(cls, Enum):
            return self._describe(name, value._value_, max_depth)
        if cls is re.Pattern:
            return [value.pattern, value.flags]
        if cls in SCALARS or cls is range or issubclass(cls, (Number, str)):
            return repr(value)

        # Any other object.
        is_user_object = user_package_of(cls) is not None
        if is_user_object and _is_immutable(cls):  # its attributes are only caches, so skip them
            return self._describe_by_name(name, value, max_depth)
        if is_user_object or cls.__name__ in _RECORD_CLASSES:
            return self._describe_attributes(value, max_depth)
        return self._describe_library_object(name, value, max_depth)

    def _describe_collection(self, name: str, value: Any, max_depth: int) -> Any:
        """Convert a dict, list, set or similar collection to nested lists that can be hashed.

        ``name`` is that of the variable or attribute that holds the collection.
        """
        cls = type(value)
        base: Any = next(builtin for builtin in _COLLECTIONS if issubclass(cls, builtin))
        entries = self._watch_entries(value, base)  # each is ``(key, value)`` or ``(item,)``

        # A dict inside a private global, as in ``_registry["units"]``, is usually a lookup table
        # that the package has built for itself.
        global_name = self._variable.qualified_name.rpartition(".")[2]
        is_inside_private_global = global_name.startswith("_") and name != global_name
        is_lookup_table = base is dict and is_inside_private_global
        if is_lookup_table and cls is defaultdict:
            # Drop the empty entries that merely reading a defaultdict adds, to keep its hash
            # stable.
            entries = [
                (key, item) for key, item in entries if type(item) not in _COLLECTIONS or item
            ]

        items = [[self._describe(name, part, max_depth) for part in entry] for entry in entries]
        # The order of a set differs between processes, and a table may be built from a set.
        has_unstable_order = is_lookup_table or base in (set, frozenset)
        if has_unstable_order:
            items.sort(key=repr)

        return [cls.__name__, items, self._describe_subclass_attributes(value, max_depth)]

    def _describe_subclass_attributes(self, collection: Any, max_depth: int) -> Any:
        """Describe a collection's attributes for hashing, if the user has defined its class."""
        # These two placeholders are part of existing keys, so they must stay as they are.
        if type(collection) in _COLLECTIONS:
            return False
        if user_package_of(type(collection)) is None:
            return ""
        return self._describe_attributes(collection, max_depth)

    def _watch_entries(self, collection: Any, base: Any) -> list[tuple[Any, ...]]:
        """Return the entries of a collection, and add checks that fail if it changes later.

        An entry is ``(key, value)`` for a mapping, and ``(item,)`` otherwise. We leave out
        *overloads* such as ``(Matrix, Matrix): multiply``, because the package registers more of
        those with each module that it imports.

        Args:
            collection: The collection.
            base: The built-in class that it is an instance of, such as `dict`.
        """
        is_mapping = hasattr(base, "keys")
        if is_mapping:
            # Use the methods of the built-in class, since a subclass may override them.
            keys = base.keys(collection)
            values = base.values(collection)
            self._guards.watch_contents(keys)
            self._guards.watch_contents(values)

            pairs = zip(list(keys), list(values), strict=False)
            return [(key, value) for key, value in pairs if not self._is_overload(key, value)]

        is_mutable = base not in (tuple, frozenset)
        if is_mutable:
            self._guards.watch_contents(collection)
        return [(item,) for item in list(collection) if not self._is_overload(item)]

    def _is_overload(self, key: Any, *values: Any) -> bool:
        """Return whether an entry looks like ``(Matrix, Matrix): multiply`` in a dispatch table.

        Entries for the package's own classes and functions are left out of the hash, because such a
        table grows as the package imports more of itself.
        """
        is_signature = type(key) is tuple and key and all(isclass(item) for item in key)
        if not is_signature:
            return False

        # Classes from libraries, such as `int`, have no user package, and are disregarded.
        class_packages = {user_package_of(cls) for cls in key} - {None}
        has_own_classes = class_packages == {self._package}
        has_own_function = all(user_package_of(value) == self._package for value in values)
        return has_own_classes and has_own_function

    def _describe_attributes(self, value: Any, max_depth: int) -> Any:
        """Describe an object's attributes for hashing, and watch them for changes."""
        all_attributes = attributes(value)
        instance_dict = peek_attribute(value, "__dict__", {})
        self._guards.watch_contents(instance_dict.values())
        for slot in all_attributes.keys() - instance_dict.keys():
            self._guards.watch_attribute(value, slot)
        return self._describe_members(all_attributes, max_depth)

    def _describe_members(self, members: Mapping[str, Any], max_depth: int) -> Any:
        """Describe named values for hashing, except for special data such as ``__doc__``."""
        descriptions = []
        for name, value in sorted(members.items()):
            if name.endswith("__") and not _is_method_or_descriptor(value):
                continue
            if type(value) in _NON_TEXT_PRIMITIVES:  # these stand for themselves, so save a call
                descriptions.append((name, value))
            else:
                descriptions.append((name, self._describe(name, value, max_depth)))
        return descriptions

    def _hash_thread_local(self, getter: Callable[[], Any]) -> bytes:
        """Hash a thread-local or context variable, and add a check for later changes.

        ``getter`` returns the current thread's value. The usual check, that a variable still holds
        the same object, does not work if each thread has its own. So this one compares hashes.
        """
        package = self._package

        def summarize_current_value() -> Summary:
            # `summarize` takes a global, so put the value into a made-up namespace.
            namespace = {"value": getter()}
            return summarize(Global(namespace, name="value", module=package))

        initial = summarize_current_value()
        self._guards.expect(lambda: initial.is_equivalent_to(summarize_current_value()), value=True)

        # The value may refer to further globals and objects, which have to be hashed as well.
        self._summary.mentioned_globals |= initial.mentioned_globals
        self._summary.values_to_hash_in_full += initial.values_to_hash_in_full
        return initial.digest

    def _describe_library_object(self, name: str, value: Any, max_depth: int) -> Any:
        """Describe a library's function by its name, and have its other objects hashed in full."""
        if type(value) is Random and not has_seed(value):  # Its state differs in every process.
            self._guards.expect(partial(has_seed, value), value=False)
            return "unseeded"

        is_named = callable(value) and type(peek_attribute(value, "__name__")) is str
        holds_data = type(value) is FunctionType and is_library_closure(value)
        if (is_named and not holds_data) or _has_no_state(type(value)):
            return self._describe_by_name(name, value, max_depth)
        return self._hash_in_full_later(value)

    def _describe_by_name(self, name: str, value: Any, max_depth: int) -> Any:
        """Describe a callable by its name and by what it wraps. Skip all the rest."""
        self._summary.skipped.append((name, value))
        if not callable(value):
            return None
        parts = [peek_attribute(value, attribute) for attribute in _CALLABLE_ATTRIBUTES]
        return [self._describe(name, part, max_depth) for part in parts]

    # --- code -----------------------------------------------------------------------------------

    def _describe_class(self, cls: type, max_depth: int) -> Any:
        """Describe a class for hashing by its name, metaclass, bases and members."""
        self._guards.watch_contents(vars(cls).values())  # notice if a member is replaced later

        # Skip the members that change as the program runs.
        members = {}
        for name, member in list(vars(cls).items()):
            if _is_bookkeeping(cls, name, member):
                self._summary.skipped.append((name, member))
            else:
                members[name] = member

        # Strings and fields may name files or environment variables. For example, pydantic-settings
        # fills the field ``port`` from the variable APP_PORT if the class has
        # ``model_config = {"env_prefix": "APP_"}``.
        self._summary.names_read.update(annotations_of(cls))  # the names of the fields
        for member in members.values():
            if type(member) is str:
                self._summary.strings.add(member)
            elif type(member) is dict:
                self._summary.strings.update(strings_in(member))

        # No variable holds the metaclass and the bases, so they are described without a name.
        classes = (type(cls), *cls.__bases__)
        bases = [self._describe(name="", value=each, max_depth=max_depth) for each in classes]
        return [cls.__qualname__, bases, self._describe_members(members, max_depth)]

    def _describe_function(self, function: FunctionType, max_depth: int) -> Any:
        """Describe a function for hashing, and record the globals and files that it may use."""
        names = _names_in_code(function.__code__)

        # `_describe_code` adds the file names that it finds to the summary's strings.
        earlier_string_count = len(self._summary.strings)
        code_description = self._describe_code(function.__code__, function.__globals__, names)
        has_file_names = len(self._summary.strings) > earlier_string_count

        # A name such as "strftime" shows that a global setting, here the locale, matters.
        self._summary.names_read |= names & global_settings.RELEVANT_NAMES

        uses_environment = not ENVIRONMENT_ACCESSORS.isdisjoint(names)
        if has_file_names or uses_environment or _may_build_paths(function, names):
            # Record whatever may name a file or an environment variable. This analysis is slow.
            analysis = analyze(function.__code__)
            self._summary.strings |= analysis.strings
            self._summary.names_read |= analysis.names_read

        # Record what the function may use outside itself, judging by the names in its code.
        if names:
            self._summary.mentioned_globals |= find_globals(
                function.__globals__, names, self._guards
            )
        if "import_module" in names or "__import__" in names:
            self._summary.has_computed_imports = True

        if "IPython" in sys.modules:  # its ``%autoreload`` replaces code in place
            self._guards.watch_attribute(function, "__code__")

        # The function object also holds values: its defaults, closure variables and attributes.
        values = self._watch_function_values(function, names)
        values_description = self._describe_members(values, max_depth) if values else {}
        return [code_description, values_description]

    def _watch_function_values(self, function: FunctionType, names: set[str]) -> dict[str, Any]:
        """Return a function's attributes, closure variables and defaults, by name.

        This also adds checks that fail if any of them is replaced later. ``names`` holds the names
        that occur in the function's code.
        """
        values = dict(vars(function))
        may_set_own_attribute = function.__name__ in names  # as in ``load.cache = {}``
        if values or may_set_own_attribute:
            self._guards.watch_contents(vars(function).values())

        for name, cell in closure_cells(function).items():
            if name != "__class__":  # Python adds that one for `super`
                values[name] = cell_content(cell)
                self._guards.expect(partial(cell_content, cell), values[name])

        if function.__defaults__:
            values["defaults"] = self._guards.watch_attribute(function, "__defaults__")
        if function.__kwdefaults__:
            values["keywords"] = function.__kwdefaults__
        return values

    def _describe_code(
        self, code: CodeType, namespace: dict[str, Any], names: Collection[str]
    ) -> list[Any]:
        """Describe compiled code for hashing, and record the modules and files that it names.

        ``namespace`` holds the globals of the function that the code belongs to, and ``names``
        holds the names that occur in that function.
        """
        for module in _imported_modules(code):
            self._record_import(module, code, namespace, names)

        description: list[Any] = [code.co_code, code.co_names]
        for constant in _flatten_constants(code):
            if type(constant) is str and may_name_file(constant):
                self._summary.strings.add(constant)

            if type(constant) in PRIMITIVES:
                description.append(constant)
            elif type(constant) is CodeType:  # a nested function
                description.append(self._describe_code(constant, namespace, names))
            elif type(constant) in (tuple, frozenset):
                description.append([len(constant)])  # `_flatten_constants` yields its items later
            else:
                description.append(repr(constant))
        return description

    def _record_import(
        self, module: str, code: CodeType, namespace: dict[str, Any], names: Collection[str]
    ) -> None:
        """Record the modules that an import statement may refer to.

        Args:
            module: The name in the statement, without the leading dots of a relative import.
            code: The code that contains the statement.
            namespace: The globals of that code.
            names: The names that the code may use in the imported module.
        """
        summary = self._summary
        for candidate in _possible_absolute_names(module, importer=module_name(namespace)):
            summary.imports.append(PossibleImport(candidate, names))

        package = module.partition(".")[0]
        summary.module_names.add(package)
        if not package or package == self._package:
            return
        if _is_user_package(package, *sys.path) and _has_absolute_import(code, module):
            summary.imported_user_packages.add(package)


# --- the globals that code mentions -------------------------------------------------------------


class _ModuleQueue:
    """Yields the globals of one module, and then those of each module that is added meanwhile."""

    def __init__(self, first_namespace: dict[str, Any], guards: Guards) -> None:
        self._namespaces = deque([first_namespace])
        self._seen_ids = {id(first_namespace)}
        self._guards = guards

    def __iter__(self) -> Iterator[dict[str, Any]]:
        while self._namespaces:
            yield self._namespaces.popleft()

    def add(self, module: ModuleType, *, held_by: Global) -> None:
        """Queue a module if it is new, and check later that the global still holds it."""
        namespace = globals_in(module)
        if id(namespace) not in self._seen_ids:
            self._seen_ids.add(id(namespace))
            self._guards.expect(partial(read_global, held_by.namespace, held_by.name), module)
            self._namespaces.append(namespace)


def find_imported_globals(
    summary: Summary, sources: PackageSources, guards: Guards
) -> dict[str, Global]:
    """Return the globals that a large package's code gets through imports inside its functions.

    If the imported module is always loaded, we can look at the globals that the code uses in it.
    Other modules are loaded only on demand, so looking at them would make the cache key depend on
    which calls came before. If the code may import such a module, we play safe, and return all of
    the package's globals that look like settings.
    """
    variables: dict[str, Global] = {}
    for module, names in summary.imports:  # with the names that the code may use in the module
        if module in sources.always_loaded_modules:
            global_names = set(names) - _on_demand_submodules(module, names, sources)
            namespace = globals_in(sys.modules.get(module))
            if global_names:
                variables |= find_globals(namespace, global_names, guards)
            else:  # nothing shows which of them the code uses
                variables |= find_all_globals(namespace, guards)

    if _may_import_on_demand(summary, sources):
        for module, name in sources.settings:
            namespace = globals_in(sys.modules.get(module))
            variables[f"{module}.{name}"] = Global(namespace, name, module)
    return variables


def _may_import_on_demand(summary: Summary, sources: PackageSources) -> bool:
    """Return whether a large package's code may import a module that is not always loaded."""
    if summary.has_computed_imports:
        return True

    for module, names in summary.imports:
        if module in sources.on_demand_modules:
            return True
        is_always_loaded = module in sources.always_loaded_modules
        if is_always_loaded and _on_demand_submodules(module, names, sources):
            return True
    return False


def _on_demand_submodules(
    package: str, names: Collection[str], sources: PackageSources
) -> set[str]:
    """Return the names in ``from package import name`` that are modules loaded only on demand."""
    return {name for name in names if f"{package}.{name}" in sources.on_demand_modules}


def find_all_globals(namespace: dict[str, Any], guards: Guards) -> dict[str, Global]:
    """Return all globals of a module, by qualified names such as "shop.config.RATE".

    If a global is another module of the user's, we take the globals of that module instead.
    ``guards`` receives checks that fail if a module later gains a global, or is replaced.
    """
    variables = {}
    modules = _ModuleQueue(namespace, guards)
    for module_globals in modules:
        guards.watch_contents(module_globals)
        module = module_name(module_globals)

        ordinary_names = [name for name in list(module_globals) if not name.endswith("__")]
        for name in ordinary_names:
            variable = Global(module_globals, name, module)
            value = _read_and_watch_if_lazy(module_globals, name, guards)
            if _is_user_module(value):
                modules.add(value, held_by=variable)
            else:
                variables[f"{module}.{name}"] = variable
    return variables


def find_globals(
    namespace: dict[str, Any], names: Collection[str], guards: Guards
) -> dict[str, Global]:
    """Return the global variables that a function may read, by their qualified names.

    The search continues into the user's modules that the function mentions. For example, code with
    the names "config" and "RATE" may read ``config.RATE``.

    Args:
        namespace: The function's globals.
        names: The names that occur in the function's code.
        guards: Receives checks that fail if one of those modules is replaced later.
    """
    variables = {}
    modules = _ModuleQueue(namespace, guards)
    for module_globals in modules:
        module = module_name(module_globals)
        is_own_module = module_globals is namespace
        may_read_all = _may_read_all_of(module_globals, names, is_own_module=is_own_module)

        readable = _readable_globals(module_globals, names, guards, may_read_all=may_read_all)
        for name, value in readable:
            variable = Global(module_globals, name, module)
            if not _is_user_module(value):
                variables[f"{module}.{name}"] = variable
            elif name in names:
                modules.add(value, held_by=variable)
    return variables


def _is_user_module(value: Any) -> bool:
    return issubclass(type(value), ModuleType) and user_package_of(value) is not None


def _may_read_all_of(
    namespace: dict[str, Any], names: Collection[str], *, is_own_module: bool
) -> bool:
    """Return whether code with these names may read even the globals that it does not name."""
    if is_own_module:
        return "globals" in names

    # The code may pass the other module on, or compute the names to read in it.
    mentions_no_global = namespace.keys().isdisjoint(names)
    return mentions_no_global or not _COMPUTED_ACCESS.isdisjoint(names)


def _readable_globals(
    namespace: dict[str, Any], names: Collection[str], guards: Guards, *, may_read_all: bool
) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each global in one module that a function may read.

    Args:
        namespace: The module's globals.
        names: The names that occur in the function's code.
        guards: Receives a check that fails if the function could read a newly added global.
        may_read_all: Whether it may read globals that it does not name, as through ``globals()``.
    """
    if may_read_all:
        guards.watch_contents(namespace)
        candidates = list(namespace)
    else:  # the names that are globals, or will be after a ``lazy import``
        candidates = [
            name for name in names if name in namespace or pending_import_of(namespace, name)
        ]

    is_package = "__path__" in namespace
    for name in candidates:
        if name.endswith("__"):  # such as ``__doc__``
            continue

        # A package exports very many functions, so take only those that the code names.
        value = _read_and_watch_if_lazy(namespace, name, guards)
        is_unused_export = is_package and callable(value) and name not in names
        if not is_unused_export:
            yield name, value


def _read_and_watch_if_lazy(namespace: dict[str, Any], name: str, guards: Guards) -> Any:
    """Return a global's value. For a ``lazy import``, check later that it still gives that."""
    value = namespace.get(name)
    if is_lazy(value) or pending_import_of(namespace, name):
        value = look_through(value)
        guards.expect(partial(read_global, namespace, name), value)
    return value


# --- heuristics ---------------------------------------------------------------------------------


@lru_cache(MAX_MODULES)
def is_cache_name(name: str) -> bool:
    return bool(_CACHE_NAME.fullmatch(name))


def _defining_module_of(value: Any) -> str:
    """Return the name of a module, or of the module that defines a value or its class."""
    if namespace := globals_in(value):
        return module_name(namespace)
    is_definition = issubclass(type(value), (FunctionType, BuiltinFunctionType, type))
    return str(module_of(value if is_definition else type(value)))


def _rewrites_itself(value: Any) -> bool:
    """Return whether a value is a NetworkX wrapper, which replaces its code at its first call."""
    cls = type(value)
    is_argmap = cls is FunctionType and "__argmap__" in vars(value)
    return is_argmap or cls.__name__ == "_dispatchable"


def _possible_absolute_names(module: str, importer: str) -> Iterator[str]:
    """Yield the modules that an import may mean, if we do not know how many leading dots it has.

    In the importer "a.b", the name "utils" may mean "utils", "a.utils" or "a.b.utils".
    """
    importer_parts = importer.split(".")
    for length in range(len(importer_parts) + 1):
        # ``module`` is empty for ``from . import utils``, which would leave a final dot.
        yield ".".join([*importer_parts[:length], module]).rstrip(".")


def _is_bookkeeping(cls: type, name: str, member: Any) -> bool:
    """Guess whether a class member is a counter or a cache, rather than a setting.

    A counter or a cache changes as the program runs, so it must stay out of the hash. Classes of
    immutable objects, such as SymPy's symbols, often use one to number or reuse their instances.
    """
    if name == "__hash__":
        # A generated hash method may hold a random value that differs between processes.
        return is_generated_member(cls, name, member)

    is_plain_data = type(member) in PRIMITIVES or type(member) in _COLLECTIONS
    if is_plain_data:
        if not name.startswith("_"):
            return False  # public data is a setting
        has_immutable_instances = _is_immutable(cls) or issubclass(cls, Enum)
        is_named_like_counter = bool(_COUNTER_NAME.fullmatch(name))  # such as "_count"
        return has_immutable_instances or is_named_like_counter

    is_special_dict = issubclass(type(member), dict)  # such as an LRU cache of instances
    return is_special_dict and _is_immutable(cls)


def _is_method_or_descriptor(value: Any) -> bool:
    return callable(value) or hasattr(type(value), "__get__")


def _is_library_connection(cls: type) -> bool:
    """Return whether a class is a library's connection, even one that poses as a collection."""
    return user_package_of(cls) is None and is_connection_class(cls)


def _has_no_state(cls: type) -> bool:
    """Return whether a library's objects are only markers, locks, sort keys or parts of classes."""
    is_internal_helper = cls.__name__ in ("_abc_data", "KeyWrapper") or hasattr(cls, "__get__")
    is_from_python = is_stdlib_class(cls) and cls is not FunctionType
    return cls is object or only_logs_or_schedules(cls) or (is_internal_helper and is_from_python)


def _is_immutable(cls: type) -> bool:
    """Return whether ``__new__`` fully builds the objects, so later attributes are only caches."""
    return hasattr(cls, "__getnewargs__")


@lru_cache(MAX_MODULES)
def _is_user_package(name: str, *search_path: str) -> bool:
    """Cache `is_user_package`, separately for each value of `sys.path`."""
    return is_user_package(name)


def _has_absolute_import(code: CodeType, module: str) -> bool:
    """Return whether code imports a module by its absolute name. This takes a costly analysis."""
    statements = analyze(code).imports
    return any(statement.module == module and statement.level == 0 for statement in statements)


def _names_in_code(code: CodeType) -> set[str]:
    """Return the names of the globals and attributes in some code and in its nested functions."""
    names = set(code.co_names)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            names |= _names_in_code(constant)
    return names


def _flatten_constants(code: CodeType) -> Iterator[Any]:
    """Yield the constants of some code, followed by the items of any tuples and sets among them."""
    queue = deque(code.co_consts)
    while queue:
        constant = queue.popleft()
        yield constant

        if type(constant) is tuple:
            queue.extend(constant)
        elif type(constant) is frozenset:
            queue.extend(sorted(constant, key=repr))  # its own order differs between processes


def _imported_modules(code: CodeType) -> Iterator[str]:
    """Yield the module named in each import statement of some code, without leading dots."""
    # Each instruction is two bytes. Searching them directly is much quicker than using `dis`.
    opcodes = code.co_code[::2]
    operands = code.co_code[1::2]

    position = opcodes.find(_IMPORT_OPCODE, 1)
    while position != -1:
        operand = operands[position]
        if opcodes[position - 1] == dis.EXTENDED_ARG:  # that supplies the operand's high byte
            operand += 256 * operands[position - 1]
        yield code.co_names[operand >> _IMPORT_FLAG_BITS]
        position = opcodes.find(_IMPORT_OPCODE, position + 1)


def _may_build_paths(function: FunctionType, names: Collection[str]) -> bool:
    """Return whether a function may build a path from strings that do not look like file names.

    ``names`` holds the names that occur in the function's code.
    """
    if any(name in names for name in ("__file__", "path", "Path")):
        return True
    if any(issubclass(type(function.__globals__.get(name)), PurePath) for name in names):
        return True

    strings = [constant for constant in function.__code__.co_consts if type(constant) is str]
    return any(text.isidentifier() and os_path.isdir(text) for text in strings)
