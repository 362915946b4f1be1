"""The fingerprint of a variable that a function reads, and a quick test of whether it still holds.

An argument that has no exact fingerprint is refused, but a global cannot be: most programs have a
connection in one. So a `Reading` describes as much of a value as it can, and reports the rest.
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
from itertools import chain
from operator import call, is_
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from tiercluster.values.classes import attributes, module_of, native_base

from .bytecode import digest_of
from .fingerprints import LEAVES, Description, HashBy, Labels, StandsFor, is_proxy
from .models import is_model
from .origins import globals_in, is_users, portable

MISSING: Final = object()  # the value of a variable that is not assigned
CONTAINERS: Final = frozenset((list, set, deque, dict, OrderedDict, defaultdict, Counter))
MIN_TRUSTED_BYTES: Final = 2**20  # a smaller read-only array is hashed at each call all the same

# Classes whose objects report on a computation or schedule it, and do not change its result.
_INERT = re.compile(
    r"logging\.(Logger|LoggerAdapter|Handler)"
    r"|(structlog|loguru|tqdm|prometheus_client|opentelemetry|statsd)\..*"
    r"|rich\.(console|progress)\..*|(asyncio\.locks|multiprocessing\.synchronize)\..*"
    r"|_thread\.(lock|RLock)|threading\.(_RLock|Semaphore|Condition|Barrier|Event)"
    r"|concurrent\.futures\._base\.Executor|multiprocessing\.pool\.Pool|joblib\.parallel\.Parallel"
    r"|tiercluster\.contrib\..*"
)
# Libraries whose objects are nothing but their state, even without ``==``.
_VALUE_LIBRARIES = (
    "numpy",
    "scipy",
    "pandas",
    "random",
    "string",
    "textwrap",
    "json",
    "pytz",
    "configparser",
)
# Native classes with no state that can change, apart from the objects that they refer to.
_FIXED = LEAVES | {
    *(object, SimpleNamespace, tuple, frozenset, range, slice, timezone, re.Pattern),
    *(partial, MethodType, BuiltinFunctionType),
}


class Guards:
    """Tests whether variables and containers still hold the very same objects. That takes some
    nanoseconds for each, as the loops run in C. It keeps those objects alive."""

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
        """Return an attribute, and expect it to stay."""
        getter = partial(getattr, owner, name, MISSING)
        self.expect(getter, value := getter())
        return value

    def contents(self, view: Collection[Any]) -> None:
        items = list(view)
        self._views.append(view)
        self._sizes.append(len(items))
        self._items += items

    def add(self, other: Guards) -> None:
        for name, column in vars(other).items():
            vars(self)[name] += column

    @property
    def is_empty(self) -> bool:
        return not (self._getters or self._views)

    def hold(self) -> bool:
        try:
            return (
                all(map(is_, map(call, self._getters), self._values))
                and list(map(len, self._views)) == self._sizes
                and all(map(is_, chain.from_iterable(self._views), self._items))
            )
        except RuntimeError:  # another thread is changing a container
            return False


class Reading(Description):
    """The description of one variable's value. ``is_strict``: refuse it if any part is unknown.

    Attributes:
        unseen: Why a part of the value is not in its fingerprint; empty if all are.
        guards: While these hold, the fingerprint stays the same, unless the value ``is_volatile``.
        is_volatile: The value can change without a trace, as an array can.
    """

    def __init__(self, labels: Labels, hash_by: HashBy, checkout: str, is_strict: bool) -> None:
        super().__init__(labels, hash_by, checkout)
        self._is_strict = is_strict
        self._leaves = LEAVES - {str} if checkout else LEAVES
        self._seen: dict[int, tuple[Any, Any]] = {}  # with the value, so that its id is not reused
        self.unseen, self.guards, self.is_volatile = "", Guards(), False

    def of(self, value: Any, levels: int) -> Any:
        kind = type(value)
        if kind is str and (name := portable(value, self._checkout)) is not value:
            self.paths.append(value)  # it was built from ``__file__``
            return ["in the checkout", name]
        if kind in LEAVES:
            return value
        if (address := id(value)) not in self._seen:
            self._seen[address] = ["cycle", levels], value
            self._seen[address] = ["value", digest_of(self._tolerantly(value, levels))], value
        return self._seen[address][0]

    def _tolerantly(self, value: Any, levels: int) -> Any:
        if type(value) in CONTAINERS:
            self._guard_container(value)
        try:
            return super().of(value, levels)
        except Exception as error:  # also from the value's own methods
            if self._is_strict:
                raise
            self.unseen = self.unseen or str(error).partition("\n")[0] or type(error).__name__
            return ["unseen", self.any_class(type(value))]

    def _guard_container(self, container: Any) -> None:
        self.guards.contents(container)
        if isinstance(container, dict):
            self.guards.contents(container.values())
        if isinstance(container, defaultdict):
            self.guards.attribute(container, "default_factory")

    def _listed_class(self, value: Any) -> type | None:
        """A rule for all callables is meant for arguments, and must not hide the code."""
        is_code = issubclass(type(value), FunctionType | MethodType | type | ModuleType | StandsFor)
        return None if is_code else super()._listed_class(value)

    def _identified(self, value: Any, identity: Any, hash_by: HashBy, levels: int) -> list[Any]:
        self.is_volatile = True
        return super()._identified(value, identity, hash_by, levels)

    def _table(self, name: str, value: Any, levels: int) -> list[Any]:
        if name == "numpy.ndarray" and value.nbytes >= MIN_TRUSTED_BYTES and _is_frozen(value):
            layout = value.shape, value.dtype
            self.guards.expect(
                lambda: _is_frozen(value) and (value.shape, value.dtype) == layout, True
            )
        elif not name.startswith("pyarrow.") or value.nbytes < MIN_TRUSTED_BYTES:
            self.is_volatile = True
        return super()._table(name, value, levels)

    def _class(self, kind: type) -> list[Any]:
        return self.any_class(kind)

    def _counts_by_state(self, kind: type) -> bool:
        is_value = module_of(kind).partition(".")[0] in _VALUE_LIBRARIES
        return is_value or is_users(kind) or super()._counts_by_state(kind)

    def _object(self, value: Any, levels: int) -> Any:
        kind: Any = type(value)
        if _is_inert(value) or (issubclass(kind, StandsFor) and not self._is_strict):
            return ["inert", is_users(kind) and self.any_class(kind)]
        if name := _singleton_name(value):
            return ["imported", name]
        if kind is object and not self._is_strict:
            return ["sentinel", self._labels.of(value, "object")]
        is_guarded = issubclass(kind, Enum | os.PathLike | StandsFor) and not is_users(kind)
        is_guarded = is_guarded or self._guard_attributes(value)
        described = super()._object(value, levels)
        self.is_volatile |= not is_guarded or is_proxy(kind) or is_model(kind)
        if kind.__eq__ is object.__eq__ and is_users(kind) and not attributes(value):
            return ["sentinel", described, self._labels.of(value, kind.__name__)]
        return described

    def _guard_attributes(self, value: Any) -> bool:
        """Guard all state of an object; False if that is impossible."""
        kind: type = type(value)
        if native_base(kind) not in _FIXED or any(vars(b).get("__slots__") for b in kind.__mro__):
            return kind in CONTAINERS
        self.guards.expect(partial(type, value), kind)
        if kind.__dictoffset__:
            self._guard_container(self.guards.attribute(value, "__dict__"))
        return True


def _is_frozen(array: Any) -> bool:
    """Whether an array is read-only, and so is the memory that it is a view of."""
    while hasattr(array, "flags") and not array.flags.writeable and not array.dtype.hasobject:
        array = array.base
    return array is None or type(array) is bytes


def _is_inert(value: Any) -> bool:
    kind = type(value)
    if value is sys.stdout or value is sys.stderr:
        return True
    if kind in (io.TextIOWrapper, io.BufferedWriter):
        return not value.closed and not value.readable()
    return any(_INERT.fullmatch(f"{module_of(one)}.{one.__name__}") for one in kind.__mro__)


def _singleton_name(value: Any) -> str | None:
    """The name of an object that a library has made for everybody, such as ``polars.col``."""
    kind: Any = type(value)
    if (kind.__eq__ is not object.__eq__ and value is not os.environ) or is_users(kind):
        return None
    if is_proxy(kind):  # such as the flags of Abseil, which the user defines
        return None
    home = module_of(kind)
    known = {} if home == "builtins" else globals_in(sys.modules.get(home))
    return next((f"{home}.{name}" for name, one in list(known.items()) if one is value), None)
