"""The general rule for keys: what an object consists of, if no exact rule knows its class.

    the user's class    all its attributes, whatever its ``__getstate__`` says
    a library's class   what the pickle protocol returns, and the attributes that count beside it

Nothing is pickled or unpickled. See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import copyreg
import re
import sys
import threading
import weakref
from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from datetime import datetime, time
from decimal import Decimal
from functools import WRAPPER_ASSIGNMENTS, lru_cache, partial
from ipaddress import IPv6Address
from itertools import repeat
from operator import contains
from types import FunctionType, MappingProxyType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    attributes_of_each,
    calendar_of,
    derives_from,
    module_of,
    native_base,
    package_of,
)
from tiercluster.values.shapes import library_name, registered_shape

from .cache_attributes import Role, names_in_library, roles

_PROTOCOL = 4  # the next one hands out buffers instead of values
_ARGUMENTS = ("__getnewargs_ex__", "__getnewargs__")
_PICKLING = ("__reduce_ex__", "__reduce__", "__getstate__", *_ARGUMENTS)
_PICKLE_STARTS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
_FORWARDING = ("__class__", "__getattr__", "__setattr__")
_RECORD_PACKAGES = frozenset(("builtins", "abc", "collections", "types", "typing"))
_RECORD_NATIVES = (object, tuple, dict, defaultdict, OrderedDict, SimpleNamespace)
_CODE = (FunctionType, MethodType, partial)


class State(NamedTuple):
    """The components of an object from which its fingerprint is computed.

    Attributes:
        held: The attributes, by name.
        rest: The other components, such as items or constructor arguments.
        is_direct: The state cannot change unless the object's attributes do.
        paths: The paths that the object holds in another form than as strings.
        omitted: The names in ``held`` that the object's pickle leaves out.
    """

    held: dict[str, Any]
    rest: tuple[Any, ...] = ()
    is_direct: bool = False
    paths: tuple[str, ...] = ()
    omitted: Collection[str] = ()


def state_of(value: Any) -> State:
    """Return everything that distinguishes an object from other instances of its class.

    Raises:
        TypeError: Some state cannot be read. The object's own methods may raise any error.
    """
    kind: type = type(value)
    base = native_base(kind)
    if base in _CONTENTS:
        return State(_attributes(value), (_CONTENTS[base](value),), is_direct=True)
    if hasattr(base, "__next__"):
        raise TypeError(f"a {kind.__qualname__} cannot be read without consuming it")
    if base is object and is_user_code(kind) and _is_made_of_arguments(kind):
        return _immutable(value)
    if _has_no_room(base) and (is_user_code(kind) or not _is_pickled_its_own_way(kind)):
        return State(_nonempty_attributes(value), is_direct=True)
    state = _reduced(value)
    if base.__module__ == "pandas._libs.tslibs.offsets":
        return State(state.held, (*state.rest, calendar_of(value)))
    return state


def is_record(kind: type) -> bool:
    """Return whether a class holds plain data, so that no special hashing rule applies."""
    if any(_overrides(kind, name) for name in ("__cache_key__", "__call__", "__class__")):
        return False
    if registered_shape(kind) or kind in (dict, tuple) or native_base(kind) not in _RECORD_NATIVES:
        return False
    if derives_from(kind, "pydantic.main:BaseModel"):
        return True
    if native_base(kind) is object and not is_user_code(kind):
        return False
    packages = {package_of(base) for base in kind.__mro__ if not is_user_code(base)}
    return packages <= _RECORD_PACKAGES


def states_of(records: list[Any]) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the `State.held` of records of one class, and their `State.rest` if they have any."""
    kind: type = type(records[0])
    if is_user_code(kind) and native_base(kind) is object and not _is_made_of_arguments(kind):
        return attributes_of_each(kind, records), []
    states = list(map(state_of, records))
    return [state.held for state in states], [state.rest for state in states]


def is_compared_by_identity(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__


def is_proxy(kind: type) -> bool:
    """Return whether a library's class forwards to outside state, such as the current request."""
    return _forwards(kind) and not (is_standard(kind) or is_user_code(kind))


@lru_cache(MAX_CLASSES)
def _forwards(kind: type) -> bool:
    held = {name for base in kind.__mro__[:-1] for name in _FORWARDING if name in vars(base)}
    forwards = "__class__" in held or held >= {"__getattr__", "__setattr__"}
    return forwards or kind.__name__.endswith("Proxy")


@lru_cache(MAX_CLASSES)
def is_standard(kind: type) -> bool:
    """Return whether a class is from the standard library."""
    return package_of(kind) in sys.stdlib_module_names


@lru_cache(MAX_CLASSES)
def has_base(kind: type, pattern: str) -> bool:
    """Return whether the ``module.Class`` of a class or of any base matches a pattern."""
    return any(re.fullmatch(pattern, f"{module_of(base)}.{base.__name__}") for base in kind.__mro__)


def without_notes(held: dict[str, Any]) -> dict[str, Any]:
    """Leave out the docstring and other notes that `functools.wraps` has copied to an object."""
    if "__wrapped__" in held:
        return {name: value for name, value in held.items() if name not in WRAPPER_ASSIGNMENTS}
    return held


def _attributes(value: Any) -> dict[str, Any]:
    held = without_notes(attributes(value))
    kind: type = type(value)
    if _is_pickled_its_own_way(kind) and is_user_code(kind):  # no pickle holds these
        return {name: part for name, part in held.items() if type(part) is not threading.local}
    return held


def _nonempty_attributes(value: Any) -> dict[str, Any]:
    held = _attributes(value)
    if not held and is_proxy(type(value)):
        raise TypeError(f"a {type(value).__qualname__} keeps its state elsewhere")
    return held


@lru_cache(MAX_CLASSES)
def _is_made_of_arguments(kind: Any) -> bool:
    is_hashed_by_value = not is_compared_by_identity(kind) and kind.__hash__ is not None
    return is_hashed_by_value and any(_overrides(kind, name) for name in _ARGUMENTS)


def _immutable(value: Any) -> State:
    """Return the state of an immutable object, such as a SymPy expression.

    Such an object is built by ``__new__`` and hashed by value. Its private slots are left out: they
    follow from its arguments, or are filled in later, like its hash.
    """
    kind: type = type(value)
    loose = vars(value) if kind.__dictoffset__ else {}
    own = attributes(value)
    held = {name: own[name] for name in own if name[0] != "_" or name in loose}
    return State(held, (_arguments(kind, value),), is_direct=True)


def _arguments(kind: type, value: Any) -> Any:
    getters = [name for name in _ARGUMENTS if _overrides(kind, name)]
    return getattr(kind, getters[0])(value) if getters else ()


def _has_no_room(base: type) -> bool:
    """Return whether a native class stores no data beyond that of `object`."""
    return base.__basicsize__ == object.__basicsize__ and not base.__itemsize__


# --- the pickle protocol --------------------------------------------------------------------------


def _overrides(kind: type, method: str) -> bool:
    return any(map(contains, map(vars, kind.__mro__[:-1]), repeat(method)))


@lru_cache(MAX_CLASSES)
def _is_pickled_its_own_way(kind: type) -> bool:
    return kind in copyreg.dispatch_table or any(_overrides(kind, name) for name in _PICKLING)


def _reduced(value: Any) -> State:
    """Return an object's state through the pickle protocol, ignoring the user's overrides."""
    kind: type = type(value)
    base = native_base(kind)
    derived = (parent for parent in kind.__mro__ if issubclass(parent, base))
    theirs: Any = next(parent for parent in derived if not is_user_code(parent))
    if not _is_pickled_its_own_way(theirs):
        name = base.__qualname__
        raise TypeError(f"{name} is an extension class whose state cannot be inspected")
    reduction = _reduction(theirs, value)
    if isinstance(reduction, str):
        return _constant(value, reduction)
    make, arguments, state, items, pairs = (*reduction, None, None, None)[:5]
    if _has_no_room(base) and any(map(_is_pickle, (*(arguments or ()), state))):
        return State(_attributes(value), is_direct=True)
    if state is None and items is None and pairs is None:
        _check_no_handle(value)
    kept, unnamed = _split(state, value)
    if type(kept.get("__dict__")) is dict:  # as in the state of a pydantic model
        kept = kept | {"__dict__": _without_private_caches(theirs, kept["__dict__"])}
    rest = make, arguments, unnamed, list(items or ()), list(pairs or ())
    omitted = _omitted(value, kept)
    return State(without_notes(kept | omitted), rest, omitted=omitted.keys())


def _split(state: Any, value: Any) -> tuple[dict[str, Any], Any]:
    """Separate the named attributes in the state of an object's pickle from the remainder."""
    if type(state) is dict and all(type(name) is str for name in state):
        return state, None
    if type(state) is tuple and state and type(value).__dictoffset__ and state[-1] is vars(value):
        return state[-1], state[:-1]  # Cython puts the attributes behind the native fields
    return {}, state


def _without_private_caches(kind: type, held: dict[str, Any]) -> dict[str, Any]:
    """Leave out the private cached properties of a library's class, which no program assigns."""
    special = roles(kind, tuple(held))
    caches = [name for name in special if special[name] is Role.PROPERTY and name[0] == "_"]
    return {name: value for name, value in held.items() if name not in caches} if caches else held


def _is_pickle(part: Any) -> bool:
    """Return whether a value is a nested pickle, which is opaque and differs among processes."""
    return type(part) is bytes and part.startswith(_PICKLE_STARTS) and part.endswith(b".")


def reducer_of(kind: type) -> Callable[[Any], Any] | None:
    """Return the function that takes the place of a class's own pickling methods, if any."""
    if kind is IPv6Address:  # Python 3.11.2 would drop the zone of fe80::1%eth0
        return lambda address: (type(address), (str(address),))
    return copyreg.dispatch_table.get(kind)


def _reduction(kind: Any, value: Any) -> Any:
    """Return the result of ``__reduce_ex__`` as the library's class ``kind`` defines it.

    `object.__reduce_ex__` is avoided, because it would call the overrides of the user's subclass.
    """
    if registered := reducer_of(kind):
        return registered(value)
    has_reduce = _overrides(kind, "__reduce__")
    if _overrides(kind, "__reduce_ex__") and (type(value) is kind or not has_reduce):
        return kind.__reduce_ex__(value, _PROTOCOL)
    if has_reduce:
        return kind.__reduce__(value)
    state = kind.__getstate__(value) if _overrides(kind, "__getstate__") else attributes(value)
    return kind, _arguments(kind, value), state


def _constant(value: Any, name: str) -> State:
    """Return the state of an object that is pickled by name, such as ``pandas.NA``.

    Raises:
        TypeError: The object is not a library's constant, so its name does not identify it.
    """
    kind: type = type(value)
    homes = (module_of(kind), package_of(kind))
    is_there = any(globals_in(sys.modules.get(home)).get(name) is value for home in homes)
    if not is_there or attributes(value):
        raise TypeError(f"a {kind.__qualname__} is pickled as a mere name")
    return State({}, (name,))


def _check_no_handle(value: Any) -> None:
    """Raise TypeError if an object holds a file, a socket or a memory map.

    A pickle without state may only say where to find the data again, as that of shared memory does.
    """
    for attribute in attributes(value).values():
        kind: type = type(attribute)
        base = native_base(kind)
        if module_of(base) in ("mmap", "_socket", "_io"):
            raise TypeError(f"a {type(value).__qualname__} keeps its state elsewhere")


def _omitted(value: Any, kept: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that belong in the fingerprint although the pickle leaves them out."""
    kind: type = type(value)
    others = {name: attribute for name, attribute in attributes(value).items() if name not in kept}
    if is_user_code(kind) or not others:
        return others
    known = names_in_library(kind)
    return {
        name: attribute
        for name, attribute in others.items()
        if name not in known or _counts(kind, name, attribute)
    }


def _counts(owner: type, name: str, value: Any) -> bool:
    """Return whether to hash an attribute that a library deliberately omits from its pickle.

    A function is hashed, since the pickle may have only its name. A connection pool is not, since
    the library recreates it. A table's private attributes are hashed too: a table gets here only
    because the rule for tables has found an unexpected attribute.
    """
    kind: type = type(value)
    if kind in _CODE:
        return True
    is_machinery = is_compared_by_identity(kind) and not is_user_code(kind) and value is not None
    return not is_machinery and (not name.startswith("_") or bool(library_name(owner)))


# How to read each built-in type. These call the base's methods, as an override could hide state.
_CONTENTS: dict[type, Callable[[Any], Any]] = {
    SimpleNamespace: lambda value: None,
    int: int.__int__,
    float: float.__float__,
    complex: complex.__complex__,
    Decimal: lambda value: tuple(Decimal.as_tuple(value)),
    datetime: lambda value: datetime.__reduce_ex__(value, 4)[1],
    time: lambda value: time.__reduce_ex__(value, 4)[1],
    str: str.__str__,
    bytes: bytes.__bytes__,
    bytearray: lambda value: bytes(memoryview(value)),
    array: lambda value: (value.typecode, array.tobytes(value)),
    deque: lambda value: (value.maxlen, list(deque.__iter__(value))),
    tuple: lambda value: list(tuple.__iter__(value)),
    list: list.copy,
    MappingProxyType: lambda value: list(value.items()),
    dict: lambda value: list(dict.items(value)),
    OrderedDict: lambda value: list(OrderedDict.items(value)),
    defaultdict: lambda value: (value.default_factory, list(dict.items(value))),
    set: lambda value: set(set.__iter__(value)),
    frozenset: lambda value: set(frozenset.__iter__(value)),
    re.Pattern: lambda value: (value.pattern, value.flags),
    weakref.ref: lambda value: weakref.ref.__call__(value),
    **dict.fromkeys(
        map(type, ({}.keys(), {}.values(), {}.items())), lambda value: (list(value), value.mapping)
    ),
}


def peek_attribute(value: Any, name: str, default: Any = None) -> Any:
    """Get an attribute without ``__getattr__``, which may load the object or call a service."""
    kind: Any = type(value)
    try:
        return kind.__getattribute__(value, name)
    except AttributeError:
        return default
