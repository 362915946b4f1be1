"""Hashes values for cache keys, by first *describing* each value as nested lists of primitives.

The hash of a value is its *fingerprint*. Two values have the same fingerprint only if code could
not tell them apart; otherwise a call could get the result of another. A value has the same
fingerprint in every process; otherwise processes would miss each other's results and invalidations.
A value for which this cannot be guaranteed is refused with TypeError.

A fingerprint covers types, the order of a dict, time zones and every attribute. It ignores the
order of a set, which Python does not keep stable, and whether two equal values are one object if
they are hashed by value, as tuples are. Built-in types, code, arrays and tables have rules of their
own. Any other object is described by its state, as `states` reads it.

Code and files appear only by name here. A `Hasher` collects them, so that `reach` and `inputs`
can add their contents. See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import io
import logging
import os
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextvars import ContextVar, copy_context
from dataclasses import is_dataclass
from enum import Enum, Flag, auto
from functools import cache, lru_cache, partial
from itertools import compress, count, filterfalse, repeat
from operator import contains, length_hint, ne
from pathlib import Path, PurePath, PureWindowsPath
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    CodeType,
    FunctionType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any, Final, NamedTuple

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.patching import unpatched
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import (
    class_identity,
    globals_in,
    is_user_code,
    module_name,
    portable_path,
)
from tiercluster.memoize.code.pythons import SENTINEL
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import POSIX_NAMES, slashed
from tiercluster.values.classes import (
    ALIAS,
    MAX_CLASSES,
    attributes,
    class_named,
    has_instance_dict,
    module_of,
    package_of,
    register_if_copied,
)
from tiercluster.values.digests import remembered
from tiercluster.values.library_shapes import library_name, library_shape
from tiercluster.values.shape_registry import registered_shape

from . import callables, columns
from .cache_attributes import AttributeRole, cache_roles, is_written, refine_role
from .changes import CacheEntry, Fingerprint, ObjectSnapshot, StreamPosition, find_fill
from .clients import Settings, holds_headers, may_be_client
from .columns import BUILT_IN_TYPES, MIN_ROWS, PRIMITIVES, SCALARS, Column, Nesting
from .constants import DECLARED_CONSTANTS, Constant, has_constant
from .iterators import apply_rule
from .labels import Labels
from .models import is_model, is_torch_module, model_state, with_sorted_indices
from .references import DataPath, data_path_in, possible_references, variables_in
from .secrets import masked_attributes, may_hold_secret
from .set_order import SetSorter
from .stand_ins import StandsFor
from .states import (
    State,
    find_singletons,
    has_base,
    is_compared_by_identity,
    is_named_sentinel,
    is_record,
    is_sentinel_class,
    is_stdlib_class,
    peek_attribute,
    spoofs_class,
    state_of,
    states_of_records,
    without_wraps_metadata,
)
from .type_hints import TYPING_MODULES, type_structure

# The ``hash_by`` option: for each class, a function that returns a substitute to hash instead.
HashBy = Mapping[type[Any], Callable[[Any], Any]]

MAX_DEPTH: Final = 50  # limits the recursion; deeper objects wait in a queue
MAX_OBJECTS: Final = 200_000  # limits that queue for one value; this many take a few seconds
MAX_PATHS: Final = 10_000  # the most files that the library objects in one value may name
MAX_INLINE: Final = 16  # a container of this many primitives is described anew at each occurrence
LRU_CACHE_WRAPPER: Final[type] = type(cache(len))  # what `functools.lru_cache` returns

_PICKLE_PROTOCOL = 4
_WHOLE_ATTRIBUTE = ()  # the `_DeferredEntry.key` of a cache that is not a dict of results
_INLINE_CONTAINERS = frozenset((tuple, list, dict, set))
_DICT_TYPES = (dict, OrderedDict, defaultdict)
_METHOD_DESCRIPTORS = (MethodDescriptorType, WrapperDescriptorType, ClassMethodDescriptorType)
_TYPE_HINT_MODULES = (*TYPING_MODULES, "types")
_UUID = lazy_pattern(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# Classes whose objects report on a computation or schedule it, and do not change its result.
_INERT_CLASSES = (
    r"logging\.(Logger|LoggerAdapter|Handler)|(structlog|loguru)\..*Logger\w*"
    r"|_thread\.(lock|RLock)|threading\.(_RLock|Semaphore|Condition|Barrier)"
    r"|asyncio\.locks\.(Lock|Semaphore)|concurrent\.futures\._base\.Executor"
    r"|multiprocessing\.pool\.Pool|joblib\.parallel\.Parallel"
)


class Scope(NamedTuple):
    """The cached function for whose key a value is described.

    Attributes:
        function: Its name. The cookies that this function has received are left out.
        untracked: Its option of that name. An entry ``Class.attribute`` leaves that attribute out.
    """

    function: str = ""
    untracked: frozenset[str] = frozenset()


class TooLarge(TypeError):
    """A value is too large to hash. No single part is the cause, so none can be left out."""


class OwnedBy(Enum):
    """The kind of object that contains the value that is being described."""

    USER = auto()  # the user's own data
    LIBRARY = auto()  # a library's object, whose strings may name files or environment variables
    # A library's decorator object, whose unhashable parts are only its internals.
    DECORATOR = auto()


class _Context(NamedTuple):
    """Where the value that is being described was found.

    Attributes:
        owned_by: The kind of object that contains the value.
        possible_connection: The outermost enclosing library object that is compared by identity, if
            any. If it contains something unhashable, such as a socket, it counts as a connection,
            and is not hashed by its state.
    """

    owned_by: OwnedBy = OwnedBy.USER
    possible_connection: Any = None


_IN_USER_DATA = _Context()


class _Connection(NamedTuple):
    """A connection or a similar library object, and the error from hashing a part of it."""

    value: Any
    error: Exception


class _DeferredEntry(NamedTuple):
    """An entry of an object's internal cache, which is hashed after the object itself.

    Attributes:
        object_index: How many objects the walk had visited, including the one with the cache.
        attribute: The name of the attribute that holds the cache.
        key: ``(key,)`` for an item of a dict, and ``()`` if the attribute is the cached value.
    """

    object_index: int
    attribute: str
    key: tuple[Any, ...]
    role: AttributeRole
    value: Any
    context: _Context

    def id_within(self, owner_digest: bytes, key_digest: bytes) -> bytes:
        """Identify this entry by the hash of the value that contains it, and by its place there."""
        return digest_of([owner_digest, self.object_index, self.attribute, key_digest])


class _HashedCaches:
    """The hashes of all entries in the internal caches of one value's objects."""

    def __init__(self) -> None:
        self.all_entries: dict[bytes, CacheEntry] = {}  # by the id of the entry
        self.entries_in_key: list[list[bytes]] = []  # pairs of an id and a hash
        self.first_error: str | None = None  # why one of the latter could not be hashed

    def include_in_key(self, entry_id: bytes, fingerprint: Fingerprint) -> None:
        """Make the key depend on the current value of an entry."""
        self.entries_in_key.append([entry_id, fingerprint.digest])
        self.first_error = self.first_error or fingerprint.hashing_error

    def include_initial_value(self, entry_id: bytes, initial_digest: bytes | None) -> None:
        """Make the key depend on an entry's value from before it was filled, if it had one.

        An example of such a value is ``_is_loaded = False``.
        """
        if initial_digest:
            self.entries_in_key.append([entry_id, initial_digest])


class _Graph:
    """The state of the walk through one value, in which each object is described only once.

    An object is usually represented by the hash of its state. But an object that is compared by
    identity, contains itself or lies too deep is represented by a number, and is described later.
    The numbers follow the order of the walk, so they are the same in every process.
    """

    def __init__(self) -> None:
        """Start a walk through a value and the objects nested in it, with none visited yet."""
        # What has been described so far, by the id of the object or class.
        self.descriptions: dict[int, list[Any]] = {}
        self.class_descriptions: dict[int, list[Any]] = {}
        self.kept_alive: list[Any] = []  # so that no other object can reuse one of those ids
        self.in_progress: set[int] = set()  # the ids of the enclosing objects, to detect cycles
        self.object_count = 0  # how many objects with attributes have been visited

        # Some objects, such as those in a cycle, get a serial number now and a description later.
        self.numbered: list[Any] = []  # the index is the serial number
        self.queue: deque[tuple[Any, _Context]] = deque()  # numbered, but not yet described
        self.taken_from_queue: Any = None  # the object from the queue that is being described

        # These only avoid repeated work.
        self.set_sorter = SetSorter()
        self.singleton_names: dict[type, dict[int, str]] = {}
        self.strings_naming_nothing: set[str] = set()  # neither a file nor an environment variable

        # The internal caches of objects, such as cached properties, are hashed after the walk.
        self.deferred_cache_entries: list[_DeferredEntry] = []

        # Where each object with an internal cache first occurs, and where it occurs again. A
        # position is the value that ``object_count`` had at that point of the walk.
        self.first_positions_by_id: dict[int, int] = {}
        self.repeats_of_objects_with_caches: list[tuple[int, int]] = []  # (repeat, first position)

        # Further findings, which are returned with the hash.
        self.mutable_objects: list[Any] = []  # lists, dicts and the like, once for each occurrence
        self.user_objects: list[ObjectSnapshot] = []  # to name a changed attribute in a warning
        self.stream_positions: list[StreamPosition] = []  # of each `BytesIO` and `StringIO`
        self.sparse_matrix_digests: list[bytes] = []  # of each SciPy matrix, in its present order
        self.environment: list[tuple[str, str | None]] = []  # the variables that the value names

    def enqueue(self, value: Any, context: _Context) -> list[Any]:
        """Queue an object to be described later, and return the number that represents it."""
        if len(self.numbered) >= MAX_OBJECTS:
            raise TooLarge(f"it consists of more than {MAX_OBJECTS:,} objects")

        reference = ["number", len(self.numbered)]
        self.descriptions[id(value)] = reference
        self.numbered.append(value)
        self.queue.append((value, context))
        return reference

    def record_if_has_caches(self, value_id: int, first_position: int) -> None:
        """Remember where an object first occurs, if it or a part of it has an internal cache."""
        # The caches are listed in the order of the walk, and the object has just been described.
        latest_cache = self.deferred_cache_entries[-1]
        if latest_cache.object_index > first_position:
            self.first_positions_by_id[value_id] = first_position

    def record_repeat_with_caches(self, value_id: int) -> None:
        """Record that an object with an internal cache, such as a cached property, occurs again.

        Descriptions omit such caches. If ``a`` and ``b`` differ only in a cached property, then
        ``[a, a]`` and ``[a, b]`` get the same description. This record tells the two lists apart.
        """
        first_position = self.first_positions_by_id[value_id]
        self.repeats_of_objects_with_caches.append((self.object_count, first_position))


class _SharingTracker:
    """Detects that the same mutable object occurs more than once in the arguments of a call.

    Code can tell ``f(a, a)`` from ``f(a, a.copy())``, so the two calls need different keys.
    """

    def __init__(self) -> None:
        self._occurrences: list[Any] = []
        self._first_index_by_id: dict[int, int] = {}

    def add(self, mutable_objects: list[Any]) -> list[tuple[int, int]]:
        """Append objects to the list of those seen so far, and return where any of them repeats.

        Each repeat is a pair of indexes in that list: the repeat's own, and that of the object's
        first occurrence. For example, ``[a, b, a]`` gives ``[(2, 0)]``.
        """
        start = len(self._occurrences)
        self._occurrences += mutable_objects

        # Hot path: there may be millions of objects, so `map` runs the loops in C. This one means
        # ``[setdefault(id(obj), index) for index, obj in enumerate(mutable_objects, start)]``.
        ids = map(id, mutable_objects)
        first_indexes = list(map(self._first_index_by_id.setdefault, ids, count(start)))
        all_are_distinct = len(self._first_index_by_id) == len(self._occurrences)
        if all_are_distinct:
            return []

        # An object is a repeat if its own index differs from that of its first occurrence.
        is_repeat = map(ne, first_indexes, count(start))
        index_pairs = enumerate(first_indexes, start)
        return list(compress(index_pairs, is_repeat))


class Hasher:
    """Converts values to nested lists of primitive values, and hashes those lists.

    Each list begins with a tag for the kind of thing that it describes, so different types never
    look alike. For example, ``(1, [2])`` is described as ``["tuple", 1, ["list", 2]]``.

    Attributes:
        definitions: The functions, classes and modules in the values whose code must be hashed too,
            by label.
        paths: The file paths in the values.
        secrets: The credentials in the values that their fingerprints leave out, by name.
        has_tensors: The values hold a tensor or a module of PyTorch.
        has_client: The values hold an API client, so the function probably uses the network.
        includes_class_code: The code of classes will be hashed too, so that their names need not be
            unique.
        trusts_constants: A value in `constants` is described as it was when it was declared.
        scope: The cached function that the fingerprints are for.
    """

    # Every hit creates a `Hasher`, so these defaults are class attributes.
    includes_class_code = True
    trusts_constants = True
    has_tensors = False
    has_client = False
    scope = Scope()
    _primitive_types = PRIMITIVES  # values of these types are their own descriptions
    _context = _IN_USER_DATA
    _graph: _Graph
    _is_for_arguments = False
    _sharing: _SharingTracker | None = None
    # A hasher for a cached property, such as ``order.total``, has the walk through ``order`` here.
    _cache_owner_graphs: Sequence[_Graph] = ()

    def __init__(self, labels: Labels, hash_by: HashBy, checkout: str = "") -> None:
        self._labels = labels
        self._hash_by = hash_by
        self._checkout = checkout  # the project's directory, which is left out of paths
        self.definitions: dict[Symbol, Any] = {}
        self.paths: list[str] = []
        self.secrets: dict[str, str] = {}
        # The numbered objects in values that were hashed earlier, and their descriptions by id.
        self._earlier_descriptions: dict[int, list[Any]] = {}
        self._earlier_objects: list[Any] = []
        self._connections: dict[int, _Connection] = {}  # by id

    @property
    def modules(self) -> set[str]:
        """The modules of the library functions and classes in the values so far."""
        return self._labels.modules

    @property
    def library_classes(self) -> set[type]:
        """The libraries' classes in the values so far, apart from those of arrays and tables."""
        return self._labels.library_classes

    def _record_module(self, name: str) -> None:
        """Record that the user's data depends on a module. A library's dependencies are ignored."""
        if self._context.owned_by is OwnedBy.USER:
            self._labels.modules.add(name)

    def digest(self, value: Any) -> bytes:
        """Return the hash of a value.

        Raises:
            TypeError: A part of the value cannot be hashed. The message says which.
        """
        fingerprint = self.fingerprint(value)
        if fingerprint.hashing_error:
            raise TypeError(fingerprint.hashing_error)
        return fingerprint.digest

    def fingerprint_argument(self, value: Any) -> Fingerprint:
        """Return the fingerprint of one argument of a call.

        A ``hash_by`` rule for a built-in type, such as ``{dict: len}``, applies only here, to the
        argument itself. Applied to nested values, it would hide the state of every object.
        """
        if type(value) in self._hash_by and type(value) in BUILT_IN_TYPES:
            substitute = call_user_code(self._hash_by[type(value)], value)
            digest = digest_of(["identified", type(value).__name__, self.digest(substitute)])
            return Fingerprint(digest, digest)

        self._is_for_arguments = True
        return self.fingerprint(value)

    def digest_primitive_arguments(self, values: Sequence[Any]) -> list[bytes]:
        """Return the hashes of many strings or numbers, for whose types ``hash_by`` has no rule."""
        # Hot path: short values need none of the checks in `fingerprint`.
        if (
            not DECLARED_CONSTANTS
            and max(map(length_hint, values), default=0) <= columns.SLICE_CHARS
        ):
            return list(map(digest_of, values))
        return [self.fingerprint_argument(value).digest_without_caches for value in values]

    def fingerprint(self, value: Any) -> Fingerprint:
        """Return the hashes of a value, both with and without caches such as cached properties.

        Raises:
            TypeError: A part other than a cache cannot be hashed.
        """
        # A string or number is hashed directly, unless `tiercluster.constant` has its hash already.
        is_primitive = type(value) in self._primitive_types
        if is_primitive and not (DECLARED_CONSTANTS and self.find_constant(value)):
            is_long_text = length_hint(value) > columns.SLICE_CHARS
            digest = columns.digest_of_text(value) if is_long_text else digest_of(value)
            return Fingerprint(digest, digest)

        try:
            digest_without_caches = self._hash_without_caches(value)
            fingerprint = self._complete_fingerprint(digest_without_caches)
        except TypeError:
            raise
        except Exception as error:  # raised by the value's own methods
            raise_wrapped_interrupt(error)
            raise TypeError(f"{type(error).__name__}: {error}") from error

        # Make the call's later arguments refer to the objects whose identity matters, instead of
        # describing them. ``f(a, a)`` then gets another key than ``f(a, copy(a))``.
        numbered = self._graph.numbered
        if numbered:
            self._earlier_objects += numbered  # so that no other object can get one of their ids
            for obj in numbered:
                self._earlier_descriptions[id(obj)] = ["earlier", len(self._earlier_descriptions)]
        return fingerprint

    # --- the walk -------------------------------------------------------------------------------

    def _hash_without_caches(self, value: Any) -> bytes:
        """Return the hash of a value without its internal caches, such as cached properties.

        The state of a database connection must stay out of the hash. But we recognize a connection
        only when we reach its socket, and by then part of its state has been hashed. In that case,
        the value is hashed a second time, with the connection left out.
        """
        definitions_before = dict(self.definitions)
        path_count_before = len(self.paths)
        connection_count_before = len(self._connections)

        digest = self._walk(value)
        has_found_connection = len(self._connections) != connection_count_before
        if not has_found_connection:
            return digest

        # Discard the code and the paths that the first attempt has collected, and try again.
        self.definitions = definitions_before
        del self.paths[path_count_before:]
        return self._walk(value)

    def _walk(self, value: Any) -> bytes:
        """Hash a value and all the objects that are nested in it."""
        graph = _Graph()
        self._graph = graph

        descriptions = [self.describe(value, MAX_DEPTH)]
        if graph.queue:
            descriptions += self._hash_queued_objects(graph)
        return digest_of(descriptions)

    def _hash_queued_objects(self, graph: _Graph) -> list[bytes]:
        """Hash the objects that `describe` has put off, until none is left.

        It puts off an object that contains itself, is nested too deeply, or lacks ``__eq__``.
        """
        digests = []
        outer_context = self._context
        try:
            while graph.queue:
                value, context = graph.queue.popleft()
                self._context = context  # where it was found, such as inside a library's object
                graph.taken_from_queue = value  # so that it is not queued again

                is_inside_connection = id(context.possible_connection) in self._connections
                if not is_inside_connection:  # the state of a database connection is not hashed
                    digests.append(digest_of(self._describe_or_skip(value, MAX_DEPTH)))
        finally:
            self._context = outer_context
        return digests

    def describe(self, value: Any, max_depth: int) -> Any:
        """Convert a value to nested lists of primitives, descending at most ``max_depth`` levels.

        Raises:
            TypeError: The value cannot be hashed.
        """
        # The user may have declared the value a constant, whose hash is already known.
        if DECLARED_CONSTANTS and id(value) in DECLARED_CONSTANTS:
            constant = self.find_constant(value)
            if constant is not None:
                return self._describe_constant(value, constant)

        cls: Any = type(value)
        if cls in PRIMITIVES:  # None, a number or a string
            return value

        # ``[a, a]`` and ``[a, a.copy()]`` behave differently once ``a`` is modified, so they need
        # different hashes. To tell them apart, keep a list of the user's mutable objects.
        is_mutable = cls.__hash__ is None
        if is_mutable and self._context is _IN_USER_DATA:
            self._graph.mutable_objects.append(value)

        # Large objects are described only once, even if they occur often. For a date, a Decimal or
        # a short list, that bookkeeping would cost more than it saves.
        if cls in SCALARS or (cls in _INLINE_CONTAINERS and _is_small(value)):
            return self._describe_or_skip(value, max_depth)
        return self._describe_once(value, max_depth)

    def _describe_once(self, value: Any, max_depth: int) -> list[Any]:
        """Describe an object by a hash of its contents, which is reused if the object recurs."""
        graph = self._graph
        value_id = id(value)

        # The object may have occurred before: in this value, or in another one of the same call.
        has_hashed_other_values = self._earlier_descriptions or self._cache_owner_graphs
        if value_id in graph.descriptions or has_hashed_other_values:
            previous = self._reuse_description(value_id)
            if previous is not None:
                return previous

        # To end the recursion, give the object a serial number, and queue its contents for later.
        contains_itself = value_id in graph.in_progress
        if contains_itself or max_depth <= 0:
            return graph.enqueue(value, self._context)

        position_in_walk = graph.object_count
        graph.in_progress.add(value_id)
        try:
            contents = self._describe_or_skip(value, max_depth)
        finally:
            graph.in_progress.discard(value_id)

        if graph.deferred_cache_entries:  # rare: we have come across a cached property or the like
            graph.record_if_has_caches(value_id, position_in_walk)

        # If the object was queued in the meantime, its serial number remains its description.
        has_serial_number = value_id in graph.descriptions
        if not has_serial_number:
            graph.descriptions[value_id] = ["value", digest_of(contents)]
            graph.kept_alive.append(value)  # so that no other object can get its id
        return graph.descriptions[value_id]

    def _reuse_description(self, value_id: int) -> list[Any] | None:
        """Return the description of the object with this `id`, or None if it has not been seen."""
        graph = self._graph
        is_repeat_with_caches = value_id in graph.first_positions_by_id
        if is_repeat_with_caches:
            graph.record_repeat_with_caches(value_id)

        # 1. The object has occurred earlier in the same value, as in ``[a, a]``.
        if value_id in graph.descriptions:
            return graph.descriptions[value_id]

        # 2. It has occurred in an earlier argument, as in ``f(a, a)``.
        if value_id in self._earlier_descriptions:
            return self._earlier_descriptions[value_id]

        # 3. We are hashing a cached property, such as ``order.invoice``, in a walk of its own. The
        #    invoice may refer back to ``order``, which the outer walk has already described.
        for levels_up, owner_graph in enumerate(self._cache_owner_graphs):
            if value_id in owner_graph.descriptions:
                return ["enclosing", levels_up, owner_graph.descriptions[value_id]]
        return None

    def _describe_or_skip(self, value: Any, max_depth: int) -> Any:
        """Describe a value. If it cannot be hashed and may be skipped, describe only its class."""
        try:
            return self._describe_by_type(value, max_depth - 1)
        except TooLarge:
            raise
        except Exception as error:
            raise_wrapped_interrupt(error)
            if not self._tolerate_error(error, value):
                raise

            # A library's object that holds such a value, like a socket, is probably a connection.
            # Record that object, so that all of its state is left out of the hash.
            connection = self._context.possible_connection
            if connection is not None:
                self._connections.setdefault(id(connection), _Connection(connection, error))

            return ["unseen", self.describe_any_class(type(value))]

    def _tolerate_error(self, error: Exception, value: Any) -> bool:
        """Return whether to skip a value that cannot be hashed, instead of raising the error."""
        return self._context.owned_by is OwnedBy.DECORATOR

    def _require_rehashing(self) -> None:
        """Tell a subclass that the value can change while it holds the same objects."""

    def _describe_by_type(self, value: Any, max_depth: int) -> Any:
        """Convert a value to nested lists of primitives, by the first rule that fits its type."""
        cls: type = type(value)

        # 1. The built-in containers.
        if cls is tuple or cls is list:
            return [cls.__name__, *self._describe_items(value, max_depth)]
        if cls is dict:
            return self._describe_dict(value, max_depth)
        if cls is set or cls is frozenset:
            return self._describe_set(value, max_depth)

        # 2. The user's ``hash_by`` option, which overrides all of the following rules.
        hash_by_class = self._find_hash_by_class(value) if self._hash_by else None
        if hash_by_class:
            return self._describe_with_hash_by(value, hash_by_class)

        # 3. Well-known types from the standard library, and the arrays and tables of numpy etc.
        if cls is OrderedDict and not vars(value):
            return self._describe_dict(value, max_depth)
        if cls in SCALARS:
            # Pickling a date, time or Decimal gives (constructor, arguments).
            constructor_arguments = value.__reduce_ex__(_PICKLE_PROTOCOL)[1]
            return [cls.__name__, *self._describe_items(constructor_arguments, max_depth)]
        if table_type_name := library_name(cls):  # such as "numpy.ndarray"
            return self._describe_table(table_type_name, value, max_depth)

        # 4. Classes that define their own key, or for which the user has registered a serializer.
        if hasattr(cls, "__cache_key__"):
            return self._describe_substitute(value, value.__cache_key__(), self._hash_by)
        if serializer := registered_shape(cls):
            return self._describe_substitute(value, serializer.components(value), hash_by={})

        # 5. Functions, classes and modules, and finally any other object.
        return self._describe_code(value, max_depth) or self._describe_object(value, max_depth)

    # --- containers -----------------------------------------------------------------------------

    def _describe_dict(self, mapping: dict[Any, Any], max_depth: int) -> list[Any]:
        """Describe a dict or an OrderedDict by its keys and its values, in their order."""
        cls = type(mapping)
        is_in_library_object = self._context.owned_by is not OwnedBy.USER
        if is_in_library_object and cls is dict and "__builtins__" in mapping:
            raise TypeError("it refers to a module's whole globals() dictionary")

        keys = self._describe_items(mapping, max_depth)
        values = self._describe_items(mapping.values(), max_depth)
        return [cls.__name__, keys, values]

    def _describe_set(self, members: Collection[Any], max_depth: int) -> list[Any]:
        """Describe a set or frozenset in a way that does not depend on the order of its members."""
        type_name = type(members).__name__
        if len(members) >= MIN_ROWS and columns.are_sortable(members):
            return [type_name, self._describe_items(sorted(members), max_depth)]

        # Objects are numbered as they are visited, so the order of the visits must be stable, too.
        ordered = self._graph.set_sorter.sort(members)
        digests = [digest_of(self._describe_items([member], max_depth)) for member in ordered]
        return [type_name, *sorted(digests)]

    def _describe_items(self, items: Collection[Any], max_depth: int) -> list[Any]:
        """Describe the items of a collection: one by one if they are few, otherwise in batches."""
        if not items:
            return []
        if len(items) >= MIN_ROWS:
            digests = [self._hash_batch(batch, max_depth) for batch in columns.batches(items)]
            return [["rows", *digests]]

        # The strings inside a library's object may name files or environment variables.
        if self._context is not _IN_USER_DATA:
            items = self._process_library_strings(items)

        # Hot path: a number or string is its own description, so skip the call of `describe`.
        plain_types: Collection[type] = self._primitive_types
        if DECLARED_CONSTANTS and has_constant(items):
            plain_types = ()  # a long string may have a precomputed hash, which `describe` uses
        descriptions = []
        for item in items:
            if type(item) in plain_types:
                descriptions.append(item)
            else:
                descriptions.append(self.describe(item, max_depth))
        return descriptions

    def _process_library_strings(self, items: Collection[Any]) -> Collection[Any]:
        """Record the files and variables that a library's strings name. Return the items to hash.

        Inside a decorator's object, UUIDs are removed from the strings instead, because decorators
        often generate random names.
        """
        if self._context.owned_by is OwnedBy.LIBRARY:
            self._record_named_files_and_variables(possible_references(items))
        elif self._context.owned_by is OwnedBy.DECORATOR:
            return [_UUID().sub("", item) if type(item) is str else item for item in items]
        return items

    def _record_named_files_and_variables(self, texts: Sequence[str]) -> None:
        """Record the environment variables and data files that strings name, as inputs of the key.

        For example, "${RATE}" names a variable, and "data/sales.csv" names a file if it exists.
        """
        known_to_name_nothing = self._graph.strings_naming_nothing

        # Hot path: `filterfalse` skips the known strings in C.
        for text in filterfalse(known_to_name_nothing.__contains__, texts):
            variables = variables_in(text) if "$" in text else None
            if variables:
                self._graph.environment += [
                    (name, value) for name, value in variables if value is not None
                ]
                self._require_rehashing()  # a variable may change although the string does not
                continue

            path = data_path_in(text)
            if path:
                self.paths.append(path)
            else:
                known_to_name_nothing.add(text)

        if texts and len(self.paths) > MAX_PATHS:
            raise TooLarge(f"it refers to more than {MAX_PATHS:,} files")

    # --- values that are hashed separately ------------------------------------------------------

    def _create_child(self, hash_by: HashBy) -> Hasher:
        """Return a new `Hasher` for a nested value, which numbers its objects separately."""
        child = Hasher(self._labels, hash_by, self._checkout)
        child.includes_class_code = self.includes_class_code
        child.trusts_constants = self.trusts_constants
        child.scope = self.scope
        return child

    def _merge_child(self, child: Hasher) -> None:
        self.definitions.update(child.definitions)
        self._merge_findings(child)

    def _merge_findings(self, source: Hasher | Constant) -> None:
        """Take over the paths, secrets, tensors and API clients that were found in a value."""
        self.paths += source.paths
        self.secrets |= source.secrets
        self.has_tensors |= source.has_tensors
        self.has_client |= source.has_client

    def _hash_separately(self, value: Any, hash_by: HashBy) -> bytes:
        """Hash a nested value independently of the current walk, and without skipping any part."""
        is_short_list = type(value) is list and len(value) < MIN_ROWS
        if is_short_list and PRIMITIVES.issuperset(map(type, value)):
            return digest_of(value)

        child = self._create_child(hash_by)
        digest = child.digest(value)
        self._merge_child(child)
        return digest

    def _find_hash_by_class(self, value: Any) -> type | None:
        """Return the most specific class in ``hash_by`` that the value is an instance of."""
        matching = [cls for cls in self._hash_by if isinstance(value, cls)]
        return max(matching, key=lambda cls: len(cls.__mro__), default=None)

    def _describe_with_hash_by(self, value: Any, cls: type) -> list[Any]:
        """Describe a value by the result of the ``hash_by`` function for the class ``cls``."""
        # The result may be of that class again, so the same rule must not be applied to it.
        other_rules = {other: rule for other, rule in self._hash_by.items() if other is not cls}
        substitute = apply_rule(self._hash_by[cls], value)
        return self._describe_substitute(value, substitute, other_rules)

    def _describe_substitute(self, value: Any, substitute: Any, hash_by: HashBy) -> list[Any]:
        """Describe an object by its class and a substitute value, such as its ``__cache_key__``."""
        self._require_rehashing()
        class_description = self.describe_any_class(value.__class__)
        return ["identified", class_description, self._hash_separately(substitute, hash_by)]

    # --- constants ------------------------------------------------------------------------------

    def find_constant(self, value: Any) -> Constant | None:
        """Return the precomputed hash of a value that was declared with `tiercluster.constant`.

        Return None if there is none or it cannot be used. The value must then be hashed as usual.
        """
        constant = DECLARED_CONSTANTS.get(id(value))
        if constant is None or not self.trusts_constants:
            return None

        # The recorded hash was computed without the user's custom hash functions (``hash_by``). If
        # one of them applies to a part of the value, the value must be hashed again with it.
        if self._hash_by and _may_apply_to_any(self._hash_by, constant.classes):
            return None

        # The record is useless if a function or class in it has been garbage collected.
        if any(weak_reference() is None for _, weak_reference in constant.definitions):
            return None
        return constant

    def _describe_constant(self, value: Any, constant: Constant) -> list[Any]:
        """Describe a value by the hash that `tiercluster.constant` has computed for it earlier."""
        self._graph.mutable_objects.append(value)  # to notice if it occurs twice

        # The value itself does not change, but the files and code that it refers to may.
        self._graph.environment += [
            (name, os.environ.get(name)) for name in constant.environment_variables
        ]
        self.modules.update(constant.modules)
        self._merge_findings(constant)

        code_labels = []
        for name, weak_reference in constant.definitions:
            definition = weak_reference()
            if isinstance(definition, type):
                register_if_copied(definition)  # needed to unpickle its instances in a result
            code_labels.append(self._add_definition(definition, name))
        return ["declared", constant.digest, code_labels]

    # --- many values at once --------------------------------------------------------------------

    def _hash_batch(self, rows: Column, max_depth: int) -> bytes:
        """Hash one batch of the items of a long collection, reusing an earlier hash if possible."""
        lists_and_dicts = self._containers_if_hash_is_reusable(rows, max_depth)
        if lists_and_dicts is not None and self._accept_plain_rows(rows, lists_and_dicts):
            return self._hash_json_like_rows(rows, max_depth)
        return self._compute_batch_hash(rows, max_depth)

    def _hash_json_like_rows(self, rows: Column, max_depth: int) -> bytes:
        """Hash rows of built-in containers and primitives, and memoize the hash.

        Such rows are much quicker to serialize than to describe. So their serialized bytes serve to
        look up the hash of an earlier, equal batch.
        """
        # Use a fresh hasher, so that the hash does not depend on the objects seen before the rows.
        fresh_hasher = self._create_child(hash_by={})
        fresh_hasher._graph = _Graph()

        def lookup_key() -> list[bytes]:
            return [b"rows", columns.serialize_quickly(rows)]

        def hash_if_not_found() -> bytes:
            return fresh_hasher._compute_batch_hash(rows, max_depth)

        return remembered(lookup_key, hash_if_not_found)

    def _compute_batch_hash(self, rows: Column, max_depth: int) -> bytes:
        nesting = Nesting(max_length=columns.MAX_COLUMN_LENGTH_PER_ROW * len(rows))
        return digest_of(self._describe_column(rows, max_depth, nesting))

    def _containers_if_hash_is_reusable(self, rows: Column, max_depth: int) -> Column | None:
        """Return the lists and dicts in JSON-like rows, or None if their hash is not to be kept."""
        is_full_batch = len(rows) == columns.BATCH_ROWS
        if not is_full_batch or type(rows[0]) in PRIMITIVES:
            return None  # these are quick enough to hash each time

        # Inside a library's object, or near the depth limit, the same rows may get another hash.
        is_in_library_object = self._context is not _IN_USER_DATA
        if is_in_library_object or max_depth <= columns.MAX_PLAIN_DEPTH:
            return None
        return columns.containers_in_plain_rows(rows)

    def _accept_plain_rows(self, rows: Column, containers: Column) -> bool:
        """Return whether rows of built-in containers and primitives may be hashed in bulk.

        Always True here, but a subclass may refuse. The lists and dicts in the rows
        (``containers``) are recorded, so that an object that occurs twice is noticed.
        """
        self._graph.mutable_objects += containers
        return True

    def _describe_column(self, items: Column, max_depth: int, nesting: Nesting) -> list[Any]:
        """Describe a list of values for hashing, in bulk where possible, since that is quicker.

        Args:
            items: The values, such as the rows of a table, or one field of all those rows.
            max_depth: How many more levels of nested objects may be described.
            nesting: The lists that ``items`` was split from, and a limit on further splitting.

        Returns:
            A tag that names the method used, followed by that method's result.
        """
        if len(items) < MIN_ROWS:  # too few to gain anything from the bulk methods
            return ["few", *self._describe_items(items, max_depth)]

        classes = set(map(type, items))
        if classes <= PRIMITIVES:
            if str in classes:
                items = list(self._process_library_strings(items))
            return ["leaves", self._hash_primitives(items, classes)]
        if len(classes) > columns.MAX_KINDS:
            return self._describe_one_by_one(items, max_depth)
        if len(classes) > 1:
            group_numbers, groups = columns.group_by_type(items)
            descriptions = [self._describe_column(group, max_depth, nesting) for group in groups]
            return ["kinds", group_numbers, *descriptions]

        bulk_description = self._describe_group(items, max_depth, nesting)
        return bulk_description or self._describe_one_by_one(items, max_depth)

    def _describe_one_by_one(self, items: Column, max_depth: int) -> list[Any]:
        """Describe many values for which there is no bulk method."""
        items_to_hash = self._process_library_strings(items)
        descriptions = [self.describe(item, max_depth) for item in items_to_hash]
        return ["each", *descriptions]

    def _hash_primitives(self, primitives: Column, classes: set[type]) -> bytes:
        return columns.digest_of_primitives(primitives, classes)

    def _describe_group(self, group: Column, max_depth: int, nesting: Nesting) -> list[Any] | None:
        """Describe many values of one class at once. Return None if that is not possible."""
        if max_depth <= 0 or nesting.may_be_cyclic(group) or self._needs_special_rule(group):
            return None
        if is_record(type(group[0])):  # a plain data class, such as a dataclass
            return self._describe_records(group, max_depth, nesting)
        return self._describe_by_components(group, max_depth, nesting)

    def _describe_by_components(
        self, group: Column, max_depth: int, nesting: Nesting
    ) -> list[Any] | None:
        """Describe many containers, dates or numpy values of one type, by lists of their parts.

        For example, many dicts become one list (a column) of all their keys and one of all their
        values. Return None if the values cannot be split in this way.
        """
        group_columns = columns.split_into_columns(group, nesting.max_length_for(group))
        if group_columns is None:
            return None

        cls: type = type(group[0])
        self._record_bulk_values(group)  # to notice if a mutable object occurs twice
        self._record_module(package_of(cls))

        type_name = library_name(cls) or cls.__name__
        descriptions = self._describe_columns(group_columns, max_depth, nesting.enter(group))
        return ["group", type_name, *descriptions]

    def _describe_columns(self, parts: list[Column], max_depth: int, nesting: Nesting) -> list[Any]:
        """Describe each of the lists that some values were split into, one level further down."""
        return [self._describe_column(column, max_depth - 1, nesting) for column in parts]

    def _describe_records(
        self, records: Column, max_depth: int, nesting: Nesting
    ) -> list[Any] | None:
        """Describe many instances of one data class at once, by lists of all their attributes.

        Return None if the instances must be described one by one instead.
        """
        record_columns = self._split_records(records, nesting.max_length_for(records))
        if record_columns is None:
            return None

        cls: type = type(records[0])
        self._record_bulk_values(records)  # to notice if a mutable object occurs twice
        self._record_module(package_of(cls))
        class_description = self._describe_class(cls)

        # The attributes count as the user's data or as a library's, depending on the class.
        outer_context = self._context
        self._context = self._context_inside(records[0])
        try:
            descriptions = self._describe_columns(record_columns, max_depth, nesting.enter(records))
        finally:
            self._context = outer_context
        return ["group", class_description, *descriptions]

    def _needs_special_rule(self, group: Column) -> bool:
        """Return whether these values of one class must be hashed one by one, and not in bulk."""
        cls: type = type(group[0])
        if spoofs_class(cls):
            return True  # a proxy, which has to be refused

        if DECLARED_CONSTANTS and self.trusts_constants and has_constant(group):
            return True  # the user has passed one to `tiercluster.constant`, so its hash is known

        if cls not in BUILT_IN_TYPES and self._find_hash_by_class(group[0]):
            return True  # the user's ``hash_by`` option says how to hash them

        # `_describe_dict` has to refuse a module's ``globals()`` that a library's object holds.
        is_inside_library_object = self._context is not _IN_USER_DATA
        return cls is dict and is_inside_library_object and _any_has_key(group, "__builtins__")

    def _split_records(self, records: Column, max_length: int) -> list[Column] | None:
        """Split instances of a plain data class into lists of their attribute names and values.

        Hashing those few lists (columns) is quicker than hashing each instance. Return None if
        the instances must be hashed one by one after all.
        """
        cls: type = type(records[0])
        if has_instance_dict(cls) and _any_has_key(map(vars, records), ALIAS):
            return None  # an instance of ``Box[int]`` also needs its type argument hashed

        has_too_many_items = issubclass(cls, dict | tuple) and sum(map(len, records)) > max_length
        if has_too_many_items:
            return None

        try:
            self._describe_class(cls)  # raises if the class cannot be identified
            attribute_dicts, other_contents = states_of_records(records)
        except Exception:  # noqa: BLE001 - hashing one by one reports or skips the faulty record
            return None

        attribute_columns = columns.split_into_columns(attribute_dicts, max_length)
        if attribute_columns is None or _has_cache_attribute(cls, attribute_columns):
            return None

        # Without ``__eq__``, code can tell an object from an equal copy. So each object gets a
        # serial number, by which it is recognized if it occurs again.
        if is_compared_by_identity(cls):
            if not all(attribute_dicts):
                return None  # an object without attributes may be a sentinel, like ``object()``
            if not self._are_all_new(records):
                return None  # a repeated object must keep its first number

            graph = self._graph
            for number, record in enumerate(records, start=len(graph.numbered)):
                graph.descriptions[id(record)] = ["number", number]
            graph.numbered += records
        return [*attribute_columns, other_contents]

    def _are_all_new(self, records: Column) -> bool:
        """Return whether these objects are all distinct, and none has been described before."""
        graph = self._graph
        ids = set(map(id, records))
        has_duplicates = len(ids) < len(records)
        if has_duplicates:
            return False

        visited_tables = [graph.descriptions, self._earlier_descriptions]
        visited_tables += [owner_graph.descriptions for owner_graph in self._cache_owner_graphs]
        return not any(visited.keys() & ids for visited in visited_tables)

    def _record_bulk_values(self, group: Column) -> None:
        """Record values that are described in bulk, and so do not pass through `describe`."""
        are_mutable = type(group[0]).__hash__ is None
        if are_mutable and self._context is _IN_USER_DATA:
            self._graph.mutable_objects += group

    # --- the internal caches of objects ---------------------------------------------------------

    def _remove_caches(self, value: Any, attrs: dict[str, Any]) -> dict[str, Any]:
        """Return an object's attributes without its internal caches, such as cached properties.

        The caches are queued, to be hashed separately after the object.
        """
        cls: type = type(value)
        self._graph.object_count += 1  # a queued cache refers to its object by this number

        # This guesses from the class's code which attributes are caches, and of which kind.
        guessed_roles = cache_roles(cls, tuple(attrs))
        if not guessed_roles:
            return attrs

        remaining = dict(attrs)
        for name, guessed_role in guessed_roles.items():
            role = refine_role(cls, name, guessed_role, attrs[name])  # the value may disprove it
            if role is AttributeRole.IRRELEVANT:
                del remaining[name]  # it never affects a result, so it is not hashed at all
            elif role is not AttributeRole.STATE and not self._keeps_caches_inline():
                self._defer_cache(name, role, remaining.pop(name))
        return remaining

    def _keeps_caches_inline(self) -> bool:
        """Return whether to hash an object's internal caches like its other attributes."""
        return self._context.owned_by is OwnedBy.DECORATOR

    def _defer_cache(self, name: str, role: AttributeRole, value: Any) -> None:
        """Queue the contents of an object's internal cache, to be hashed after the object itself.

        ``name`` and ``value`` are those of the attribute that holds the cache. A dict of earlier
        results is queued item by item, and any other cache as a whole.
        """
        # For a cached property, None is a result. For any other cache, it means "not loaded yet".
        if value is None and role is not AttributeRole.CACHED_PROPERTY:
            return

        graph = self._graph
        for key, item in _entries_of_cache(role, value):
            entry = _DeferredEntry(graph.object_count, name, key, role, item, self._context)
            graph.deferred_cache_entries.append(entry)

    def _complete_fingerprint(self, digest_without_caches: bytes) -> Fingerprint:
        """Finish hashing a value, and return its hashes with everything that was found in it.

        So far, the internal caches of its objects, such as cached properties, have only been
        queued. They are hashed now.
        """
        graph = self._graph
        caches = _HashedCaches()
        for deferred in graph.deferred_cache_entries:
            self._add_cache_entry(deferred, digest_without_caches, caches)

        return Fingerprint(
            digest=self._hash_with_volatile_state(digest_without_caches, caches.entries_in_key),
            digest_without_caches=digest_without_caches,
            cache_entries=caches.all_entries,
            stream_positions=graph.stream_positions,
            hashing_error=caches.first_error,
            secrets=self.secrets,
            objects=graph.user_objects,
            classes=set(map(type, graph.numbered)),
        )

    def _add_cache_entry(
        self, deferred: _DeferredEntry, digest_without_caches: bytes, caches: _HashedCaches
    ) -> None:
        """Hash one value that an object has cached, and add it to ``caches``.

        Say that ``order.total`` is a cached property. If the program has filled or assigned it, the
        total belongs in the key of ``f(order)``. If ``f`` itself has filled it, the total must stay
        out, or else the second ``f(order)`` would get another key than the first.
        """
        # Use a fresh hasher, so that this entry's hash does not depend on the other entries.
        child = self._create_child(self._hash_by)
        cache_owner_graphs = [self._graph, *self._cache_owner_graphs]
        key_digest, fingerprint = child._hash_cache_entry(deferred, cache_owner_graphs)

        entry_id = deferred.id_within(digest_without_caches, key_digest)
        entry = CacheEntry(deferred.attribute, deferred.role, fingerprint.digest_without_caches)
        caches.all_entries[entry_id] = entry
        caches.all_entries.update(fingerprint.cache_entries)  # it may have caches of its own

        fill_by_cached_function = find_fill(entry_id, entry)
        if fill_by_cached_function is None:
            caches.include_in_key(entry_id, fingerprint)
            self._merge_child(child)  # take over the code and files that the value refers to
        else:  # the key must be as it was before that function ran
            caches.include_initial_value(entry_id, fill_by_cached_function.replaced_digest)

    def _hash_with_volatile_state(
        self, digest_without_caches: bytes, cache_entries: list[list[bytes]]
    ) -> bytes:
        """Extend a value's hash with the state that can change when the value is merely read.

        Examples are cached properties and the positions of streams. Such state belongs in a cache
        key. It is not in ``digest_without_caches``, because that hash serves to detect mutations.
        """
        graph = self._graph
        caches = [cache_entries, graph.repeats_of_objects_with_caches] if cache_entries else []
        stream_offsets = [position.offset for position in graph.stream_positions]

        # Find where an argument repeats a mutable object: ``f(a, a)`` is not ``f(a, a.copy())``.
        shared_objects: list[tuple[int, int]] = []
        if self._is_for_arguments and graph.mutable_objects:
            if self._sharing is None:
                self._sharing = _SharingTracker()
            shared_objects = self._sharing.add(graph.mutable_objects)

        volatile_state = [
            caches,
            shared_objects,
            graph.environment,  # the values of the environment variables that the value names
            stream_offsets,
            *graph.sparse_matrix_digests,  # SciPy may sort a matrix in place while reading it
        ]
        if not any(volatile_state):  # most values have none of these
            return digest_without_caches
        return digest_of([digest_without_caches, volatile_state])

    def _hash_cache_entry(
        self, entry: _DeferredEntry, cache_owner_graphs: Sequence[_Graph]
    ) -> tuple[bytes, Fingerprint]:
        """Hash one entry of an object's internal cache, and return the hashes of its key and value.

        An unhashable entry does not raise an error, because it may yet be left out of the cache
        key. The error's message is returned in ``hashing_error`` instead.

        Args:
            entry: A cached property, or an item of a dict of earlier results.
            cache_owner_graphs: The objects described so far, to which the entry may refer back.
        """
        self._cache_owner_graphs = cache_owner_graphs
        self._context = entry.context

        key_digest = b""
        try:
            key_digest = self.digest(entry.key)
            return key_digest, self.fingerprint(entry.value)
        except TypeError as error:
            return key_digest, Fingerprint(
                digest=b"", digest_without_caches=b"", hashing_error=str(error)
            )

    # --- arrays and tables ----------------------------------------------------------------------

    def _describe_table(self, type_name: str, value: Any, max_depth: int) -> Any:
        """Describe an array, tensor or data frame by its components, such as its dtype and data.

        ``type_name`` names its class, as in "numpy.ndarray".
        """
        self._record_module(type_name)
        is_from_torch = type_name.startswith("torch.")
        if is_from_torch and hasattr(value, "requires_grad"):
            self.has_tensors = True

        is_array_of_objects = type_name == "numpy.ndarray" and value.dtype.kind == "O"
        if is_array_of_objects and not value.dtype.metadata:
            # The array holds only pointers, so hash the objects.
            hash_elements = partial(self._hash_separately, hash_by={})
            digest = columns.digest_of_object_array(value, hash_elements)
            is_fortran_order = value.flags.fnc
            return ["numpy.ndarray", value.shape, is_fortran_order, digest]

        # The type's serializer splits a value into components. Some serializers have a separate
        # function for cache keys.
        cls: type = type(value)
        serializer = library_shape(cls)
        split = serializer.key or serializer.components
        try:
            components = list(split(value))
        except TypeError:  # for example, a data frame with a custom attribute
            if is_from_torch:
                raise  # a tensor's pickle omits data that matters, such as the autograd graph
            return self._describe_object(value, max_depth)  # hash its pickled state instead

        digest = self._hash_separately(components, hash_by={})
        if type_name.startswith("scipy."):
            return self._describe_sparse_matrix(type_name, value, split, unsorted_digest=digest)
        return [type_name, digest]

    def _describe_sparse_matrix(
        self,
        type_name: str,
        matrix: Any,
        split: Callable[[Any], Iterable[Any]],
        unsorted_digest: bytes,
    ) -> list[Any]:
        """Describe a sparse matrix as if its indices were sorted.

        SciPy sorts the indices in place during many read-only operations, which must not look like
        a mutation. The hash of the matrix as it is, ``unsorted_digest``, still goes into the key.
        """
        self._graph.sparse_matrix_digests.append(unsorted_digest)

        def hash_sorted_matrix() -> bytes:
            components = list(split(with_sorted_indices(matrix)))
            return self._hash_separately(components, hash_by={})

        digest = remembered(lambda: [type_name.encode(), unsorted_digest], hash_sorted_matrix)
        return [type_name, digest]

    # --- functions, classes and modules ---------------------------------------------------------

    def _describe_code(self, value: Any, max_depth: int) -> list[Any] | None:
        """Describe a class, module, code object or function. Return None for any other value."""
        cls: Any = type(value)  # `isinstance` would make a lazy proxy load its target
        if issubclass(cls, type):
            return ["class", *self._describe_class(value)]
        if issubclass(cls, ModuleType):
            return self._describe_module(value)
        if cls is CodeType:
            return ["code", analyze(value).digest]
        if callable(value) and not spoofs_class(cls):
            return self._describe_callable(value, max_depth)
        return None

    def _describe_module(self, module: ModuleType) -> list[Any]:
        name = module_name(globals_in(module))
        self._record_module(name)
        symbol = Symbol(SymbolKind.MODULE, name)
        if is_user_code(module):
            return ["module", self._add_definition(module, symbol)]
        return ["module", str(symbol)]

    def _describe_callable(self, value: Any, max_depth: int) -> list[Any] | None:
        """Describe a function by its name, and record the user's functions so their code is hashed.

        Return None for a callable that must be described like any other object, such as a partial.
        """
        cls: Any = type(value)
        if issubclass(cls, StandsFor):
            # This is another function that tiercluster caches. Record it, to be hashed later.
            name = f"{module_of(value)}.{getattr(value, '__qualname__', '')}"
            symbol = Symbol(SymbolKind.DECORATOR_OPTIONS, name)
            return ["cached", self._add_definition(value, symbol)]
        if cls in _METHOD_DESCRIPTORS:  # such as `str.upper`
            return ["method", self._describe_class(value.__objclass__), value.__name__]

        exported_name = callables.exported_name(unpatched(value))
        if exported_name:  # a library's function, such as `numpy.mean`
            self._record_module(exported_name)
            return ["imported", exported_name]

        if cls is FunctionType:
            # Inside an object such as a web request, a library's closure may refer to the whole
            # application, which is too much to hash.
            is_inside_library_object = self._context.possible_connection is not None
            if is_inside_library_object and callables.is_library_closure(value):
                raise TypeError(f"it holds the callback {value.__qualname__}")
            return ["function", self._add_definition(value, callables.function_symbol(value))]

        if cls in (MethodType, partial):
            return None  # these are described as objects, by their function and arguments

        # The value may be a decorator's object, such as the result of `numpy.vectorize`.
        wrapped = callables.find_wrapped_function(value)
        if not wrapped:
            return None
        return self._describe_wrapper(value, wrapped, max_depth)

    def _describe_wrapper(self, wrapper: Any, wrapped: Any, max_depth: int) -> list[Any]:
        """Describe the object that a library's decorator, such as `numpy.vectorize`, returns.

        The description consists of the wrapped function and the decorator's options.
        """
        cls: type = type(wrapper)
        self._record_module(package_of(cls))
        if cls is LRU_CACHE_WRAPPER:  # its values can become outdated, so it is checked later
            function_name = str(getattr(wrapper, "__name__", "a function"))
            self._add_definition(wrapper, Symbol(SymbolKind.MEMOIZED_HELPER, function_name))

        wrapt_decorator = peek_attribute(wrapper, "_self_wrapper")  # None, except with wrapt
        functions = self._describe_items((wrapped, wrapt_decorator), max_depth)

        # In this context, the options that cannot be hashed are skipped.
        state = _decorator_options_of(wrapper)
        options = self._describe_state(wrapper, state, _Context(OwnedBy.DECORATOR), max_depth)
        return ["wrapper", cls.__name__, functions, options]

    def _add_definition(self, definition: Any, name: Symbol) -> str:
        """Record a function, class or module whose code must be hashed, and return its label."""
        label = self._labels.label_for(definition, name)
        self.definitions[label] = definition
        return self._labels.text_to_hash(label)

    def _describe_class(self, cls: type) -> list[Any]:
        """Describe a class. Raise TypeError if neither its name nor its code can identify it."""
        graph = self._graph
        if id(cls) not in graph.class_descriptions:
            description = [*self._class_identity(cls), *self.describe_any_class(cls)]
            graph.class_descriptions[id(cls)] = description
            graph.kept_alive.append(cls)
        return graph.class_descriptions[id(cls)]

    def _class_identity(self, cls: type) -> Sequence[str | None]:
        """Return the names by which a class can be looked up in any process.

        A class that has none, such as a local class, is accepted only if its code will be hashed.
        """
        try:
            return class_identity(cls, may_be_replaced=self.includes_class_code)
        except TypeError:
            if self.includes_class_code and is_user_code(cls):
                return []
            raise

    def describe_any_class(self, cls: type) -> list[Any]:
        """Describe a class, even one that cannot be looked up by its name.

        The user's classes are recorded, so that their code is hashed later. A library's class is
        described by its name alone.
        """
        if is_torch_module(cls):
            self.has_tensors = True

        # Avoid ``__qualname__``, which a class loses when it is pickled for a worker process.
        name = Symbol(SymbolKind.CLASS, f"{module_of(cls)}.{cls.__name__}")
        if is_user_code(cls):
            register_if_copied(cls)  # needed to unpickle its instances in a result
            return [self._add_definition(cls, name)]
        if _is_generated_for_user(cls):  # as by `dataclasses.make_dataclass`
            return [self._add_definition(cls, name)]

        # Record which libraries, and which of their classes, the user's own data contains.
        self._record_module(package_of(cls))
        if self._context.owned_by is OwnedBy.USER:
            self._labels.library_classes.add(cls)
        return [str(name), cls.__qualname__]

    # --- other objects --------------------------------------------------------------------------

    def _describe_object(self, value: Any, max_depth: int) -> Any:
        """Describe an object that is neither a built-in container, nor an array, nor code.

        A few kinds of objects have their own rules, which are tried in turn. The rest are described
        by their class and their attributes.
        """
        cls: Any = type(value)
        if module_of(cls) in _TYPE_HINT_MODULES:  # it may be a type hint, such as ``list[int]``
            structure = type_structure(value)
            if structure is not value:
                return ["hint", self.describe(structure, max_depth)]

        # A proxy such as Flask's ``current_user`` would have the same hash for all users.
        is_proxy = spoofs_class(cls) or value.__class__ is not cls
        if is_proxy:
            raise TypeError(f"a {cls.__qualname__} is only a proxy for another object")

        is_memory_map = cls.__name__ == "memmap" and cls is class_named("numpy:memmap")
        if is_memory_map:
            # Describe it as a plain array, since joblib's workers get arrays as maps.
            array = value.view(type(value).__base__)
            return self._describe_by_type(array, max_depth)

        # `DataFrame.itertuples` creates a new named tuple class each time, so use only its name.
        is_pandas_row = module_of(cls) == "pandas.core.frame" and issubclass(cls, tuple)
        if is_pandas_row:
            return ["row", cls.__name__, self.describe(value._asdict(), max_depth)]

        if isinstance(value, PurePath):
            return self._describe_path(value, max_depth)

        # In a decorator's object, a context variable is only one of its internals.
        if cls is ContextVar and self._context.owned_by is not OwnedBy.DECORATOR:
            self._require_rehashing()  # each thread and task has a value of its own
            return ["context", *self._describe_items(_current_state_of(value), max_depth)]

        parts = _identifying_parts(value)  # for an enum member, a method, a partial or a logger
        if parts is not None:
            return ["object", self._describe_class(cls), *self._describe_items(parts, max_depth)]

        # Most objects are described by their attributes, but locks, API clients etc. are not.
        description = self._describe_without_state(value, max_depth)
        return description or self._describe_class_and_state(value, max_depth)

    def _describe_path(self, path: PurePath, max_depth: int) -> list[Any]:
        """Describe a pathlib path alike on all machines, and record the file that it names."""
        text = str(path)
        if isinstance(path, Path):  # unlike a `PurePath`, it can be opened
            text = slashed(text)
            # A directory in a library's object, such as a data set, must have all its files hashed.
            # The type `DataPath` marks it for that.
            is_held_by_library = self._context.owned_by is OwnedBy.LIBRARY
            self.paths.append(DataPath(text) if is_held_by_library else text)
            text = portable_path(text, self._checkout)  # without the project's or home directory

        extra_attributes = _extra_path_attributes(path)

        cls = type(path)
        class_description: str | list[Any]
        if package_of(cls) == "pathlib":  # the module's full name differs among Python versions
            class_description = POSIX_NAMES.get(cls.__name__, cls.__name__)
        else:
            class_description = self._describe_class(cls)

        return ["path", class_description, text, self.describe(extra_attributes, max_depth)]

    def _describe_without_state(self, value: Any, max_depth: int) -> list[Any] | None:
        """Describe an object by a placeholder, a name, a serial number or its API settings.

        Return None if none of these applies. The caller then describes the object's attributes.

        Raises:
            TypeError: The object is a connection, such as one to a database.
        """
        cls: type = type(value)

        # Hashing a part of this object, such as its socket, has failed before. Fail the same way.
        is_known_connection = id(value) in self._connections
        if is_known_connection:
            raise self._connections[id(value)].error

        # A logger or a lock does not affect results, so a fixed placeholder will do.
        # But we recognize a connection by its unhashable parts, so a lock inside one has to fail.
        is_inside_possible_connection = self._context.possible_connection is not None
        if (
            only_logs_or_schedules(cls)
            and not is_inside_possible_connection
            and not is_user_code(cls)
        ):
            return ["inert"]

        # A library's object may refer to a global such as ``polars.col``, whose name is enough.
        is_inside_library_object = self._context.owned_by is not OwnedBy.USER
        if is_inside_library_object:
            global_name = self._singleton_name(value)
            if global_name:
                return ["imported", global_name]

        # An object without ``__eq__`` differs from any copy of it, so it is represented by a serial
        # number. Its attributes are hashed later, when `_walk` takes it from the queue.
        is_taken_from_queue = value is self._graph.taken_from_queue
        if is_compared_by_identity(cls) and not is_taken_from_queue:
            return self._graph.enqueue(value, self._context)

        # An HTTP API client is hashed by settings such as its URL, and not by its connections.
        if may_be_client(cls) and holds_headers(value):
            return self._describe_api_client(value, max_depth)
        return None

    def _describe_class_and_state(self, value: Any, max_depth: int) -> list[Any]:
        """Describe an object by its class, its attributes, and its type arguments if it has any."""
        cls: type = type(value)
        state = self._read_state(value)
        contents = self._describe_state(value, state, self._context_inside(value), max_depth)

        # An instance of a generic class, as from ``Box[int]()``, keeps that type in its dict.
        type_hint = vars(value).get(ALIAS) if has_instance_dict(cls) else None
        if type_hint:
            type_hint = self.describe(type_structure(type_hint), max_depth)

        # `_describe_class` refuses a class that cannot be looked up by its name. That check is not
        # needed if the state comes from a library's ``__reduce__``, which names the constructor.
        is_state_from_library_pickle = not state.is_read_directly and not is_user_code(cls)
        if is_state_from_library_pickle:
            class_description = self.describe_any_class(cls)
        else:
            class_description = self._describe_class(cls)
        return ["object", class_description, contents, type_hint]

    def _singleton_name(self, value: Any) -> str | None:
        """Return the name of a library's module-level object, such as ``polars.col``, or None."""
        cls = type(value)
        graph = self._graph
        if cls not in graph.singleton_names:
            singletons = find_singletons(cls)
            graph.kept_alive += singletons.values()  # so that no other object reuses their ids
            # Go backwards, so that the first name wins if an object has several.
            graph.singleton_names[cls] = {
                id(singleton): name for name, singleton in reversed(singletons.items())
            }
        return graph.singleton_names[cls].get(id(value))

    def _describe_api_client(self, client: Any, max_depth: int) -> list[Any]:
        """Describe an HTTP API client by its settings, without its connections and credentials."""
        settings = self._read_client_settings(client)
        if settings.has_credentials_provider:
            error = TypeError(
                "its credentials are refreshed automatically, so tiercluster cannot tell which "
                "account it uses"
            )
            if not self._tolerate_error(error, client):
                raise error

        self.has_client = True
        self.secrets |= settings.secrets

        # Describe what the client holds from outside its library, such as the user's hooks.
        state = State(attrs={}, extras=tuple(settings.external_objects))
        external_objects = self._describe_state(
            client, state, self._context_inside(client), max_depth
        )
        return ["client", self.describe_any_class(type(client)), settings.digest, external_objects]

    def _read_client_settings(self, client: Any) -> Settings:
        return Settings(client, self.scope.function)

    def _mask_secrets(self, attrs: dict[str, Any]) -> dict[str, Any]:
        return masked_attributes(attrs, self.secrets)

    def _read_state(self, value: Any) -> State:
        """Return the attributes and other data that distinguish an object within its class."""
        if issubclass(type(value), io.BytesIO | io.StringIO):
            return self._read_stream_state(value)

        state = model_state(value) or state_of(value)  # ML models and the like have special rules

        # A sentinel, such as ``MISSING = object()``, has no attributes that could identify it.
        has_no_attributes = state.is_read_directly and not state.attrs
        is_anonymous_sentinel = (
            has_no_attributes and is_sentinel_class(type(value)) and not is_named_sentinel(value)
        )
        if not is_anonymous_sentinel:
            return state

        sentinel_state = self._sentinel_state(value)
        if type(value) is SENTINEL:  # code can read the name of a built-in ``sentinel("NAME")``
            return sentinel_state._replace(extras=(*sentinel_state.extras, *state.extras))
        return sentinel_state

    def _read_stream_state(self, stream: Any) -> State:
        """Return the state of a `BytesIO` or `StringIO`, and record its position separately."""
        # Call the methods of the base classes, since a subclass may override them.
        if isinstance(stream, io.BytesIO):
            content: Any = io.BytesIO.getvalue(stream)
            newline = None
        else:
            content, newline = io.StringIO.__getstate__(stream)[:2]  # type: ignore[index]

        self._graph.stream_positions.append(StreamPosition(stream, offset=stream.tell()))
        return State(attributes(stream), extras=(content, newline))

    def _sentinel_state(self, value: Any) -> State:
        """Return an empty state to hash for a sentinel such as ``object()`` in a library's object.

        There, the attribute that holds the sentinel tells what it means.

        Raises:
            TypeError: The sentinel is in the user's own data, where only its identity tells that.
        """
        if self._context.owned_by is OwnedBy.USER:
            raise TypeError(
                f"{type(value).__qualname__} objects are compared by identity, and have no content "
                "to hash"
            )
        return State({})

    def _context_inside(self, value: Any) -> _Context:
        """Return the context that applies while the attributes of ``value`` are hashed.

        The context holds two facts:

        - Who owns the attributes. Strings in a library's object are searched for file names.
        - Which enclosing object may be a connection, such as one to a database. If an attribute
          turns out to be unhashable, like a socket, that whole object is left out of the hash.
        """
        cls: type = type(value)
        if is_user_code(cls):
            return _IN_USER_DATA

        owned_by, possible_connection = self._context
        is_entering_library = owned_by is OwnedBy.USER and not is_stdlib_class(cls)
        if is_entering_library:
            owned_by = OwnedBy.LIBRARY

        if possible_connection is None and _may_be_connection(value):  # keep the outermost one
            possible_connection = value
        return _Context(owned_by, possible_connection)

    def _describe_state(
        self, value: Any, state: State, context: _Context, max_depth: int
    ) -> list[Any]:
        """Describe an object by its attributes' names, their values, and its other contents.

        ``context`` says whether these are the user's data or a library's. It applies to all nested
        values, until this method returns.
        """
        outer_context = self._context
        self._context = context
        try:
            attrs = self._select_attributes(value, state)
            self.paths += state.paths  # such as the files that a lazy query will read

            values = self._describe_items(attrs.values(), max_depth)
            if _are_few_identifiers(attrs):  # ordinary names can be hashed as they are
                names = list(attrs)
            else:
                names = self._describe_items(attrs, max_depth)

            if context is _IN_USER_DATA:
                # Kept so that a warning can name the attribute that a function has changed.
                self._graph.user_objects.append(ObjectSnapshot(type(value).__name__, names, values))
            return [names, values, self._describe_items(state.extras, max_depth)]
        finally:
            self._context = outer_context

    def _select_attributes(self, value: Any, state: State) -> dict[str, Any]:
        """Return the attributes of an object that belong in its hash, with credentials masked."""
        attrs = state.attrs
        if self._context.owned_by is OwnedBy.DECORATOR:  # an object such as a `numpy.vectorize`
            # An attribute that is neither pickled nor simple is probably compiled code.
            attrs = {
                name: attribute
                for name, attribute in state.attrs.items()
                if name not in state.names_not_in_pickle or _is_primitive_or_function(attribute)
            }

        untracked = self.scope.untracked
        if untracked:  # the attributes that the user has excluded, like "Model.calls"
            cls = type(value)
            attrs = {
                name: attrs[name] for name in attrs if f"{cls.__name__}.{name}" not in untracked
            }

        attrs = self._remove_caches(value, attrs)
        if any(map(may_hold_secret, attrs)):
            attrs = self._mask_secrets(attrs)
        return attrs


@lru_cache(MAX_CLASSES)
def only_logs_or_schedules(cls: type) -> bool:
    """Return whether a class only reports on or schedules work, as loggers and locks do."""
    is_rate_limiter = cls.__name__.endswith(("Limiter", "Throttler")) and hasattr(cls, "acquire")
    if is_rate_limiter and not is_user_code(cls):
        return True
    return has_base(cls, _INERT_CLASSES)


def _may_apply_to_any(hash_by: HashBy, classes: Iterable[type]) -> bool:
    """Return whether ``hash_by`` may apply to a nested object of one of these classes."""
    classes_with_rules = tuple(hash_by)
    candidates = set(classes) - BUILT_IN_TYPES
    try:
        return any(issubclass(cls, classes_with_rules) for cls in candidates)
    except TypeError:  # a protocol with attributes supports only `isinstance`
        return True


def _entries_of_cache(role: AttributeRole, cache: Any) -> list[tuple[tuple[Any, ...], Any]]:
    """Return the keys and values in an internal cache. Only a dict of results has several."""
    if role is AttributeRole.MEMO and type(cache) in _DICT_TYPES:
        # Wrap each key in a tuple, so that no key can be mistaken for `_WHOLE_ATTRIBUTE`.
        return [((key,), item) for key, item in list(cache.items())]
    return [(_WHOLE_ATTRIBUTE, cache)]


def _decorator_options_of(wrapper: Any) -> State:
    """Return the state of the object that a library's decorator has wrapped a function in.

    The private attributes that the object's methods assign later are left out. They hold a cache
    or compiled code, and not options.
    """
    cls: type = type(wrapper)
    state = callables.wrapper_state(wrapper)

    options = {}
    for name, value in state.attrs.items():
        is_internal = name.startswith("_") and is_written(cls, name)
        if not is_internal:
            options[name] = value
    return state._replace(attrs=options)


def _is_generated_for_user(cls: type) -> bool:
    """Return whether the standard library has created a class on the user's behalf.

    A class from `dataclasses.make_dataclass`, for example, claims to be in the module ``types``.
    """
    module = module_of(cls)
    may_be_generated = is_dataclass(cls) or module in ("abc", "types")
    return may_be_generated and class_named(f"{module}:{cls.__qualname__}") is not cls


def _may_be_connection(value: Any) -> bool:
    """Return whether a library's object is a client or lacks ``__eq__``, as connections do."""
    cls: type = type(value)
    if not (is_compared_by_identity(cls) or may_be_client(cls)):
        return False
    # Callables and ML models also lack ``__eq__``, but their state must be hashed.
    return not (callable(value) or is_model(cls))


def _has_cache_attribute(cls: type, attribute_columns: list[Column]) -> bool:
    """Return whether any instance of a class has a cached property or the like.

    Such a cache must be hashed apart from the other attributes, which cannot be done in bulk.
    """
    _lengths, names, _values = attribute_columns
    distinct_names = tuple(dict.fromkeys(names))
    return bool(cache_roles(cls, distinct_names))


def _extra_path_attributes(path: PurePath) -> dict[str, Any]:
    """Return whatever distinguishes a path object apart from its class and its text."""
    # pathlib's own attributes are only caches.
    extra = {name: value for name, value in attributes(path).items() if not hasattr(Path, name)}

    # The text of a subclass may not determine its parts, for example if it overrides `__str__`.
    pure_class = PureWindowsPath if isinstance(path, PureWindowsPath) else PurePath
    reparsed = pure_class(str(path))
    if (path.drive, path.parts) != (reparsed.drive, reparsed.parts):
        extra["parts"] = (path.drive, path.parts)
    return extra


def _identifying_parts(value: Any) -> tuple[Any, ...] | None:
    """Return the values to hash for an enum member, method, partial, logger or `StandsFor`.

    Return None for any other object. Pickle is of no use for these types, since it would refer to
    them only by name.
    """
    match value:
        case StandsFor():  # a tiercluster client or cached function, which names a substitute
            return (value._stands_for(),)
        case Enum():
            # A flag such as ``READ | WRITE``, or a member from ``_missing_``, needs its value too.
            is_declared_member = type(value).__members__.get(value._name_) is value
            is_name_enough = is_declared_member and not isinstance(value, Flag)
            return (value._name_, None if is_name_enough else value._value_)
        case MethodType():
            return (value.__func__, value.__self__)
        case BuiltinFunctionType():
            return (value.__module__, value.__qualname__, value.__self__)
        case partial():
            attrs = without_wraps_metadata(attributes(value))
            return (value.func, value.args, value.keywords, attrs)
        case logging.Logger():
            return (value.name,)
    return None


def _current_state_of(variable: ContextVar[Any]) -> tuple[Any, ...]:
    """Return a context variable's name, whether it is set, and its value or default if any."""
    is_set = variable in copy_context()  # ``variable.get(other)`` can tell this from the default
    try:
        return variable.name, is_set, variable.get()
    except LookupError:
        return variable.name, is_set


def _are_few_identifiers(names: Collection[Any]) -> bool:
    are_strings = set(map(type, names)) == {str}
    return are_strings and len(names) < MIN_ROWS and "".join(names).isidentifier()


def _any_has_key(dicts: Iterable[Mapping[Any, Any]], key: str) -> bool:
    # Hot path: this loop runs in C.
    return any(map(contains, dicts, repeat(key)))


def _is_small(container: Any) -> bool:
    """Return whether a built-in container holds only a few primitive values."""
    if len(container) > MAX_INLINE or not PRIMITIVES.issuperset(map(type, container)):
        return False
    return type(container) is not dict or PRIMITIVES.issuperset(map(type, container.values()))


def _is_primitive_or_function(value: Any) -> bool:
    return type(value) in PRIMITIVES or type(value) in (FunctionType, partial)
