"""The fingerprint of a variable that a function reads, and a quick test of whether it still holds.

A call runs uncached if an argument has no fingerprint, but not if a global has none: most programs
have a connection in one. So a `Reading` describes as much as it can, and reports the rest.
"""

from __future__ import annotations

import io
import os
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection
from datetime import timezone
from enum import Enum
from functools import partial
from itertools import chain, repeat
from operator import call, is_
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, NamedTuple
from weakref import ref

from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.origins import globals_in, is_user_code, module_name, portable_path
from tiercluster.memoize.hashing import secrets
from tiercluster.memoize.hashing.cache_attributes import Role
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.hashing.clients import Settings
from tiercluster.memoize.hashing.columns import MIN_ROWS, PRIMITIVES, plain_memory
from tiercluster.memoize.hashing.constants import CONSTANTS, Constant
from tiercluster.memoize.hashing.fingerprints import (
    Description,
    HashBy,
    Holder,
    Scope,
    StandsFor,
    TooLarge,
    is_inert,
)
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.states import (
    State,
    has_base,
    is_proxy,
    is_record,
    is_standard,
    peek_attribute,
)
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import slashed, spellings_of
from tiercluster.values.classes import module_of, native_base, package_of
from tiercluster.values.shapes import library_name

MISSING: Final = object()  # the value of a variable that is not assigned
CONTAINERS: Final = frozenset((list, set, deque, dict, OrderedDict, defaultdict, Counter))
MIN_TRUSTED_BYTES: Final = 2**20  # a smaller read-only array is hashed at each call all the same
MAX_PARTLY_SEEN: Final = 1000  # objects in a library's callable that cannot be seen whole

# In a global, these only report on a computation or stop it. As arguments they may carry its data.
_SIGNALS = (
    r"(structlog|loguru|tqdm|prometheus_client|opentelemetry|statsd)\..*"
    r"|rich\.(console|progress)\..*|(asyncio\.locks|multiprocessing\.synchronize)\..*"
    r"|threading\.Event|tiercluster\.contrib\..*"
)
# Native classes with no state that can change, apart from the objects that they refer to.
_FIXED = PRIMITIVES | {
    *(object, SimpleNamespace, tuple, frozenset, range, slice, timezone, re.Pattern),
    *(partial, MethodType, BuiltinFunctionType),
}


class Global(NamedTuple):
    """A module's variable: the dict of the module's globals, the name, and the module's name."""

    known: dict[str, Any]
    name: str
    module: str

    @property
    def qualified(self) -> str:
        return f"{self.module}.{self.name}"

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]


def home_of(value: Any) -> Global | None:
    """Return the variable that a function or class was defined as, if that still holds it."""
    if not callable(value) or issubclass(type(value), StandsFor):
        return None
    if type(value) is FunctionType and is_user_code(value):
        written_in = module_name(value.__globals__).partition(".")[0]
        if written_in != package_of(value):  # `functools.wraps` has given a patch another's name
            return None
    if issubclass(type(value), FunctionType | type):
        module = module_of(value)
        name = value.__qualname__
    else:  # what a decorator has made of a function
        held = peek_attribute(value, "__dict__", {})
        module = held.get("__module__")
        name = held.get("__name__")
    known = globals_in(sys.modules.get(module)) if type(module) is str else {}
    return Global(known, name, module) if type(name) is str and known.get(name) is value else None


class Guards:
    """Tests whether variables and containers still hold the very same objects.

    Each test takes nanoseconds, since the loops run in C. The expected objects are kept alive.
    """

    def __init__(self) -> None:
        self._getters: list[Callable[[], Any]] = []
        self._values: list[Any] = []
        self._views: list[Collection[Any]] = []
        self._sizes: list[int] = []
        self._items: list[Any] = []

    def expect(self, getter: Callable[[], Any], value: Any) -> None:
        self._getters.append(getter)
        self._values.append(value)

    def attribute(self, owner: object, name: str) -> Any:
        """Return an attribute, and add a guard that fails when the attribute is replaced."""
        getter = partial(getattr, owner, name, MISSING)
        self.expect(getter, value := getter())
        return value

    def contents(self, *views: Collection[Any]) -> None:
        """Remember the items of these collections, so that `hold` returns False if they change."""
        self._views += views
        self._sizes += map(len, views)
        self._items += chain.from_iterable(views)

    def add(self, other: Guards) -> None:
        for name, column in vars(other).items():
            vars(self)[name] += column

    def position(self) -> list[int]:
        return list(map(len, vars(self).values()))

    def between(self, start: list[int], end: list[int]) -> Guards:
        """Return the guards that were added from one `position` to another."""
        some = Guards()
        for (name, column), first, last in zip(vars(self).items(), start, end, strict=True):
            vars(some)[name] = column[first:last]
        return some

    @property
    def is_empty(self) -> bool:
        return not (self._getters or self._views)

    def hold(self) -> bool:
        """Return whether all guarded variables and containers are unchanged."""
        try:
            return (
                all(map(is_, map(call, self._getters), self._values))
                and list(map(len, self._views)) == self._sizes
                and all(map(is_, chain.from_iterable(self._views), self._items))
            )
        except RuntimeError:  # another thread is changing a container
            return False


class WeakGuards:
    """Guards that the garbage collector may take, and that are then made again.

    Ordinary guards would keep a large constant alive after the program has deleted its holder.

    Args:
        renew: Reads the variable again. Returns new guards, or None if the variable has changed.
    """

    def __init__(self, renew: Callable[[], Guards | None]) -> None:
        self._renew = renew
        self._guards: Callable[[], Guards | None] = lambda: None

    def hold(self) -> bool:
        if guards := self._guards():
            return guards.hold()
        if guards := self._renew():
            guards.expect(lambda: guards, guards)  # this cycle lasts until the next collection
            self._guards = ref(guards)
        return guards is not None


class Reading(Description):
    """Hashes the value of one variable, and collects guards that detect later changes.

    Args:
        is_strict: Raise TypeError if a part cannot be hashed, instead of leaving the part out.
        large: The `packages` that are too large to follow.

    Attributes:
        unseen: Why a part of the value is not in its fingerprint; empty if all parts are.
        guards: While these hold, the fingerprint stays the same, unless the value ``is_volatile``.
        is_volatile: The value can change without failing a guard, as an array can.
        has_constant: The value holds a declared constant.
    """

    has_constant = False
    _is_of_library = False  # the whole value is a library's callable

    def __init__(
        self,
        labels: Labels,
        hash_by: HashBy,
        checkout: str,
        is_strict: bool,
        large: Collection[str] = (),
        scope: Scope = Description.scope,
    ) -> None:
        super().__init__(labels, hash_by, checkout)
        self._is_strict = is_strict
        self._large = large
        self.scope = scope
        self._credentials = secrets.of_environment()
        self._primitive_types = PRIMITIVES - {str} if checkout else PRIMITIVES
        self._begin()

    def _begin(self) -> None:
        self.unseen = ""
        self.guards = Guards()
        self.is_volatile = False

    def fingerprint(self, value: Any) -> Fingerprint:
        try:
            found = super().fingerprint(self._masked(value))
        except TypeError as error:  # it is too large
            self._begin()
            if not self._tolerate_error(error):
                raise
            self.definitions.clear()
            self.paths.clear()
            digest = digest_of(["unseen", self.describe_any_class(type(value))])
            return Fingerprint(digest, digest)
        if found.refusal and not self._tolerate_error(TypeError(found.refusal)):
            raise TypeError(found.refusal)
        self.is_volatile |= bool(found.entries)
        return found._replace(refusal="")

    def _walk(self, value: Any) -> bytes:
        self._begin()
        kind: type = type(value)
        self._is_of_library = callable(value) and not (is_user_code(kind) or is_standard(kind))
        digest = super()._walk(value)
        self._check_size()
        return digest

    def _check_size(self) -> None:
        """Raise `TooLarge` for a library's callable that is large and only partly hashable.

        Such a callable is normally hashed by its readable parts. But one as large as a registry of
        units takes seconds at each call, and changes with each use.
        """
        is_large = self._graph.objects > MAX_PARTLY_SEEN
        if is_large and self.unseen and self._is_of_library and not self.has_tensors:
            raise TooLarge(self.unseen)

    def describe(self, value: Any, levels: int) -> Any:
        if type(value) is str and not (id(value) in CONSTANTS and self.trusts_constants):
            return self._portable(value)
        return super().describe(value, levels)

    def _describe_items(self, items: Collection[Any], levels: int) -> list[Any]:
        if self._credentials and len(items) < MIN_ROWS:
            items = list(map(self._masked, items))
        return super()._describe_items(items, levels)

    def _masked(self, value: Any) -> Any:
        if self._credentials and type(value) is str:
            return secrets.masked(value, self._credentials, self.secrets)
        return value

    def _mask_secrets(self, held: dict[str, Any]) -> dict[str, Any]:
        """Return the attributes with credentials masked, except inside nested dicts.

        Checks for later changes need the original dicts, so `_each` masks their contents instead.
        """
        return {name: self._masked(value) for name, value in held.items()}

    def _read_client_settings(self, client: Any) -> Settings:
        settings = super()._read_client_settings(client)
        self.guards.expect(settings.is_current, value=True)
        return settings

    def _describe_constant(self, value: Any, constant: Constant) -> list[Any]:
        self.guards.expect(partial(CONSTANTS.get, id(value)), constant)
        self.is_volatile |= bool(constant.variables)
        self.has_constant = True
        return super()._describe_constant(value, constant)

    def _portable(self, text: str) -> str:
        if (name := portable_path(text, self._checkout)) is text:
            return text
        self.paths.append(slashed(text))  # it was built from ``__file__``
        return f"\0in the checkout{name}"

    def _describe_by_type(self, value: Any, levels: int) -> Any:
        if type(value) in CONTAINERS and not self.is_volatile:
            self._guard_container(value)
        return super()._describe_by_type(value, levels)

    def _digest_of_leaves(self, leaves: list[Any], kinds: set[type]) -> bytes:
        if self._checkout and str in kinds:
            texts = leaves if len(kinds) == 1 else filter(str.__instancecheck__, leaves)
            if any(map(str.startswith, texts, repeat(spellings_of(self._checkout[:-1])))):
                leaves = [self._portable(leaf) if type(leaf) is str else leaf for leaf in leaves]
        return super()._digest_of_leaves(leaves, kinds)

    def _accept_plain_rows(self, rows: list[Any], containers: list[Any]) -> bool:
        starts = (text.encode(errors="surrogatepass") for text in spellings_of(self._checkout[:-1]))
        if self._checkout and any(map(plain_memory(rows).__contains__, starts)):
            return False
        self._guard_plain(containers)
        return True

    def _guard_plain(self, containers: list[Any]) -> None:
        if not self.is_volatile:
            dicts = filter(dict.__instancecheck__, containers)
            self.guards.contents(*containers, *map(dict.values, dicts))

    def _note_group(self, group: list[Any]) -> None:
        kind: type = type(group[0])
        if self.is_volatile:
            return
        if kind in (list, set, dict):
            self._guard_plain(group)
        elif kind in CONTAINERS:
            for container in group:
                self._guard_container(container)
        elif library_name(kind) == "numpy.ndarray":
            self._note_volatile()
        elif is_record(kind) and not all(map(self._guard_attributes, group)):
            self._note_unguarded()

    def _tolerate_error(self, error: Exception) -> bool:
        if super()._tolerate_error(error):
            return True
        self.unseen = self.unseen or str(error).partition("\n")[0] or type(error).__name__
        return not self._is_strict

    def _note_volatile(self) -> None:
        self.is_volatile = True

    def _keeps_caches_inline(self) -> bool:
        """Return whether to hash caches as ordinary state, which holds outside library objects.

        Guards are quicker for the user's own objects, and `reach` reports changes of those.
        """
        return self._context.holder is not Holder.LIBRARY

    def _defer_cache(self, name: str, role: Role, value: Any) -> None:
        if type(value) in CONTAINERS:
            self._guard_container(value)
        super()._defer_cache(name, role, value)

    def _guard_container(self, container: Any) -> None:
        self.guards.contents(container)
        if isinstance(container, dict):
            self.guards.contents(container.values())
        if type(container) is OrderedDict:
            self.guards.contents(vars(container))
        if isinstance(container, defaultdict):
            self.guards.attribute(container, "default_factory")

    def _describe_code(self, value: Any, levels: int) -> list[Any] | None:
        """Describe code. A large package's function is described by name, without decorators."""
        home = home_of(value) if self._large and not issubclass(type(value), type) else None
        if home and home.package in self._large:
            return [
                "function",
                self._add_definition(value, Symbol(SymbolKind.FUNCTION, home.qualified)),
            ]
        return super()._describe_code(value, levels)

    def _find_hash_by_class(self, value: Any) -> type | None:
        """Return the matching class in ``hash_by``, but None for code, which no rule may hide.

        A rule for all callables is meant for arguments.
        """
        is_code = issubclass(type(value), FunctionType | MethodType | type | ModuleType | StandsFor)
        return None if is_code else super()._find_hash_by_class(value)

    def _describe_table(self, name: str, value: Any, levels: int) -> Any:
        if name == "numpy.ndarray" and value.nbytes >= MIN_TRUSTED_BYTES and _is_frozen(value):
            layout = value.shape, value.dtype
            self.guards.expect(
                lambda: _is_frozen(value) and (value.shape, value.dtype) == layout, value=True
            )
        elif not name.startswith("pyarrow.") or value.nbytes < MIN_TRUSTED_BYTES:
            self.is_volatile = True
        return super()._describe_table(name, value, levels)

    def _class_identity(self, kind: type) -> list[str | None]:
        return []

    def _describe_object(self, value: Any, levels: int) -> Any:
        kind: Any = type(value)
        is_client = issubclass(kind, StandsFor) and not self._is_strict
        if is_client or (self._context.possible_handle is None and _is_inert(value)):
            return ["inert", is_user_code(kind) and self.describe_any_class(kind)]
        if name := "os.environ" if value is os.environ else self._singleton_name(value):
            return ["imported", name]
        is_guarded = issubclass(kind, Enum | os.PathLike | StandsFor) and not is_user_code(kind)
        is_guarded = is_guarded or self.is_volatile or self._guard_attributes(value)
        described = super()._describe_object(value, levels)
        if described[0] != "number" and (not is_guarded or is_proxy(kind)):
            self._note_unguarded()
        return described

    def _read_state(self, value: Any) -> State:
        self._check_size()
        state = super()._read_state(value)
        if not state.is_direct:
            self._note_unguarded()
        return state

    def _note_unguarded(self) -> None:
        """Mark the value for rehashing at each call, except within a decorator's fixed options."""
        self.is_volatile |= self._context.holder is not Holder.WRAPPER

    def _sentinel_state(self, value: Any) -> State:
        if self._is_strict and type(value) is object:
            return super()._sentinel_state(value)
        symbol = self._labels.label_for(value, Symbol(SymbolKind.OTHER, type(value).__name__))
        return State({}, (str(symbol),), is_direct=True)

    def _guard_attributes(self, value: Any) -> bool:
        """Register checks that detect a change of an object's class or attributes.

        Return False if the object has state that such checks cannot see, in slots or native code.
        """
        kind: type = type(value)
        if native_base(kind) not in _FIXED or any(vars(b).get("__slots__") for b in kind.__mro__):
            return kind in CONTAINERS
        self.guards.expect(partial(type, value), kind)
        if kind.__dictoffset__:
            self._guard_container(self.guards.attribute(value, "__dict__"))
        return True


class Rereading(Reading):
    """Hashes a variable again that can change undetectably, as an array can.

    Such a value is hashed at each call, so it needs no quick checks for changes.
    """

    def _begin(self) -> None:
        super()._begin()
        self.is_volatile = True


def cell_content(cell: CellType) -> Any:
    """Return the value of a closure variable, or `MISSING`."""
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the values of a function's closure variables by name, without unassigned ones."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: value for name, cell in cells if (value := cell_content(cell)) is not MISSING}


def _is_frozen(array: Any) -> bool:
    """Return whether an array is read-only, and so is the memory that it is a view of."""
    while hasattr(array, "flags") and not array.flags.writeable and not array.dtype.hasobject:
        array = array.base
    return array is None or type(array) is bytes


def _is_inert(value: Any) -> bool:
    kind: type = type(value)
    if value is sys.stdout or value is sys.stderr:
        return True
    if kind in (io.TextIOWrapper, io.BufferedWriter):
        return not value.closed and not value.readable()
    return is_inert(kind) or has_base(kind, _SIGNALS)
