"""Hashes the value of a variable that a cached function reads, and watches it for later changes.

A `VariableHasher` hashes as much as it can, and lists the parts that it has to leave out. The
caller then decides whether the function can still be cached.
"""

from __future__ import annotations

import io
import os
import re
import sys
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Collection
from datetime import timezone
from enum import Enum
from functools import partial
from itertools import repeat
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import is_user_code, portable_directories, portable_path
from tiercluster.memoize.code.pythons import SENTINEL
from tiercluster.memoize.hashing import secrets
from tiercluster.memoize.hashing.cache_attributes import AttributeRole
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.hashing.clients import Settings
from tiercluster.memoize.hashing.columns import MIN_ROWS, PRIMITIVES, serialize_quickly
from tiercluster.memoize.hashing.constants import DECLARED_CONSTANTS, Constant
from tiercluster.memoize.hashing.fingerprints import (
    HashBy,
    Hasher,
    OwnedBy,
    Scope,
    TooLarge,
    only_logs_or_schedules,
)
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.hashing.states import State, has_base, is_proxy, is_record, is_stdlib_class
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import slashed, spellings_of
from tiercluster.values.classes import has_instance_dict, native_base
from tiercluster.values.library_shapes import library_name

from .guards import Guards
from .variables import CONTAINERS, defining_global

MAX_PARTLY_SEEN: Final = 1000  # objects in a library's callable that cannot be hashed completely

# In a global, these only report on a computation or stop it. As arguments they may carry its data.
_REPORTING_CLASSES = (
    r"(structlog|loguru|tqdm|prometheus_client|opentelemetry|statsd)\..*"
    r"|rich\.(console|progress)\..*|(asyncio\.locks|multiprocessing\.synchronize)\..*"
    r"|threading\.Event|tiercluster\.contrib\..*"
)
# Native classes with no state that can change, apart from the objects that they refer to.
_IMMUTABLE_BASES = PRIMITIVES | {
    object,
    SENTINEL,
    SimpleNamespace,
    tuple,
    frozenset,
    range,
    slice,
    timezone,
    re.Pattern,
    partial,
    MethodType,
    BuiltinFunctionType,
}


class VariableHasher(Hasher):
    """Hashes the value of one variable, and collects guards that detect later changes.

    Attributes:
        omissions: The classes of the parts that are not in the hash, each with the reason.
        guards: While these pass, the hash stays the same, unless ``needs_rehashing`` is set.
        needs_rehashing: Whether the value can change without failing a guard, as an array can.
        has_constant: Whether the value contains something that was declared with `constant`.
    """

    has_constant = False
    _is_library_callable = False  # refers to the value as a whole

    def __init__(
        self,
        labels: Labels,
        hash_by: HashBy,
        checkout: str,
        is_strict: bool,
        large_packages: Collection[str] = (),
        scope: Scope = Hasher.scope,
    ) -> None:
        """Create a hasher for one variable.

        Args:
            labels: Gives a unique name to each function and class in the value.
            hash_by: The user's rules for hashing some classes.
            checkout: The project's directory, if any.
            is_strict: Raise TypeError if a part cannot be hashed, instead of leaving the part out.
            large_packages: The user's packages whose functions are hashed only by name.
            scope: The cached function's name and its ``untracked`` option.
        """
        super().__init__(labels, hash_by, checkout)
        self.scope = scope
        self._is_strict = is_strict
        self._large_packages = large_packages
        self._credentials = secrets.credential_variables()

        # Primitives are normally hashed as they are. Strings are an exception, because a path in
        # the project or the home directory is made relative, so that colleagues share results.
        self._primitive_types = PRIMITIVES - {str}
        self._relative_path_roots = tuple(
            spelling
            for directory in portable_directories(checkout)
            for spelling in spellings_of(directory.removesuffix("/"))
        )
        self._reset()

    def _reset(self) -> None:
        self.omissions: dict[type, str] = {}
        self.guards = Guards()
        self.needs_rehashing = False

    def fingerprint(self, value: Any) -> Fingerprint:
        """Return the hashes of a value.

        If a part cannot be hashed, a strict hasher raises TypeError. Otherwise the part is left
        out, and listed in ``omissions``.
        """
        try:
            fingerprint = super().fingerprint(self._mask_credential(value))
        except TypeError as error:
            self._reset()  # discard what the failed attempt has collected
            if not self._tolerate_error(error, value):
                raise
            # The value as a whole is unhashable, so hash only its class.
            self.definitions.clear()
            self.paths.clear()
            digest = digest_of(["unseen", self.describe_any_class(type(value))])
            return Fingerprint(digest, digest)

        # The value may hold caches, such as its cached properties. If a cache cannot be hashed, the
        # base class returns the error instead of raising it.
        cache_error = fingerprint.hashing_error
        if cache_error and not self._tolerate_error(TypeError(cache_error), value):
            raise TypeError(cache_error)
        if fingerprint.cache_entries:
            # Our quick checks for changes cannot see into those caches, so hash at each call.
            self.needs_rehashing = True

        return fingerprint._replace(hashing_error="")  # any such error has been dealt with

    def _walk(self, value: Any) -> bytes:
        self._reset()
        cls: type = type(value)
        self._is_library_callable = (
            callable(value) and not is_user_code(cls) and not is_stdlib_class(cls)
        )
        digest = super()._walk(value)
        self._check_size()
        return digest

    # --- what cannot be hashed ------------------------------------------------------------------

    def _tolerate_error(self, error: Exception, value: Any) -> bool:
        """Return whether to skip a value that cannot be hashed, and record the reason."""
        if super()._tolerate_error(error, value):
            return True

        # If the value is inside a connection or the like, report that object instead.
        connection = self._context.possible_connection
        unhashable = value if connection is None else connection
        first_line = str(error).partition("\n")[0]
        self.omissions.setdefault(type(unhashable), first_line or type(error).__name__)
        return not self._is_strict

    def _check_size(self) -> None:
        """Raise `TooLarge` for a library's callable that is large and only partly hashable.

        Such a callable is normally hashed by its readable parts. But one as large as a registry of
        units takes seconds at each call, and changes with each use.
        """
        if not self.omissions or not self._is_library_callable:
            return
        if self._graph.object_count > MAX_PARTLY_SEEN and not self.has_tensors:
            raise TooLarge(next(iter(self.omissions.values())))

    # --- credentials ----------------------------------------------------------------------------

    def _describe_items(self, items: Collection[Any], max_depth: int) -> list[Any]:
        if self._credentials and len(items) < MIN_ROWS:
            items = [self._mask_credential(item) for item in items]
        return super()._describe_items(items, max_depth)

    def _mask_secrets(self, attributes: dict[str, Any]) -> dict[str, Any]:
        """Return the attributes with credentials masked, except inside nested dicts.

        Guards need the original dicts, so `_describe_items` masks their contents instead.
        """
        return {name: self._mask_credential(value) for name, value in attributes.items()}

    def _mask_credential(self, value: Any) -> Any:
        if self._credentials and type(value) is str:
            return secrets.masked(value, self._credentials, self.secrets)
        return value

    # --- paths in the checkout or the home directory, which must hash alike for everyone --------

    def describe(self, value: Any, max_depth: int) -> Any:
        if type(value) is str and not (id(value) in DECLARED_CONSTANTS and self.trusts_constants):
            return self._make_relative(value)
        return super().describe(value, max_depth)

    def _make_relative(self, text: str) -> str:
        """Return a string to hash, made relative if it is in the checkout or the home directory."""
        relative_path = portable_path(text, self._checkout)
        if relative_path is text:
            return text
        self.paths.append(slashed(text))  # it was probably built from ``__file__`` or ``~``
        return f"\0in the checkout{relative_path}"

    def _hash_primitives(self, primitives: list[Any], classes: set[type]) -> bytes:
        """Hash many primitive values at once, with the paths in the checkout made relative."""
        if str in classes:
            # Hot path: a column can have millions of strings, so search them in C.
            texts = primitives if len(classes) == 1 else filter(str.__instancecheck__, primitives)
            if any(map(str.startswith, texts, repeat(self._relative_path_roots))):
                primitives = [
                    self._make_relative(primitive) if type(primitive) is str else primitive
                    for primitive in primitives
                ]
        return super()._hash_primitives(primitives, classes)

    def _accept_plain_rows(self, rows: list[Any], containers: list[Any]) -> bool:
        """Return whether rows can be hashed in bulk: they must hold no path to make relative."""
        if self._relative_path_roots:
            serialized_rows = serialize_quickly(rows)
            for prefix in self._relative_path_roots:
                if prefix.encode(errors="surrogatepass") in serialized_rows:
                    return False

        self._watch_builtin_containers(containers)
        return True

    # --- code -----------------------------------------------------------------------------------

    def _describe_code(self, value: Any, max_depth: int) -> list[Any] | None:
        """Describe code. A large package's function is described by name, without decorators."""
        if self._large_packages and not issubclass(type(value), type):
            variable = defining_global(value)
            if variable and variable.package in self._large_packages:
                symbol = Symbol(SymbolKind.FUNCTION, variable.qualified_name)
                return ["function", self._add_definition(value, symbol)]
        return super()._describe_code(value, max_depth)

    def _find_hash_by_class(self, value: Any) -> type | None:
        """Return the matching class in ``hash_by``, but None for code, which no rule may hide.

        A rule for all callables is meant for arguments.
        """
        is_code = issubclass(type(value), FunctionType | MethodType | type | ModuleType | StandsFor)
        return None if is_code else super()._find_hash_by_class(value)

    def _class_identity(self, cls: type) -> list[str | None]:
        return []  # the class's code is in the key, and identifies it

    # --- objects --------------------------------------------------------------------------------

    def _describe_object(self, value: Any, max_depth: int) -> Any:
        """Describe an object for hashing, and arrange for later changes of it to be noticed.

        Where possible, we add quick checks that watch the object's attributes. An object that
        cannot be watched has to be hashed again at each call.
        """
        cls: Any = type(value)
        if self._is_irrelevant_to_result(value):
            # The state of a lock or a logger does not matter. Its class does, if the user wrote it.
            class_description = self.describe_any_class(cls) if is_user_code(cls) else False
            return ["inert", class_description]

        # An object that exists only once in a library is identified by its name.
        singleton_name = "os.environ" if value is os.environ else self._singleton_name(value)
        if singleton_name:
            return ["imported", singleton_name]

        is_immutable = issubclass(cls, Enum | os.PathLike | StandsFor) and not is_user_code(cls)
        if is_immutable or self.needs_rehashing:
            is_watched = True  # it needs no guards
        else:
            is_watched = self._watch_attributes(value)

        description = super()._describe_object(value, max_depth)

        # The base class may put the object off until later. It then returns ["number", n], with the
        # object's serial number, instead of a description of its contents.
        is_only_queued = description[0] == "number"
        if is_only_queued:
            return description  # this method runs again when the object's turn comes

        if not is_watched or is_proxy(cls):  # a proxy's real state is in some other object
            self._handle_unwatchable_part()
        return description

    def _is_irrelevant_to_result(self, value: Any) -> bool:
        """Return whether an object is a cache client, a logger, a lock or the like."""
        is_cache_client = issubclass(type(value), StandsFor)
        if is_cache_client and not self._is_strict:
            return True

        # A lock inside another object may show that this object is a connection, so it matters.
        is_inside_possible_connection = self._context.possible_connection is not None
        return not is_inside_possible_connection and _cannot_affect_result(value)

    def _describe_table(self, name: str, value: Any, max_depth: int) -> Any:
        """Describe an array or a table, whose class is called ``name``, for hashing.

        Such data can change in place, so it is hashed again at each call. That includes read-only
        data, since another view of the same memory may be writable.
        """
        self.needs_rehashing = True
        return super()._describe_table(name, value, max_depth)

    def _sentinel_state(self, value: Any) -> State:
        """Describe a marker object by a label, which tells it from other markers of its class."""
        if self._is_strict and type(value) in (object, SENTINEL):
            return super()._sentinel_state(value)
        symbol = self._labels.label_for(value, Symbol(SymbolKind.OTHER, type(value).__name__))
        return State({}, (str(symbol),), is_read_directly=True)

    def _keeps_caches_inline(self) -> bool:
        """Return whether to hash an object's caches like its other attributes.

        That is done for all objects but those of libraries, because guards can then cover them.
        """
        return self._context.owned_by is not OwnedBy.LIBRARY

    # --- guards ---------------------------------------------------------------------------------

    def _describe_by_type(self, value: Any, max_depth: int) -> Any:
        if type(value) in CONTAINERS and not self.needs_rehashing:
            self._watch_container(value)
        return super()._describe_by_type(value, max_depth)

    def _describe_constant(self, value: Any, constant: Constant) -> list[Any]:
        self.has_constant = True
        self.guards.expect(partial(DECLARED_CONSTANTS.get, id(value)), constant)
        if constant.environment_variables:  # these may change at any time
            self.needs_rehashing = True
        return super()._describe_constant(value, constant)

    def _read_client_settings(self, client: Any) -> Settings:
        settings = super()._read_client_settings(client)
        self.guards.expect(settings.is_current, value=True)
        return settings

    def _read_state(self, value: Any) -> State:
        self._check_size()
        state = super()._read_state(value)
        if not state.is_read_directly:
            self._handle_unwatchable_part()
        return state

    def _defer_cache(self, name: str, role: AttributeRole, value: Any) -> None:
        if type(value) in CONTAINERS:
            self._watch_container(value)
        super()._defer_cache(name, role, value)

    def _record_bulk_values(self, group: list[Any]) -> None:
        """Arrange for later changes of many values of one class to be noticed.

        For containers and plain data objects, we add quick checks of their contents. Those checks
        cannot see into an array, so then the whole variable is hashed again at each call. Other
        values, such as numbers, cannot change.
        """
        if self.needs_rehashing:
            return  # the variable is hashed at each call anyway

        cls: type = type(group[0])
        if cls in (list, set, dict):
            self._watch_builtin_containers(group)
        elif cls in CONTAINERS:  # such as an `OrderedDict`, which needs further checks
            for container in group:
                self._watch_container(container)
        elif library_name(cls) == "numpy.ndarray":
            self._require_rehashing()
        elif is_record(cls):  # a plain data object, such as a dataclass
            self._watch_records(group)

    def _watch_records(self, records: list[Any]) -> None:
        """Watch the attributes of plain data objects, until one turns out to be unwatchable."""
        for record in records:
            can_be_watched = self._watch_attributes(record)
            if not can_be_watched:
                self._handle_unwatchable_part()
                return

    def _watch_builtin_containers(self, containers: list[Any]) -> None:
        """Watch the items of many plain lists, sets and dicts at once."""
        if not self.needs_rehashing:
            # Hot path: a table can have millions of rows, so the loops run in C.
            dicts = filter(dict.__instancecheck__, containers)
            self.guards.watch_contents(*containers, *map(dict.values, dicts))

    def _watch_container(self, container: Any) -> None:
        self.guards.watch_contents(container)
        if isinstance(container, dict):
            self.guards.watch_contents(container.values())
        if type(container) is OrderedDict:
            self.guards.watch_contents(vars(container))
        if isinstance(container, defaultdict):
            self.guards.watch_attribute(container, "default_factory")

    def _watch_attributes(self, value: Any) -> bool:
        """Add quick checks that will notice a change of an object's class or attributes.

        Returns:
            Whether every change of the object will be noticed. The checks look only at its
            ``__dict__``, so they miss state in slots, in native code or in a `threading.local`.
        """
        cls: type = type(value)
        if cls in CONTAINERS:
            return True  # `_watch_container` covers a plain list, dict or the like

        has_native_state = native_base(cls) not in _IMMUTABLE_BASES
        if has_native_state:
            return False
        has_slots = any(vars(base).get("__slots__") for base in cls.__mro__)
        if has_slots:
            return False

        self.guards.expect(partial(type, value), cls)  # ``__class__`` can be assigned
        if not has_instance_dict(cls):
            return True  # it has no attributes that could change

        attributes = self.guards.watch_attribute(value, "__dict__")
        self._watch_container(attributes)
        has_thread_local_state = threading.local in map(type, attributes.values())
        return not has_thread_local_state

    def _require_rehashing(self) -> None:
        self.needs_rehashing = True

    def _handle_unwatchable_part(self) -> None:
        """Have the value hashed again at each call, unless this part is a decorator's option."""
        if self._context.owned_by is not OwnedBy.DECORATOR:
            self.needs_rehashing = True


class UnguardedHasher(VariableHasher):
    """Hashes a value like `VariableHasher`, but saves the time of collecting guards."""

    def _reset(self) -> None:
        super()._reset()
        self.needs_rehashing = True


def _cannot_affect_result(value: Any) -> bool:
    """Return whether an object only reports on or schedules work, as log files and locks do."""
    if value is sys.stdout or value is sys.stderr:
        return True
    cls: type = type(value)
    if cls in (io.TextIOWrapper, io.BufferedWriter):
        return not value.closed and not value.readable()
    return only_logs_or_schedules(cls) or has_base(cls, _REPORTING_CLASSES)
