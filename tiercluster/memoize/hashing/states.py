"""Reads the state of arbitrary objects (attributes and other contents), so that they can be hashed.

    the user's class    all its attributes, whatever its ``__getstate__`` says
    a library's class   what the pickle protocol returns, and the relevant attributes that it omits

Nothing is pickled or unpickled. See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import copyreg
import re
import struct
import sys
import threading
import weakref
from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from functools import WRAPPER_ASSIGNMENTS, lru_cache, partial
from itertools import repeat
from operator import contains
from pathlib import PurePath
from types import FunctionType, MappingProxyType, MethodType, SimpleNamespace
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.code.pythons import SENTINEL
from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    attributes_of_each,
    calendar_of,
    derives_from,
    has_instance_dict,
    module_defining,
    module_of,
    native_base,
    package_of,
)
from tiercluster.values.library_shapes import library_name
from tiercluster.values.shape_registry import registered_shape

from .cache_attributes import AttributeRole, cache_roles, names_in_library
from .columns import PRIMITIVES, SCALARS

# A deeper attribute that a pickle omits is taken for a library's machinery.
MAX_DATA_DEPTH: Final = 6

_PICKLE_PROTOCOL = 4  # protocol 5 hands out buffers instead of values
_NEW_ARGS_METHODS = ("__getnewargs_ex__", "__getnewargs__")
_PICKLING_METHODS = ("__reduce_ex__", "__reduce__", "__getstate__", *_NEW_ARGS_METHODS)
_PICKLE_HEADERS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
_RECORD_PACKAGES = frozenset(("builtins", "abc", "collections", "types", "typing"))
_RECORD_NATIVE_BASES = (object, tuple, dict, defaultdict, OrderedDict, SimpleNamespace)
_FUNCTION_TYPES = (FunctionType, MethodType, partial)
_OS_RESOURCE_MODULES = ("mmap", "_socket", "_io")
_PROCESS_SPECIFIC_NAME = re.compile(r"(?i)(?:^|_)(?:m?hash|pid|ptr|pointer|handle|fd|uuid)(?:_|$)")
_WRAPT_CLASSES = ("_FunctionWrapperBase", "CallableObjectProxy", "PartialCallableObjectProxy")


class State(NamedTuple):
    """The components of an object from which its fingerprint is computed.

    Attributes:
        attrs: The attributes, by name.
        extras: The other components, such as items or constructor arguments.
        is_read_directly: The state comes from the object itself, not from a method such as
            ``__reduce__``. So it cannot change unless the object's attributes or items do.
        paths: The paths that the object holds in another form than as strings.
        names_not_in_pickle: The names in ``attrs`` that the object's pickle leaves out.
    """

    attrs: dict[str, Any]
    extras: tuple[Any, ...] = ()
    is_read_directly: bool = False
    paths: tuple[str, ...] = ()
    names_not_in_pickle: Collection[str] = ()


def state_of(value: Any) -> State:
    """Return everything that distinguishes an object from other instances of its class.

    Raises:
        TypeError: Some state cannot be read. The object's own methods may raise any error.
    """
    cls: type = type(value)
    base = native_base(cls)  # the nearest base class that is implemented in C
    if base in _CONTENT_READERS:  # a subclass of list, dict, str or the like
        attrs = _attributes(value)
        contents = _CONTENT_READERS[base](value)
        return State(attrs, extras=(contents,), is_read_directly=True)

    is_iterator = hasattr(base, "__next__")
    if is_iterator:
        raise TypeError(f"a {cls.__qualname__} cannot be read without consuming it")
    if cls is SENTINEL:  # a built-in ``sentinel("NAME")``
        extras = (value.__module__, value.__name__, repr(value))
        return State({}, extras, is_read_directly=True)

    is_users_immutable = base is object and is_user_code(cls) and _is_immutable_class(cls)
    if is_users_immutable:
        return _state_of_immutable(value)

    # A pure Python object keeps all its state in attributes. Read those directly, unless a library
    # says how to pickle the object. The user's own ``__getstate__`` may omit state that matters.
    is_pure_python = _has_no_native_data(base)
    if is_pure_python and (is_user_code(cls) or not _customizes_pickling(cls)):
        attrs = _attributes(value)
        if not attrs and is_proxy(type(value)):
            raise TypeError(f"a {type(value).__qualname__} has state that cannot be inspected")
        return State(attrs, is_read_directly=True)

    # Otherwise, rely on what the library would pickle.
    state = _state_from_pickle_protocol(value)
    is_pandas_offset = base.__module__ == "pandas._libs.tslibs.offsets"
    if is_pandas_offset:  # its pickle omits the holiday calendar
        return State(state.attrs, extras=(*state.extras, calendar_of(value)))
    return state


def states_of_records(records: list[Any]) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the `State.attrs` of many records of one class, and their `State.extras`, if any."""
    cls: type = type(records[0])
    if is_user_code(cls) and native_base(cls) is object and not _is_immutable_class(cls):
        return attributes_of_each(cls, records), []

    states = list(map(state_of, records))
    return [state.attrs for state in states], [state.extras for state in states]


def peek_attribute(value: Any, name: str, default: Any = None) -> Any:
    """Get an attribute without ``__getattr__``, which may load the object or call a service."""
    cls: Any = type(value)
    try:
        return cls.__getattribute__(value, name)
    except AttributeError:
        return default


def without_wraps_metadata(attrs: dict[str, Any]) -> dict[str, Any]:
    """Leave out the name, docstring and other metadata that `functools.wraps` has copied."""
    if "__wrapped__" in attrs:
        return {name: value for name, value in attrs.items() if name not in WRAPPER_ASSIGNMENTS}
    return attrs


def _attributes(value: Any) -> dict[str, Any]:
    """Return an object's attributes, without those that never belong in its hash."""
    attrs = without_wraps_metadata(attributes(value))
    cls: type = type(value)
    if _customizes_pickling(cls) and is_user_code(cls):
        return _with_thread_local_data(attrs)
    return attrs


def _with_thread_local_data(attrs: dict[str, Any]) -> dict[str, Any]:
    """Replace each `threading.local` by its data for this thread, or drop it if it has none."""
    replaced = {}
    for name, attribute in attrs.items():
        if type(attribute) is not threading.local:
            replaced[name] = attribute
        elif vars(attribute):
            replaced[name] = vars(attribute)
    return replaced


def _state_of_immutable(value: Any) -> State:
    """Return the state of an immutable object, such as a SymPy expression.

    The state consists of the arguments of ``__new__`` and the attributes. Private slots are left
    out, since they follow from the arguments, or are filled in later, like a cached hash.
    """
    cls: type = type(value)
    instance_dict = vars(value) if has_instance_dict(cls) else {}
    attrs = {
        name: attribute
        for name, attribute in attributes(value).items()
        if not name.startswith("_") or name in instance_dict
    }
    return State(attrs, extras=(_new_arguments(cls, value),), is_read_directly=True)


def _new_arguments(cls: type, value: Any) -> Any:
    """Return the arguments that pickle would pass to ``__new__`` to recreate an object."""
    for method in _NEW_ARGS_METHODS:
        if _overrides(cls, method):
            return getattr(cls, method)(value)
    return ()


# --- kinds of classes -----------------------------------------------------------------------------


def is_record(cls: type) -> bool:
    """Return whether a class holds only plain data, as a dataclass or a named tuple does.

    Many instances of such a class can be hashed together, by their attributes alone.
    """
    has_special_method = any(
        _overrides(cls, method) for method in ("__cache_key__", "__call__", "__class__")
    )
    if has_special_method or registered_shape(cls):
        return False  # its objects are hashed by something other than their attributes

    builtin_base = native_base(cls)  # the nearest base class that is implemented in C
    if cls in (dict, tuple):
        return False  # only their subclasses can have attributes
    if builtin_base not in _RECORD_NATIVE_BASES:
        return False  # it may keep data in C, which its attributes do not show
    if derives_from(cls, "pydantic.main:BaseModel"):
        return True
    if builtin_base is object and not is_user_code(cls):
        return False  # an ordinary class from a library may hold anything

    # Each base must be the user's, or a simple one such as `ABC` or `Generic`. A base from a
    # third-party library may give the object more than plain data.
    base_packages = {package_of(base) for base in cls.__mro__ if not is_user_code(base)}
    return base_packages <= _RECORD_PACKAGES


def is_connection_class(cls: type) -> bool:
    """Return whether a class can ``close`` or ``connect``, as connections and engines can."""
    return any("close" in vars(base) or "connect" in vars(base) for base in cls.__mro__)


def is_compared_by_identity(cls: Any) -> bool:
    return cls.__eq__ is object.__eq__ or cls is SENTINEL


def is_sentinel_class(cls: type) -> bool:
    """Return whether a class is compared by identity and has no behavior, like `object`."""
    names = [name for base in cls.__mro__[:-1] for name in vars(base)]
    has_behavior = any(name == "__call__" or not name.startswith("__") for name in names)
    return is_compared_by_identity(cls) and not has_behavior


def is_named_sentinel(value: Any) -> bool:
    """Return whether a value is a built-in ``sentinel`` that its module holds under its name."""
    if type(value) is not SENTINEL:
        return False
    return globals_in(sys.modules.get(value.__module__)).get(value.__name__) is value


def is_proxy(cls: type) -> bool:
    """Return whether a library's class forwards to outside state, such as the current request."""
    return _looks_like_proxy(cls) and not (is_stdlib_class(cls) or is_user_code(cls))


@lru_cache(MAX_CLASSES)
def _looks_like_proxy(cls: type) -> bool:
    forwards_attributes = _overrides(cls, "__getattr__") and _overrides(cls, "__setattr__")
    return forwards_attributes or _overrides(cls, "__class__") or cls.__name__.endswith("Proxy")


@lru_cache(MAX_CLASSES)
def spoofs_class(cls: type) -> bool:
    """Return whether a class's objects are proxies that report another class as their own.

    Even `isinstance` would make a lazy proxy load its target. wrapt's wrappers are exempt, since
    they are never lazy.
    """
    return _overrides(cls, "__class__") and not is_wrapt_wrapper(cls)


def is_wrapt_wrapper(cls: type) -> bool:
    """Return whether a class is one of the function wrappers of the library wrapt."""
    return any(base.__name__ in _WRAPT_CLASSES for base in cls.__mro__)


@lru_cache(MAX_CLASSES)
def is_stdlib_class(cls: type) -> bool:
    """Return whether a class is from the standard library."""
    return package_of(cls) in sys.stdlib_module_names


@lru_cache(MAX_CLASSES)
def has_base(cls: type, pattern: str) -> bool:
    """Return whether the ``module.Class`` of a class or of any base matches a pattern."""
    return any(re.fullmatch(pattern, f"{module_of(base)}.{base.__name__}") for base in cls.__mro__)


def find_singletons(cls: type) -> dict[str, Any]:
    """Return the instances of a library's class that are globals of its module, by full name.

    An example is ``polars.col``. The name of such an object is enough to identify it.
    """
    module = module_of(cls)
    if is_user_code(cls) or module == "builtins":
        return {}

    # The name is not enough if the program may store data in the global, as in Abseil's FLAGS.
    is_mutable = cls.__hash__ is None
    if is_mutable or is_proxy(cls):
        return {}

    module_globals = globals_in(sys.modules.get(module)).copy()
    return {
        f"{module}.{name}": value for name, value in module_globals.items() if type(value) is cls
    }


@lru_cache(MAX_CLASSES)
def _is_immutable_class(cls: Any) -> bool:
    """Return whether a class's objects are hashed by value and built by ``__new__``."""
    is_hashed_by_value = not is_compared_by_identity(cls) and cls.__hash__ is not None
    return is_hashed_by_value and any(_overrides(cls, name) for name in _NEW_ARGS_METHODS)


def _has_no_native_data(base: type) -> bool:
    """Return whether a class that is implemented in C stores no data beyond that of `object`."""
    return base.__basicsize__ == object.__basicsize__ and not base.__itemsize__


def _overrides(cls: type, method: str) -> bool:
    """Return whether a class, or any of its bases other than `object`, defines a method."""
    # Hot path: this runs several times for each object, so the loop runs in C.
    namespaces = map(vars, cls.__mro__[:-1])
    return any(map(contains, namespaces, repeat(method)))


# --- the pickle protocol --------------------------------------------------------------------------


class _Reduction(NamedTuple):
    """The tuple that ``__reduce__`` returns, as the documentation of `pickle` describes it."""

    constructor: Any = None
    arguments: Any = None
    state: Any = None
    list_items: Any = None
    dict_items: Any = None


@lru_cache(MAX_CLASSES)
def _customizes_pickling(cls: type) -> bool:
    if cls in copyreg.dispatch_table:
        return True
    return any(_overrides(cls, name) for name in _PICKLING_METHODS)


def _state_from_pickle_protocol(value: Any) -> State:
    """Return the state that pickle would store for an instance of a library's class.

    Raises:
        TypeError: The class cannot be pickled, or its pickle would not contain its data.
    """
    cls: type = type(value)
    base = native_base(cls)
    library_class = _nearest_library_class(cls)
    if not _customizes_pickling(library_class):
        name = base.__qualname__
        raise TypeError(f"{name} is an extension class whose state cannot be inspected")

    reduced = _reduce(library_class, value)  # what ``__reduce__`` returns: a name or a tuple
    if isinstance(reduced, str):  # pickle would store only the name of a global
        return _state_of_global(value, name=reduced)

    # The tuple may have a sixth item: a function that restores the state, which we do not need.
    reduction = _Reduction(*reduced[: len(_Reduction._fields)])

    # Some classes pickle their data themselves, and return the bytes. Those bytes differ among
    # processes, so hash the attributes instead, provided that they are the object's whole state.
    if _has_no_native_data(base) and _holds_nested_pickle(reduction):
        return State(_attributes(value), is_read_directly=True)

    # An object that pickles only its constructor's arguments may hide an open file, a socket or a
    # memory map. Its pickle, like that of shared memory, then only says where to find the data.
    has_no_items = reduction.list_items is None and reduction.dict_items is None
    has_only_arguments = reduction.state is None and has_no_items
    if has_only_arguments:
        for attribute in attributes(value).values():
            attribute_class: type = type(attribute)
            if module_of(native_base(attribute_class)) in _OS_RESOURCE_MODULES:
                raise TypeError(f"a {type(value).__qualname__} has state that cannot be inspected")

    return _state_from_reduction(value, library_class, reduction)


def _holds_nested_pickle(reduction: _Reduction) -> bool:
    """Return whether an object's ``__reduce__`` has put a ready-made pickle into its result."""
    parts = [*(reduction.arguments or ()), reduction.state]
    return any(map(_is_pickle_data, parts))


def _nearest_library_class(cls: type) -> type:
    """Return the class itself, or its nearest base, that the user has not written. Skip mixins."""
    base = native_base(cls)
    return next(
        parent for parent in cls.__mro__ if issubclass(parent, base) and not is_user_code(parent)
    )


def _state_from_reduction(value: Any, library_class: type, reduction: _Reduction) -> State:
    """Convert the result of an object's ``__reduce__`` to a `State` that can be hashed.

    A pickle may omit attributes that affect results, so those are added from the object itself.
    """
    pickled_attrs, other_state = _split_pickled_state(reduction.state, value)

    has_pydantic_fields = type(pickled_attrs.get("__dict__")) is dict
    if has_pydantic_fields:  # a model nests them, and its cached properties, under this key
        fields = _without_private_caches(library_class, pickled_attrs["__dict__"])
        pickled_attrs = pickled_attrs | {"__dict__": fields}

    unnamed_parts = (
        reduction.constructor,
        reduction.arguments,
        other_state,
        list(reduction.list_items or ()),
        list(reduction.dict_items or ()),
    )

    # Add what the pickle omits: first public attributes and functions, then private plain data.
    omitted_attrs = _attributes_missing_from_pickle(value, pickled_attrs)
    omitted_attrs |= _data_missing_from_pickle(value, reduction, pickled_attrs | omitted_attrs)

    attrs = without_wraps_metadata(pickled_attrs | omitted_attrs)
    return State(attrs, extras=unnamed_parts, names_not_in_pickle=omitted_attrs.keys())


def _split_pickled_state(state: Any, value: Any) -> tuple[dict[str, Any], Any]:
    """Separate the named attributes in the state of an object's pickle from the remainder."""
    if type(state) is dict and all(type(name) is str for name in state):
        return state, None

    # Cython's state is a tuple of the native fields, followed by the object's ``__dict__``.
    has_fields = type(state) is tuple and state
    if has_fields and has_instance_dict(type(value)) and state[-1] is vars(value):
        return state[-1], state[:-1]
    return {}, state


def _without_private_caches(cls: type, attrs: dict[str, Any]) -> dict[str, Any]:
    """Leave out the private cached properties of a library's class, which no program assigns."""
    private_caches = [
        name
        for name, role in cache_roles(cls, tuple(attrs)).items()
        if role is AttributeRole.CACHED_PROPERTY and name.startswith("_")
    ]
    if not private_caches:
        return attrs
    return {name: value for name, value in attrs.items() if name not in private_caches}


def _is_pickle_data(part: Any) -> bool:
    return type(part) is bytes and part.startswith(_PICKLE_HEADERS) and part.endswith(b".")


def reducer_of(cls: type) -> Callable[[Any], Any] | None:
    """Return the function that takes the place of a class's own pickling methods, if any."""
    return copyreg.dispatch_table.get(cls)


def _reduce(library_class: Any, value: Any) -> Any:
    """Return the tuple that pickle would store for ``value`` if it were a plain ``library_class``.

    ``value`` may be an instance of the user's subclass, whose pickling methods are bypassed because
    they may omit state. The library's methods are tried in the same order as pickle tries them.
    """
    registered_reducer = reducer_of(library_class)
    if registered_reducer:
        return registered_reducer(value)

    # Pickle prefers ``__reduce_ex__`` to ``__reduce__``. But ``__reduce_ex__`` often just calls
    # ``self.__reduce__()``, which would run the override in the user's subclass.
    defines_reduce = _overrides(library_class, "__reduce__")
    is_subclass_instance = type(value) is not library_class
    must_avoid_reduce_ex = defines_reduce and is_subclass_instance

    if not must_avoid_reduce_ex and _overrides(library_class, "__reduce_ex__"):
        return library_class.__reduce_ex__(value, _PICKLE_PROTOCOL)
    if defines_reduce:
        return library_class.__reduce__(value)

    # Do what `object.__reduce_ex__` does: return the class, its arguments, and the state.
    if _overrides(library_class, "__getstate__"):
        state = library_class.__getstate__(value)
    else:
        state = attributes(value)
    return library_class, _new_arguments(library_class, value), state


def _state_of_global(value: Any, name: str) -> State:
    """Return the state of an object that is pickled by name, such as ``pandas.NA``.

    Raises:
        TypeError: The object is not a library's constant, so its name does not identify it.
    """
    cls: type = type(value)
    modules = [module_defining(cls), sys.modules.get(package_of(cls))]
    is_exported = any(globals_in(module).get(name) is value for module in modules)
    if not is_exported or attributes(value):
        raise TypeError(
            f"a {cls.__qualname__} is pickled by name only, so its state cannot be inspected"
        )
    return State({}, extras=(name,))


def _attributes_missing_from_pickle(value: Any, pickled: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that belong in an object's hash although its pickle omits them."""
    cls: type = type(value)
    omitted = {name: part for name, part in attributes(value).items() if name not in pickled}
    if is_user_code(cls) or not omitted:
        return omitted

    # An attribute whose name the library never mentions was added by the application.
    library_names = names_in_library(cls)
    return {
        name: attribute
        for name, attribute in omitted.items()
        if name not in library_names or _needs_hashing_though_omitted(cls, name, attribute)
    }


def _needs_hashing_though_omitted(owner: type, name: str, value: Any) -> bool:
    """Return whether an attribute that an object's pickle omits must be hashed anyway.

    A library's object is hashed by its pickled state, which may lack something that affects
    results. ``owner`` is the object's class, and ``name`` and ``value`` are the attribute's.
    """
    value_class: type = type(value)
    if value_class in _FUNCTION_TYPES:
        return True  # the pickle may have only the function's name, which does not cover its code

    # A library's object without ``__eq__`` is a helper, such as a connection pool. The pickle omits
    # it because it can be created again.
    is_library_helper = (
        is_compared_by_identity(value_class) and not is_user_code(value_class) and value is not None
    )
    if is_library_helper:
        return False

    # An array or data frame is hashed by its pickle only as a fallback, when it has an unexpected
    # attribute. That attribute must be in the hash, even if it is private.
    owner_is_array_or_frame = bool(library_name(owner))
    if owner_is_array_or_frame:
        return True

    # Otherwise, hash only a public attribute. If a private one holds plain data, such as a table,
    # `_data_missing_from_pickle` adds it afterwards.
    return not name.startswith("_")


def _data_missing_from_pickle(
    value: Any, reduction: _Reduction, hashed: Mapping[str, Any]
) -> dict[str, Any]:
    """Return an object's attributes that hold plain data, but that its pickle omits.

    A library may drop a table from the pickle, or replace it by None. The table still affects
    results, so it must be hashed.

    Args:
        value: An instance of a library's class.
        reduction: What its ``__reduce__`` method has returned.
        hashed: The attributes that are hashed anyway.
    """
    cls: type = type(value)
    if is_stdlib_class(_nearest_library_class(cls)):  # these pickle all their data
        return {}

    attrs = attributes(value)
    # The pickle may omit an attribute entirely, or store None in its place.
    names_not_hashed = [
        name for name in attrs if attrs[name] is not None and hashed.get(name) is None
    ]
    if not names_not_hashed:
        return {}

    pickled = [*(reduction.arguments or ()), *hashed.values(), reduction.state]
    if type(reduction.state) is tuple:
        pickled += reduction.state
    pickled_ids = {id(part) for part in pickled if type(part) not in PRIMITIVES}

    cache_names = cache_roles(cls, tuple(attrs))
    # A pydantic model pickles its fields in a nested dict, under the key "__dict__".
    pydantic_fields = hashed["__dict__"] if type(hashed.get("__dict__")) is dict else {}

    missing_data = {}
    for name in names_not_hashed:
        attribute = attrs[name]
        is_elsewhere_in_pickle = name in pydantic_fields or id(attribute) in pickled_ids
        if is_elsewhere_in_pickle:  # for example, as an argument of the constructor
            continue

        # A cache, or an attribute such as ``_pid``, may differ between two equal objects.
        is_incidental = name in cache_names or _PROCESS_SPECIFIC_NAME.search(name)
        if not is_incidental and _holds_only_data(attribute, MAX_DATA_DEPTH):
            missing_data[name] = attribute
    return missing_data


def _holds_only_data(value: Any, max_depth: int) -> bool:
    """Return whether a value consists of numbers, strings, arrays and the like, at any depth.

    The answer is False if it holds code or a connection, or is nested deeper than ``max_depth``.
    """
    cls: Any = type(value)
    is_scalar = cls in PRIMITIVES or cls in SCALARS or issubclass(cls, Enum | PurePath)
    if is_scalar or library_name(cls):  # `library_name` recognizes arrays and data frames
        return True

    members: Collection[Any]
    if cls in (dict, OrderedDict, defaultdict):
        members = [*value, *value.values()]
    elif cls in (list, tuple, set, frozenset, deque):
        members = value
    elif native_base(cls) is object and not spoofs_class(cls) and attributes(value):
        members = attributes(value).values()  # a pure Python object, and not a proxy
    else:
        return False

    if PRIMITIVES.issuperset(map(type, members)):  # hot path: a vocabulary has many strings
        return True
    return max_depth > 0 and all(_holds_only_data(member, max_depth - 1) for member in members)


# How to read each built-in type. These call the base's methods, as an override could hide state.
_CONTENT_READERS: dict[type, Callable[[Any], Any]] = {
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
    struct.Struct: lambda value: value.format,
    weakref.ref: lambda value: weakref.ref.__call__(value),
    **dict.fromkeys(
        map(type, ({}.keys(), {}.values(), {}.items())), lambda value: (list(value), value.mapping)
    ),
}
