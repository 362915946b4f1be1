"""Fingerprints: hashes of values, from which the keys of cached functions are built.

Two values have the same fingerprint only if code could not tell them apart; otherwise a call could
get the result of another. A value has the same fingerprint in every process; otherwise processes
would miss each other's results and invalidations. A value for which this cannot be guaranteed is
refused with TypeError.

A fingerprint covers types, the order of a dict, time zones and every attribute. It ignores the
order of a set, which Python does not keep stable, and whether two equal values are one object if
they are hashed by value, as tuples are. The exact rules come first: for built-in types, for code,
and for arrays and tables, which are described by the components that they are serialized as. Any
other object consists of what `states` says.

Code and files appear only by name here. A `Description` collects them, so that `reach` and `files`
can add their contents. See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import re
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum, Flag, auto
from functools import cache, lru_cache, partial
from itertools import chain, compress, count, filterfalse, islice, repeat
from operator import contains, length_hint, ne
from pathlib import Path, PurePath, PureWindowsPath
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any, Final, NamedTuple

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.patching import unpatched
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.bytecode import analyze, digest_of
from tiercluster.memoize.code.origins import (
    class_identity,
    globals_in,
    is_user_code,
    module_name,
    portable_path,
)
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import NATIVE_TESTS, POSIX_NAMES, slashed
from tiercluster.values.classes import (
    ALIAS,
    MAX_CLASSES,
    attributes,
    class_named,
    module_of,
    native_base,
    note_copy,
    package_of,
)
from tiercluster.values.digests import remembered
from tiercluster.values.shapes import library_name, library_shape, registered_shape

from . import columns
from .cache_attributes import Role, is_written, roles
from .changes import Entry, Fingerprint, Position, fill_of
from .clients import Settings, holds_headers, may_be_client, reads_store
from .columns import MIN_ROWS, PRIMITIVES, SCALARS, Column
from .constants import CONSTANTS, Constant, has_constant
from .labels import Labels
from .models import is_model, is_module, model_state, with_sorted_indices
from .references import DataPath, path_in, texts_in, variables_in
from .secrets import masked_attributes, may_hold_secret
from .states import (
    State,
    has_base,
    is_compared_by_identity,
    is_proxy,
    is_record,
    is_standard,
    peek_attribute,
    state_of,
    states_of,
    without_notes,
)
from .type_hints import TYPING_MODULES, type_structure

HashBy = Mapping[type[Any], Callable[[Any], Any]]

MAX_DEPTH: Final = 50  # of the recursion; what lies deeper waits in a queue
MAX_OBJECTS: Final = 200_000  # in that queue, for one value; they take a few seconds
MAX_PATHS: Final = 10_000  # that the libraries' objects in one value may name
MAX_INLINE: Final = 16  # primitive items of a container that is described anew at each occurrence
OUTLINE_DEPTHS: Final = (1, 4, 16)  # to which a set's members are compared, until all differ
MAX_OUTLINED: Final = 256  # parts of one object in that comparison
LRU_CACHE_WRAPPER: Final[type] = type(cache(len))  # also what `functools.lru_cache` returns
_BUILT_IN = PRIMITIVES | {tuple, list, dict, set, frozenset}
_INLINE = frozenset((tuple, list, dict, set))
_MEMOS = (dict, OrderedDict, defaultdict)
_DESCRIPTORS = (MethodDescriptorType, WrapperDescriptorType, ClassMethodDescriptorType)
_WRAPPED = ("__wrapped__", "py_func", "pyfunc")  # where a decorator's object keeps the function
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# Classes whose objects report on a computation or schedule it, and do not change its result.
_INERT = (
    r"logging\.(Logger|LoggerAdapter|Handler)|(structlog|loguru)\..*Logger\w*"
    r"|_thread\.(lock|RLock)|threading\.(_RLock|Semaphore|Condition|Barrier)"
    r"|asyncio\.locks\.(Lock|Semaphore)|concurrent\.futures\._base\.Executor"
    r"|multiprocessing\.pool\.Pool|joblib\.parallel\.Parallel"
)
_OF_WRAPT = ("_FunctionWrapperBase", "CallableObjectProxy", "PartialCallableObjectProxy")


class StandsFor:
    """Base class for clients and cached functions, which may be arguments or closure variables.

    Their attributes (sockets, threads) have no fingerprint, so `_stands_for` supplies a value to
    use instead. The name of the class is included, too: moving or renaming a subclass changes the
    keys of cached functions.
    """

    def _stands_for(self) -> object:
        raise NotImplementedError


class Scope(NamedTuple):
    """The cached function for whose key a value is described.

    Attributes:
        function: Its name. The cookies that this function has received are left out.
        untracked: Its option of that name. An entry ``Class.attribute`` leaves that attribute out.
    """

    function: str = ""
    untracked: frozenset[str] = frozenset()


class Holder(Enum):
    """The kind of object whose state contains the value that is being described."""

    USER = auto()
    LIBRARY = auto()  # its strings may refer to files and to the environment
    WRAPPER = auto()  # of a library's decorator: what has no fingerprint there is its machinery


class _Context(NamedTuple):
    """The surroundings of the value that is being described.

    Attributes:
        holder: The kind of object that contains the value.
        owner: The outermost enclosing library object that is compared by identity. If the value is
            a socket or a lock, the owner is a *handle*, and is hashed by its class alone.
    """

    holder: Holder = Holder.USER
    possible_handle: Any = None


class _Cached(NamedTuple):
    """An entry of an object's internal cache, which is hashed separately from the object.

    Attributes:
        place: The object's number, the attribute's name, and the key if the cache is a dict.
    """

    place: tuple[int, str, Any]
    role: Role
    value: Any
    context: _Context


class _Nesting(NamedTuple):
    """The position of a column within a nested collection.

    Attributes:
        most_cells: The limit on the length of the columns nested in this column.
        groups: The enclosing groups of values, from which this column was split.
    """

    most_cells: int
    groups: tuple[Column, ...] = ()

    def most_cells_of(self, group: Column) -> int:
        """Return the limit on the length of a group's columns.

        Inner groups get a lower limit, since rows often share a larger container of settings.
        """
        if not self.groups:
            return self.most_cells
        return min(self.most_cells, columns.MAX_INNER_CELLS * len(group))

    def may_recur(self, group: Column) -> bool:
        """Return whether these values may be in an enclosing group, too, as in a cycle."""
        alike = [outer for outer in self.groups if type(outer[0]) is type(group[0])]
        if not alike or isinstance(group[0], tuple):  # a cycle needs something mutable
            return False
        if isinstance(group[0], Hashable):  # its key must not depend on whether it is shared
            return True
        return not set(map(id, group)).isdisjoint(map(id, chain.from_iterable(alike)))


class TooLarge(TypeError):
    """A value is too large to hash. No single part is the cause, so none can be left out."""


_OUTSIDE = _Context()


class _Graph:
    """The objects in one value. Each is described once, however they refer to each other.

    Mostly an object stands for itself by the hash of its state. But one that is compared by
    identity, contains itself or lies too deep gets a number, and is described later. The numbers
    follow the order of the walk, so they are the same in every process.
    """

    def __init__(self) -> None:
        self.known: dict[int, tuple[Any, Any]] = {}  # with the object, so that its id stays its own
        self.open: set[int] = set()
        self.numbered: list[Any] = []
        self.waiting: deque[tuple[Any, _Context]] = deque()
        self.current: Any = None  # the one that was taken from ``waiting``
        self.classes: dict[int, tuple[list[Any], type]] = {}
        self.singletons: dict[type, dict[int, tuple[str, Any]]] = {}
        self.outlines: dict[tuple[int, int], tuple[bytes, Any]] = {}  # by id and depth
        self.mere_texts: set[str] = set()  # they name no file, like the version in each tree
        self.objects = 0
        self.users_objects: list[tuple[str, list[Any], list[Any]]] = []  # see `Fingerprint.objects`
        self.cached: list[_Cached] = []
        self.with_caches: dict[int, int] = {}  # by id, how many ``objects`` came before
        self.repeats: list[tuple[int, int]] = []  # where those occur again
        self.mutables: list[Any] = []  # at each occurrence; see `Description._shared`
        self.positions: list[Position] = []
        self.layouts: list[bytes] = []  # of sparse matrices, as they are before any sorting
        self.variables: list[tuple[str, str | None]] = []  # of the environment

    def number(self, value: Any, context: _Context) -> list[Any]:
        if len(self.numbered) >= MAX_OBJECTS:
            raise TooLarge(f"it consists of more than {MAX_OBJECTS:,} objects")
        described = ["number", len(self.numbered)]
        self.known[id(value)] = described, value
        self.numbered.append(value)
        self.waiting.append((value, context))
        return described


class Description:
    """Converts values to nested lists of primitive values, and hashes those lists.

    Each list begins with the kind of thing that it describes, so different types never look alike.

    Attributes:
        definitions: The functions, classes and modules in the values whose code must be hashed too,
            by label.
        paths: The file paths in the values.
        secrets: The credentials in the values that their fingerprints leave out, by name.
        has_tensors: The values hold a tensor or a module of PyTorch.
        includes_class_code: The classes' code will be added, so their names need not be unique.
        trusts_constants: A value in `constants` is described as it was when it was declared.
        has_store: The values hold a client of a data store, whose data is in no fingerprint.
        scope: The cached function that the fingerprints are for.
    """

    includes_class_code = True
    trusts_constants = True
    has_tensors = False
    has_store = False
    scope = Scope()
    _primitive_types = PRIMITIVES
    _context = _OUTSIDE
    _graph: _Graph
    _mutables: list[Any] | None = None  # the mutable objects in all arguments so far
    _enclosing: Sequence[_Graph] = ()  # the graphs of the values whose caches hold this value

    def __init__(self, labels: Labels, hash_by: HashBy, checkout: str = "") -> None:
        self._labels = labels
        self._hash_by = hash_by
        self._checkout = checkout
        self.definitions: dict[Symbol, Any] = {}
        self.paths: list[str] = []
        self.secrets: dict[str, str] = {}
        self._earlier: dict[int, tuple[Any, Any]] = {}  # the numbered objects of earlier values
        self._handles: dict[int, tuple[Exception, Any]] = {}  # owners of what has no fingerprint

    @property
    def modules(self) -> set[str]:
        """The `Labels.modules` of the values so far."""
        return self._labels.modules

    def _note_module(self, name: str) -> None:
        if self._context.holder is Holder.USER:  # the dependencies of libraries are not recorded
            self._labels.modules.add(name)

    def digest(self, value: Any) -> bytes:
        """Return the hash of a value.

        Raises:
            TypeError: A part of the value cannot be hashed. The message says which.
        """
        found = self.fingerprint(value)
        if found.refusal:
            raise TypeError(found.refusal)
        return found.digest

    def fingerprint_argument(self, value: Any) -> Fingerprint:
        """Return the fingerprint of a call's argument, applying ``hash_by`` to built-in types too.

        That must not happen in nested values, where built-in types make up the state of all
        objects.
        """
        if type(value) in self._hash_by and type(value) in _BUILT_IN:
            identity = call_user_code(self._hash_by[type(value)], value)
            digest = digest_of(["identified", type(value).__name__, self.digest(identity)])
            return Fingerprint(digest, digest)
        if self._mutables is None:
            self._mutables = []
            self._firsts: dict[int, int] = {}  # by id, the first place of each in that list
        return self.fingerprint(value)

    def fingerprint(self, value: Any) -> Fingerprint:
        """Return the hashes of a value, with and without its internal caches.

        Raises:
            TypeError: A part other than a cache cannot be hashed.
        """
        if type(value) in self._primitive_types and not (CONSTANTS and self.constant_for(value)):
            is_long = length_hint(value) > columns.SLICE_CHARS
            digest = columns.digest_of_text(value) if is_long else digest_of(value)
            return Fingerprint(digest, digest)
        try:
            settled = self._settled(value)
            found = self._with_caches(settled)
        except TypeError:
            raise
        except Exception as error:  # raised by the value's own methods
            raise_wrapped_interrupt(error)
            raise TypeError(f"{type(error).__name__}: {error}") from error
        for numbered in self._graph.numbered:
            self._earlier[id(numbered)] = ["earlier", len(self._earlier)], numbered
        return found

    # --- the walk -------------------------------------------------------------------------------

    def _settled(self, value: Any) -> bytes:
        """Return the hash of a value without its internal caches.

        A handle, such as a connection, is hashed by its class alone, since its state changes with
        use. A handle is only recognized from its contents, so finding one requires a second walk.
        """
        definitions = dict(self.definitions)
        paths = len(self.paths)
        handles = len(self._handles)
        digest = self._walk(value)
        if len(self._handles) == handles:
            return digest
        self.definitions = definitions
        del self.paths[paths:]
        return self._walk(value)

    def _walk(self, value: Any) -> bytes:
        self._graph = graph = _Graph()
        outer = self._context
        described = [self.describe(value, MAX_DEPTH)]
        try:
            while graph.waiting:
                graph.current, self._context = graph.waiting.popleft()
                if id(self._context.possible_handle) not in self._handles:
                    described.append(digest_of(self._tolerantly(graph.current, MAX_DEPTH)))
        finally:
            self._context = outer
        return digest_of(described)

    def describe(self, value: Any, levels: int) -> Any:
        """Describe a value, descending at most ``levels`` deep. TypeError if it is refused."""
        if CONSTANTS and id(value) in CONSTANTS and (constant := self.constant_for(value)):
            return self._describe_constant(value, constant)
        kind: Any = type(value)
        if kind in PRIMITIVES:
            return value
        if kind.__hash__ is None and self._context is _OUTSIDE:
            self._graph.mutables.append(value)
        if kind in SCALARS or (kind in _INLINE and _is_small(value)):
            return self._tolerantly(value, levels)
        graph = self._graph
        address = id(value)
        may_be_known = address in graph.known or self._earlier or self._enclosing
        if may_be_known and (known := self._known(address)):
            return known
        if address in graph.open or levels <= 0:
            return graph.number(value, self._context)
        objects = graph.objects
        cached = len(graph.cached)
        graph.open.add(address)
        try:
            described = self._tolerantly(value, levels)
        finally:
            graph.open.discard(address)
        if len(graph.cached) > cached:
            graph.with_caches[address] = objects
        if address not in graph.known:  # otherwise it has got a number meanwhile
            graph.known[address] = ["value", digest_of(described)], value
        return graph.known[address][0]

    def _shared(self) -> list[tuple[int, int]]:
        """Return the position of each repeated mutable object, with that of its first occurrence.

        Code can tell one list or array that it gets twice from two equal ones. Sharing within a
        library's objects is ignored.
        """
        if self._mutables is None or not self._graph.mutables:
            return []
        start = len(self._mutables)
        self._mutables += self._graph.mutables
        firsts = list(map(self._firsts.setdefault, map(id, self._graph.mutables), count(start)))
        if len(self._firsts) == len(self._mutables):
            return []
        return list(compress(enumerate(firsts, start), map(ne, firsts, count(start))))

    def _known(self, address: int) -> Any:
        """Return the description of an object that was met before, or None for a new object."""
        graph = self._graph
        if address in graph.with_caches:  # its hash is also that of a copy with other caches
            graph.repeats.append((graph.objects, graph.with_caches[address]))
        if found := graph.known.get(address) or self._earlier.get(address):
            return found[0]
        for depth, outer in enumerate(self._enclosing):
            if found := outer.known.get(address):
                return ["enclosing", depth, found[0]]
        return None

    def _tolerantly(self, value: Any, levels: int) -> Any:
        """Describe a value, or only its class if that fails and `_leaves_out` permits it."""
        try:
            return self._describe_by_type(value, levels - 1)
        except Exception as error:  # also from the value's own methods
            raise_wrapped_interrupt(error)
            if type(error) is TooLarge or not self._tolerate_error(error):
                raise
            if (owner := self._context.possible_handle) is not None:
                self._handles.setdefault(id(owner), (error, owner))
            return ["unseen", self.describe_any_class(type(value))]

    def _tolerate_error(self, error: Exception) -> bool:
        """Return whether to skip a part that cannot be hashed, instead of raising the error."""
        return self._context.holder is Holder.WRAPPER

    def _note_volatile(self) -> None:
        """Tell a subclass that the value can change while it holds the same objects."""

    def _describe_by_type(self, value: Any, levels: int) -> Any:
        kind: type = type(value)
        if kind is tuple or kind is list:
            return [kind.__name__, *self._describe_items(value, levels)]
        if kind is dict:
            if self._context.holder is not Holder.USER and "__builtins__" in value:
                raise TypeError("it holds all globals of a module")
            return [
                "dict",
                self._describe_items(value, levels),
                self._describe_items(value.values(), levels),
            ]
        if kind is set or kind is frozenset:
            if len(value) >= MIN_ROWS and columns.are_sortable(value):
                return [kind.__name__, self._describe_items(sorted(value), levels)]
            members = (self._describe_items([member], levels) for member in self._in_order(value))
            return [kind.__name__, *sorted(map(digest_of, members))]
        if self._hash_by and (listed := self._find_hash_by_class(value)):
            others = {other: how for other, how in self._hash_by.items() if other is not listed}
            return self._identified(value, self._hash_by[listed](value), others)
        if kind is OrderedDict and not vars(value):
            return [
                "OrderedDict",
                self._describe_items(value, levels),
                self._describe_items(value.values(), levels),
            ]
        if kind in SCALARS:
            return [kind.__name__, *self._describe_items(value.__reduce_ex__(4)[1], levels)]
        if name := library_name(kind):
            return self._describe_table(name, value, levels)
        if hasattr(kind, "__cache_key__"):
            return self._identified(value, value.__cache_key__(), self._hash_by)
        if shape := registered_shape(kind):
            return self._identified(value, shape.components(value), {})
        return self._describe_code(value, levels) or self._describe_object(value, levels)

    def _in_order(self, members: Collection[Any]) -> Collection[Any]:
        """Sort the members of a set, so that they are numbered alike in every process.

        A set's own order follows addresses and the hash seed. Members are compared ever deeper, as
        in the Weisfeiler-Leman test. A tie that remains can only cause a miss.
        """
        if PRIMITIVES.issuperset(map(type, members)):
            return members
        for levels in OUTLINE_DEPTHS:
            outline = partial(self._outline, levels=levels)
            if len(set(map(outline, members))) == len(members):
                break
        return sorted(members, key=outline)

    def _outline(self, value: Any, levels: int) -> bytes:
        kind: type = type(value)
        if kind in PRIMITIVES or not levels:
            return digest_of(value if kind in PRIMITIVES else [kind.__name__])
        outlines = self._graph.outlines
        if (id(value), levels) not in outlines:
            parts = (self._outline(part, levels - 1) for part in _parts_of(value))
            found = sorted(parts) if kind in (set, frozenset) else [*islice(parts, MAX_OUTLINED)]
            outlines[id(value), levels] = digest_of([kind.__name__, found]), value
        return outlines[id(value), levels][0]

    def _describe_items(self, items: Collection[Any], levels: int) -> list[Any]:
        """Describe the items of a collection."""
        if not items:
            return []
        if len(items) >= MIN_ROWS:
            return [["rows", *(self._batch(rows, levels) for rows in columns.batches(items))]]
        if self._context is not _OUTSIDE:
            items = self._with_texts_read(items)
        leaves = () if CONSTANTS and has_constant(items) else self._primitive_types
        return [item if type(item) in leaves else self.describe(item, levels) for item in items]

    def _with_texts_read(self, items: Collection[Any]) -> Collection[Any]:
        if self._context.holder is Holder.LIBRARY:
            self._note_references(texts_in(items))
        elif self._context.holder is Holder.WRAPPER:  # a decorator often generates a random name
            return [_UUID.sub("", item) if type(item) is str else item for item in items]
        return items

    def _note_references(self, texts: Sequence[str]) -> None:
        for text in filterfalse(self._graph.mere_texts.__contains__, texts):
            if "$" in text and (variables := variables_in(text)):
                self._graph.variables += [pair for pair in variables if pair[1] is not None]
                self._note_volatile()
            elif path := path_in(text):
                self.paths.append(path)
            else:
                self._graph.mere_texts.add(text)
        if texts and len(self.paths) > MAX_PATHS:
            raise TooLarge(f"it names more than {MAX_PATHS:,} files")

    def _inner(self, hash_by: HashBy) -> Description:
        """Return a new `Description` for a nested value, which numbers its objects separately."""
        inner = Description(self._labels, hash_by, self._checkout)
        inner.includes_class_code = self.includes_class_code
        inner.trusts_constants = self.trusts_constants
        inner.scope = self.scope
        return inner

    def _adopt(self, inner: Description) -> None:
        self.definitions.update(inner.definitions)
        self._adopt_findings(inner)

    def _adopt_findings(self, inner: Description | Constant) -> None:
        self.paths += inner.paths
        self.secrets |= inner.secrets
        self.has_tensors |= inner.has_tensors
        self.has_store |= inner.has_store

    def _exactly(self, value: Any, hash_by: HashBy) -> bytes:
        if (
            type(value) is list
            and len(value) < MIN_ROWS
            and PRIMITIVES.issuperset(map(type, value))
        ):
            return digest_of(value)
        inner = self._inner(hash_by)
        digest = inner.digest(value)
        self._adopt(inner)
        return digest

    # --- constants --------------------------------------------------------------------------------

    def constant_for(self, value: Any) -> Constant | None:
        """Return what is known of a declared value, or None if the value must be read."""
        constant = CONSTANTS.get(id(value))
        if constant is None or not self.trusts_constants:
            return None
        if self._hash_by and _has_rule(self._hash_by, constant.kinds):
            return None  # the rule may know more than the value holds, such as a version
        if any(definition() is None for _, definition in constant.definitions):
            return None
        return constant

    def _describe_constant(self, value: Any, constant: Constant) -> list[Any]:
        self._graph.mutables.append(value)
        self._graph.variables += [(name, os.environ.get(name)) for name in constant.variables]
        self.modules.update(constant.modules)
        self._adopt_findings(constant)
        labels = []
        for name, reference in constant.definitions:
            if isinstance(definition := reference(), type):
                note_copy(definition)
            labels.append(self._add_definition(definition, name))
        return ["declared", constant.digest, labels]

    # --- many values at once --------------------------------------------------------------------

    def _batch(self, rows: Column, levels: int) -> bytes:
        """Hash a slice of a long collection, reusing the hash of plain rows seen before."""

        def compute(description: Description) -> bytes:
            nesting = _Nesting(columns.MAX_CELLS * len(rows))
            return digest_of(description._column(rows, levels, nesting))

        is_large = len(rows) == columns.BATCH_ROWS and type(rows[0]) not in PRIMITIVES
        if not is_large or self._context is not _OUTSIDE or levels <= columns.MAX_PLAIN_DEPTH:
            return compute(self)
        containers = columns.plain_containers(rows)
        if containers is None or not self._accept_plain_rows(rows, containers):
            return compute(self)
        inner = self._inner({})
        inner._graph = _Graph()
        return remembered(lambda: [b"rows", columns.plain_memory(rows)], partial(compute, inner))

    def _accept_plain_rows(self, rows: Column, containers: Column) -> bool:
        """Return whether rows of built-in containers and primitives may be hashed in bulk.

        Always True here, but a subclass may refuse. The lists and dicts in the rows
        (``containers``) are recorded, so that an object that occurs twice is noticed.
        """
        self._graph.mutables += containers
        return True

    def _column(self, items: Column, levels: int, nesting: _Nesting) -> list[Any]:
        if len(items) < MIN_ROWS:
            return ["few", *self._describe_items(items, levels)]
        kinds = set(map(type, items))
        if kinds <= PRIMITIVES:
            leaves = list(self._with_texts_read(items)) if str in kinds else items
            return ["leaves", self._digest_of_leaves(leaves, kinds)]
        if len(kinds) == 1:
            if described := self._group(items, levels, nesting):
                return described
        elif len(kinds) <= columns.MAX_KINDS:
            codes, groups = columns.by_kind(items)
            return ["kinds", codes, *(self._column(group, levels, nesting) for group in groups)]
        return ["each", *(self.describe(item, levels) for item in self._with_texts_read(items))]

    def _digest_of_leaves(self, leaves: Column, kinds: set[type]) -> bytes:
        return columns.digest_of_leaves(leaves, kinds)

    def _group(self, group: Column, levels: int, nesting: _Nesting) -> list[Any] | None:
        """Describe many values of one class for hashing, a field at a time across all of them.

        Return None if the values must be described one by one instead.
        """
        kind: Any = type(group[0])
        outer = self._context
        if levels <= 0 or nesting.may_recur(group) or _is_disguised(kind):
            return None
        if CONSTANTS and self.trusts_constants and has_constant(group):
            return None
        if kind not in _BUILT_IN and self._find_hash_by_class(group[0]):
            return None
        if kind is dict and outer is not _OUTSIDE and _has_any(group, "__builtins__"):
            return None
        if are_records := is_record(kind):
            found = self._columns_of_records(group, nesting.most_cells_of(group))
        else:
            found = columns.columns_of(group, nesting.most_cells_of(group))
        if found is None:
            return None
        self._note_group(group)
        self._note_module(package_of(kind))
        name = self._class(kind) if are_records else library_name(kind) or kind.__name__
        within = nesting._replace(groups=(*nesting.groups, group))
        self._context = self._context_in(group[0]) if are_records else outer
        try:
            return ["group", name, *(self._column(column, levels - 1, within) for column in found)]
        finally:
            self._context = outer

    def _columns_of_records(self, records: Column, most_cells: int) -> list[Column] | None:
        kind: type = type(records[0])
        if kind.__dictoffset__ and _has_any(map(vars, records), ALIAS):
            return None
        if issubclass(kind, dict | tuple) and sum(map(len, records)) > most_cells:
            return None
        try:
            self._class(kind)
            held, rests = states_of(records)
        except Exception:  # noqa: BLE001 - one by one, the others can still be seen
            return None
        found = columns.columns_of(held, most_cells)
        if found is None or roles(kind, tuple(dict.fromkeys(found[1]))):
            return None
        if is_compared_by_identity(kind) and not (all(held) and self._number_all(records)):
            return None
        return [*found, rests]

    def _number_all(self, records: Column) -> bool:
        """Give each record a reference number. Return False if any was met before."""
        graph = self._graph
        addresses = set(map(id, records))
        known = graph.known, self._earlier, *(outer.known for outer in self._enclosing)
        if len(addresses) < len(records) or any(table.keys() & addresses for table in known):
            return False
        for number, record in enumerate(records, len(graph.numbered)):
            graph.known[id(record)] = ["number", number], record
        graph.numbered += records
        return True

    def _note_group(self, group: Column) -> None:
        """Record values that are described column by column, and so do not pass through `of`."""
        if type(group[0]).__hash__ is None and self._context is _OUTSIDE:
            self._graph.mutables += group

    # --- caches ---------------------------------------------------------------------------------

    def _without_caches(self, value: Any, held: dict[str, Any]) -> dict[str, Any]:
        """Return an object's attributes without its caches, which are queued for `_with_caches`."""
        kind: type = type(value)
        self._graph.objects += 1
        if not (special := roles(kind, tuple(held))):
            return held
        state = dict(held)
        for name, guess in special.items():
            role = _role_with(kind, name, guess, held[name])
            if role is Role.SCRATCH:
                del state[name]
            elif role is not Role.STATE and not self._keeps_caches_inline():
                self._defer_cache(name, role, state.pop(name))
        return state

    def _keeps_caches_inline(self) -> bool:
        return self._context.holder is Holder.WRAPPER

    def _defer_cache(self, name: str, role: Role, value: Any) -> None:
        graph = self._graph
        if role is Role.MEMO and type(value) in _MEMOS:
            items = [((key,), item) for key, item in list(value.items())]
        else:
            items = [((), value)] if value is not None or role is Role.PROPERTY else []
        for key, item in items:
            graph.cached.append(_Cached((graph.objects, name, key), role, item, self._context))

    def _with_caches(self, settled: bytes) -> Fingerprint:
        """Complete a fingerprint with the cache entries that no cached function has filled in."""
        graph = self._graph
        entries: dict[bytes, Entry] = {}
        counted: list[Any] = []
        refusal = ""
        for cached in graph.cached:
            inner = self._inner(self._hash_by)
            key, found = inner._in_cache(cached, [graph, *self._enclosing])
            place = digest_of([settled, *cached.place[:2], key])
            entries[place] = Entry(cached.place[1], cached.role, found.core_digest)
            entries.update(found.entries)
            if not (fill := fill_of(place, entries[place])):
                counted.append([place, found.digest])
                refusal = refusal or found.refusal
                self._adopt(inner)
            elif fill.placeholder:
                counted.append([place, fill.placeholder])
        offsets = [position.offset for position in graph.positions]
        caches = counted and [counted, graph.repeats]
        extras: list[Any] = [caches, self._shared(), graph.variables, offsets]
        extras += graph.layouts
        digest = digest_of([settled, extras]) if any(extras) else settled
        return Fingerprint(
            digest,
            settled,
            entries,
            graph.positions,
            refusal,
            self.secrets,
            objects=graph.users_objects,
            kinds=set(map(type, graph.numbered)),
        )

    def _in_cache(self, cached: _Cached, enclosing: Sequence[_Graph]) -> tuple[bytes, Fingerprint]:
        """Return the hash of a cache entry's key, and the fingerprint of its value.

        Each entry is described separately, so that its hash does not depend on the other entries.
        """
        self._enclosing = enclosing
        self._context = cached.context
        key = b""
        try:
            key = self.digest(cached.place[2])
            return key, self.fingerprint(cached.value)
        except TypeError as error:
            return key, Fingerprint(b"", b"", refusal=str(error))

    # --- the exact rules ------------------------------------------------------------------------

    def _find_hash_by_class(self, value: Any) -> type | None:
        """Return the most specific class in ``hash_by`` that the value is an instance of."""
        listed = [kind for kind in self._hash_by if isinstance(value, kind)]
        return max(listed, key=lambda kind: len(kind.__mro__), default=None)

    def _identified(self, value: Any, identity: Any, hash_by: HashBy) -> list[Any]:
        """Describe an object by the substitute value that its class or ``hash_by`` supplies."""
        self._note_volatile()
        return [
            "identified",
            self.describe_any_class(value.__class__),
            self._exactly(identity, hash_by),
        ]

    def _describe_table(self, name: str, value: Any, levels: int) -> Any:
        """Describe an array or table by its serialized components, or else as a general object."""
        self._note_module(name)
        if name.startswith("torch.") and hasattr(value, "requires_grad"):
            self.has_tensors = True
        if name == "numpy.ndarray" and value.dtype.kind == "O" and not value.dtype.metadata:
            cells = columns.digest_of_cells(value, partial(self._exactly, hash_by={}))
            return [name, value.shape, value.flags.fnc, cells]
        kind: type = type(value)
        shape = library_shape(kind)
        split = shape.key or shape.components
        try:
            components = list(split(value))
        except TypeError:  # such as a frame with an attribute
            if name.startswith("torch."):  # its pickle lacks the same, such as the graph
                raise
            return self._describe_object(value, levels)
        digest = self._exactly(components, {})
        if not name.startswith("scipy."):
            return [name, digest]
        self._graph.layouts.append(digest)
        ordered = remembered(
            lambda: [name.encode(), digest],
            lambda: self._exactly(list(split(with_sorted_indices(value))), {}),
        )
        return [name, ordered]

    def _describe_code(self, value: Any, levels: int) -> list[Any] | None:
        """Describe a function, class or module; None for anything else."""
        kind: Any = type(value)  # `isinstance` would ask a proxy
        if issubclass(kind, type):
            return ["class", *self._class(value)]
        if issubclass(kind, ModuleType):
            self._note_module(module := module_name(globals_in(value)))
            symbol = Symbol(SymbolKind.MODULE, module)
            if is_user_code(value):
                return ["module", self._add_definition(value, symbol)]
            return ["module", str(symbol)]
        if kind is CodeType:
            return ["code", analyze(value).digest]
        if not callable(value) or _is_disguised(kind):
            return None
        if issubclass(kind, StandsFor):
            name = f"{module_of(value)}.{getattr(value, '__qualname__', '')}"
            return [
                "cached",
                self._add_definition(value, Symbol(SymbolKind.DECORATOR_OPTIONS, name)),
            ]
        if kind in _DESCRIPTORS:
            return ["method", self._class(value.__objclass__), value.__name__]
        if imported := _imported_name(unpatched(value)):
            self._note_module(imported)
            return ["imported", imported]
        if kind is FunctionType:
            if self._context.possible_handle is not None and _is_callback(value):
                raise TypeError(f"it holds the callback {value.__qualname__}")
            return ["function", self._add_definition(value, _function_name(value))]
        if kind not in (MethodType, partial) and (wrapped := _wrapped_by_library(value)):
            return self._wrapper(value, wrapped, levels)
        return None

    def _wrapper(self, value: Any, wrapped: Any, levels: int) -> list[Any]:
        """Describe the object of a library's decorator by the wrapped function and the options.

        Private attributes that its class changes later are left out as caches or compiled code.
        """
        kind: type = type(value)
        self._note_module(package_of(kind))
        if kind is LRU_CACHE_WRAPPER:
            name = str(getattr(value, "__name__", "a function"))
            self._add_definition(value, Symbol(SymbolKind.MEMOIZED_HELPER, name))
        inside = self._describe_items(
            (wrapped, peek_attribute(value, "_self_wrapper")), levels
        )  # of wrapt
        state = _wrapper_state(value)
        held = {
            name: option
            for name, option in state.held.items()
            if not (name.startswith("_") and is_written(kind, name))
        }
        options = self._within(_Context(Holder.WRAPPER), value, state._replace(held=held), levels)
        return ["wrapper", kind.__name__, inside, options]

    def _add_definition(self, definition: Any, name: Symbol) -> str:
        label = self._labels.label_for(definition, name)
        self.definitions[label] = definition
        return self._labels.text_to_hash(label)

    def _class(self, kind: type) -> list[Any]:
        classes = self._graph.classes
        if id(kind) not in classes:
            classes[id(kind)] = [*self._class_identity(kind), *self.describe_any_class(kind)], kind
        return classes[id(kind)][0]

    def _class_identity(self, kind: type) -> Sequence[str | None]:
        try:
            return class_identity(kind, self.includes_class_code)
        except TypeError:  # it has no name to be found by, so only its code can tell it from others
            if self.includes_class_code and is_user_code(kind):
                return []
            raise

    def describe_any_class(self, kind: type) -> list[Any]:
        """Describe a class, even one that cannot be looked up by its name."""
        if is_module(kind):
            self.has_tensors = True
        # Not ``__qualname__``, which the copy in a worker has lost.
        name = Symbol(SymbolKind.CLASS, f"{module_of(kind)}.{kind.__name__}")
        if is_user_code(kind):
            note_copy(kind)  # the result may contain any class that the call reaches
            return [self._add_definition(kind, name)]
        may_be_made = is_dataclass(kind) or module_of(kind) in ("abc", "types")
        if may_be_made and class_named(f"{module_of(kind)}:{kind.__qualname__}") is not kind:
            return [
                self._add_definition(kind, name)
            ]  # the standard library has made it for the user
        self._note_module(package_of(kind))
        return [str(name), kind.__qualname__]

    def _describe_object(self, value: Any, levels: int) -> Any:
        kind: Any = type(value)
        if (
            module_of(kind) in (*TYPING_MODULES, "types")
            and (structure := type_structure(value)) is not value
        ):
            return ["hint", self.describe(structure, levels)]
        # Flask's ``current_user`` looks alike for all users.
        if _is_disguised(kind) or value.__class__ is not kind:
            raise TypeError(f"a {kind.__qualname__} is only a proxy for another object")
        if kind.__name__ == "memmap" and kind is class_named("numpy:memmap"):
            array = value.view(type(value).__base__)  # joblib passes arrays as such maps
            return self._describe_by_type(array, levels)
        if module_of(kind) == "pandas.core.frame" and issubclass(kind, tuple):  # of ``itertuples``
            return ["row", kind.__name__, self.describe(value._asdict(), levels)]
        if isinstance(value, PurePath):
            return self._path(value, levels)
        if (parts := _known_parts(value)) is not None:
            return ["object", self._class(kind), *self._describe_items(parts, levels)]
        return self._any_object(value, levels)

    def _path(self, path: PurePath, levels: int) -> list[Any]:
        name = str(path)
        if isinstance(path, Path):
            name = slashed(name)
            self.paths.append(DataPath(name) if self._context.holder is Holder.LIBRARY else name)
            name = portable_path(name, self._checkout)
        # pathlib's own slots are caches.
        added = {name: value for name, value in attributes(path).items() if not hasattr(Path, name)}
        parsed = (PureWindowsPath if isinstance(path, PureWindowsPath) else PurePath)(str(path))
        if (segments := (path.drive, path.parts)) != (parsed.drive, parsed.parts):
            added["parts"] = segments  # Python 3.11 prints some different paths alike
        is_standard = package_of(type(path)) == "pathlib"  # its module differs among Pythons
        own_name = type(path).__name__
        kind = POSIX_NAMES.get(own_name, own_name) if is_standard else self._class(type(path))
        return ["path", kind, name, self.describe(added, levels)]

    # --- the general rule -----------------------------------------------------------------------

    def _any_object(self, value: Any, levels: int) -> Any:
        kind: type = type(value)
        if id(value) in self._handles:
            raise self._handles[id(value)][0]
        if self._context.possible_handle is None and is_inert(kind) and not is_user_code(kind):
            return ["inert"]
        if self._context.holder is not Holder.USER and (name := self._singleton_name(value)):
            return ["imported", name]
        if is_compared_by_identity(kind) and value is not self._graph.current:
            return self._graph.number(value, self._context)
        if may_be_client(kind) and holds_headers(value):
            return self._client(value, levels)
        state = self._read_state(value)
        described = self._within(self._context_in(value), value, state, levels)
        alias = vars(value).get(ALIAS) if kind.__dictoffset__ else None
        hint = alias and self.describe(type_structure(alias), levels)
        # A pickle says how the object is made. Its class may have no name, like a zone of pytz.
        is_named = state.is_direct or is_user_code(kind)
        return [
            "object",
            self._class(kind) if is_named else self.describe_any_class(kind),
            described,
            hint,
        ]

    def _singleton_name(self, value: Any) -> str | None:
        """Return the name of a library's module-level object, such as ``polars.col``, or None."""
        kind = type(value)
        singletons = self._graph.singletons
        if kind not in singletons:
            singletons[kind] = _singletons(kind)
        found = singletons[kind].get(id(value))
        return found[0] if found else None

    def _client(self, client: Any, levels: int) -> list[Any]:
        settings = self._read_client_settings(client)
        if settings.has_provider:
            error = TypeError("its credentials renew themselves, so its account is unknown")
            if not self._tolerate_error(error):
                raise error
        kind: type = type(client)
        self.has_store |= reads_store(kind)
        self.secrets |= settings.secrets
        state = State({}, tuple(settings.others))
        others = self._within(self._context_in(client), client, state, levels)
        return ["client", self.describe_any_class(kind), settings.digest, others]

    def _read_client_settings(self, client: Any) -> Settings:
        return Settings(client, self.scope.function)

    def _mask_secrets(self, held: dict[str, Any]) -> dict[str, Any]:
        return masked_attributes(held, self.secrets)

    def _read_state(self, value: Any) -> State:
        if issubclass(type(value), io.BytesIO | io.StringIO):
            return self._stream(value)
        state = model_state(value) or state_of(value)
        if state.is_direct and not state.held and _is_sentinel(type(value)):
            return self._sentinel_state(value)
        return state

    def _stream(self, stream: Any) -> State:
        if isinstance(stream, io.BytesIO):
            content: Any = io.BytesIO.getvalue(stream)
            newline = None
        else:
            content, newline = io.StringIO.__getstate__(stream)[:2]  # type: ignore[index]
        offset = stream.tell()
        self._graph.positions.append(Position(offset, offset >= len(content)))
        return State(attributes(stream), (content, newline))

    def _sentinel_state(self, value: Any) -> State:
        """Return an empty state to hash for a marker such as ``object()`` in a library's object.

        There, the place that holds the marker tells what it means.

        Raises:
            TypeError: The marker is in the user's own data, where only its identity tells that.
        """
        if self._context.holder is Holder.USER:
            raise TypeError(f"{type(value).__qualname__} objects are compared by identity")
        return State({})

    def _context_in(self, value: Any) -> _Context:
        kind: type = type(value)
        holder, owner = self._context
        if is_user_code(kind):
            return _OUTSIDE
        if holder is Holder.USER and not is_standard(kind):
            holder = Holder.LIBRARY
        is_handle = is_compared_by_identity(kind) and not (callable(value) or is_model(kind))
        return _Context(holder, value if owner is None and is_handle else owner)

    def _within(self, context: _Context, value: Any, state: State, levels: int) -> list[Any]:
        outer = self._context
        self._context = context
        try:
            held = state.held
            if context.holder is Holder.WRAPPER:  # its pickle has the options; the rest is compiled
                held = {
                    n: attribute
                    for n, attribute in held.items()
                    if n not in state.omitted or _is_plain(attribute)
                }
            owner = type(value).__name__
            if untracked := self.scope.untracked:
                held = {name: held[name] for name in held if f"{owner}.{name}" not in untracked}
            held = self._without_caches(value, held)
            if any(map(may_hold_secret, held)):
                held = self._mask_secrets(held)
            self.paths += state.paths
            described = self._describe_items(held.values(), levels)
            names = list(held) if _are_few_words(held) else self._describe_items(held, levels)
            if context is _OUTSIDE:
                self._graph.users_objects.append((owner, names, described))
            return [names, described, self._describe_items(state.rest, levels)]
        finally:
            self._context = outer


def _has_rule(hash_by: HashBy, kinds: Iterable[type]) -> bool:
    """Return whether ``hash_by`` may apply to an object of one of these classes within a value."""
    try:
        return any(map(issubclass, set(kinds) - _BUILT_IN, repeat(tuple(hash_by))))
    except TypeError:  # a protocol with attributes can test only instances
        return True


def _are_few_words(names: Collection[Any]) -> bool:
    """Return whether the names of an object's attributes need no description, as most do not."""
    is_text = set(map(type, names)) == {str}
    return is_text and len(names) < MIN_ROWS and "".join(names).isidentifier()


def _has_any(dicts: Iterable[Mapping[Any, Any]], key: str) -> bool:
    return any(map(contains, dicts, repeat(key)))


def _is_small(container: Any) -> bool:
    if len(container) > MAX_INLINE or not PRIMITIVES.issuperset(map(type, container)):
        return False
    return type(container) is not dict or PRIMITIVES.issuperset(map(type, container.values()))


def _parts_of(value: Any) -> Iterable[Any]:
    """Return what tells a value from others of its class, as far as that is easily seen."""
    kind: Any = type(value)
    if kind in _BUILT_IN:
        return chain.from_iterable(value.items()) if kind is dict else value
    if issubclass(type(value), FunctionType | type):
        return [str(module_of(value)), value.__qualname__]
    try:
        held, rest, *_ = State({}) if _is_disguised(kind) else state_of(value)
        caches = roles(kind, tuple(held))
    except Exception as error:  # noqa: BLE001 - from its own methods; its description reports that
        raise_wrapped_interrupt(error)
        return ()
    return [*(held[name] for name in held if name not in caches), *rest]


def _role_with(kind: type, name: str, role: Role, value: Any) -> Role:
    """Decide whether an attribute is ordinary state or a kind of cache, given its present value.

    ``role`` is the first guess, which was made from the class ``kind`` without seeing the value.
    """
    held: type = type(value)
    is_public = role is Role.LAZY and value is not None and not name.startswith("_")
    if is_public and (is_standard(held) or library_name(held) or is_dataclass(held)):
        return Role.STATE  # unlike a model, such data is often a result that the caller reads
    if role is Role.NOTE:
        return role if held in (bool, int, float) else Role.STATE
    if role is Role.PROPERTY and not is_user_code(held) and _is_of_package(kind, package_of(held)):
        return Role.SCRATCH  # a view or an accessor, which nobody assigns
    is_store = role is Role.MEMO and "Cache" in held.__name__  # it has bookkeeping of its own
    return Role.NOTE if is_store or (role is Role.LAZY and value is False) else role


def _is_of_package(kind: type, package: str) -> bool:
    return package != "builtins" and any(package_of(base) == package for base in kind.__mro__)


# --- functions ----------------------------------------------------------------------------------


def _function_name(function: FunctionType) -> Symbol:
    code = function.__code__
    name = f"{module_name(function.__globals__)}.{code.co_qualname}"
    if code.co_name == "<lambda>":
        name += f" {analyze(code).digest.hex()[:8]}"
    return Symbol(SymbolKind.FUNCTION, name)


def _is_callback(function: FunctionType) -> bool:
    """Return whether a function is a closure that a library has made for its own use.

    Such a closure cannot be pickled, and may lead to the whole application behind a request.
    """
    is_wrapper = "__wrapped__" in vars(function)
    return bool(function.__closure__) and not is_wrapper and not is_user_code(function)


def _imported_name(value: Any) -> str | None:
    """Return the name under which an installed library exports a callable, or None."""
    kind = type(value)
    if kind is MethodType or is_user_code(value if kind is FunctionType else kind):
        return None
    if kind is BuiltinFunctionType and value in NATIVE_TESTS:
        return f"genericpath.{NATIVE_TESTS[value]}"  # as on other systems
    name = peek_attribute(value, "__qualname__", peek_attribute(value, "__name__"))
    if not isinstance(name, str):
        return None
    homes = ("numpy", "scipy.special") if kind.__name__ == "ufunc" else (module_of(value),)
    for home in homes:
        found: Any = (module := sys.modules.get(home))
        for attribute in str(name).split("."):
            found = (globals_in(found) or peek_attribute(found, "__dict__", {})).get(attribute)
        found = found.__func__ if type(found) in (classmethod, staticmethod) else found
        if unpatched(found) is value and module is not None and not is_user_code(module):
            return f"{POSIX_NAMES.get(home, home)}.{name}"
    return None


def _wrapped_by_library(value: Any) -> Any:
    """Return the function inside a wrapper such as `numpy.vectorize`, or None."""
    if is_user_code(type(value)) or value.__class__ not in (type(value), FunctionType, MethodType):
        return None
    if module_of(type(value)) == "joblib.memory":
        return value.func
    # Not by `__getattr__`, with which the client of a remote service has any name.
    held = peek_attribute(value, "__dict__", ())
    names = [name for name in _WRAPPED if name in held or hasattr(type(value), name)]
    found = next(filter(callable, (getattr(value, name) for name in names)), None)
    if found is None and type(value).__name__ == "ufunc":  # it shows its function to no one else
        return next(filter(callable, gc.get_referents(value)), None)
    return found


def _wrapper_state(wrapper: Any) -> State:
    """Return the options of a decorator's object, from its pickle or else from its properties."""
    kind: type = type(wrapper)
    if module_of(kind) == "joblib.memory":  # the rest is about its store
        return State({})
    if not any(base.__name__ in _OF_WRAPT for base in kind.__mro__):
        with suppress(Exception):  # raised by its own methods
            return state_of(wrapper)
    members = vars(native_base(kind)).items()
    shown = [name for name, member in members if type(member) is GetSetDescriptorType]
    held = {name: peek_attribute(wrapper, name) for name in shown}
    held |= peek_attribute(wrapper, "__dict__", {})
    return State({name: member for name, member in held.items() if not name.startswith("_")})


def _is_plain(value: Any) -> bool:
    return type(value) in PRIMITIVES or type(value) in (FunctionType, partial)


# --- objects ------------------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _is_disguised(kind: type) -> bool:
    """Return whether a class's objects are proxies that report another class as their own.

    Even `isinstance` would make a lazy proxy load its target. wrapt's wrappers are exempt, since
    they are never lazy.
    """
    bases = kind.__mro__[:-1]
    if not any("__class__" in vars(base) for base in bases):
        return False
    return not any(base.__name__ in _OF_WRAPT for base in bases)


@lru_cache(MAX_CLASSES)
def is_inert(kind: type) -> bool:
    """Return whether a class only reports on or schedules work, as loggers and locks do."""
    is_limiter = kind.__name__.endswith(("Limiter", "Throttler")) and hasattr(kind, "acquire")
    return (is_limiter and not is_user_code(kind)) or has_base(kind, _INERT)


def _is_sentinel(kind: type) -> bool:
    """Return whether a class is compared by identity and has no behavior, like `object`."""
    names = [name for base in kind.__mro__[:-1] for name in vars(base)]
    has_behavior = any(name == "__call__" or not name.startswith("__") for name in names)
    return is_compared_by_identity(kind) and not has_behavior


def _singletons(kind: type) -> dict[int, tuple[str, Any]]:
    """Return the objects of a library's class that its module holds, with their names, by id.

    An unhashable object is not among them: the program may fill it with its settings.
    """
    module = module_of(kind)
    if kind.__hash__ is None or is_user_code(kind) or module == "builtins":
        return {}
    if is_proxy(kind):  # such as the flags of Abseil, which the user defines
        return {}
    known = reversed(globals_in(sys.modules.get(module)).copy().items())
    return {id(value): (f"{module}.{name}", value) for name, value in known if type(value) is kind}


def _known_parts(value: Any) -> tuple[Any, ...] | None:
    """Return the components of an enum member, method, partial, logger or `StandsFor`, or None.

    The pickle protocol would give these only by name.
    """
    match value:
        case StandsFor():
            return (value._stands_for(),)
        case Enum():
            is_named = type(value).__members__.get(value._name_) is value  # not by ``_missing_``
            return value._name_, value._value_ if isinstance(value, Flag) or not is_named else None
        case MethodType():
            return (value.__func__, value.__self__)
        case BuiltinFunctionType():
            return (value.__module__, value.__qualname__, value.__self__)
        case partial():
            return (value.func, value.args, value.keywords, without_notes(attributes(value)))
        case logging.Logger():
            return (value.name,)
    return None
