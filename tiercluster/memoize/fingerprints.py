"""Fingerprints: hashes of values, from which the keys of cached functions are built.

Two values have the same fingerprint only if code could not tell them apart; otherwise a call could
get the result of another. A value has the same fingerprint in every process; otherwise processes
would miss each other's results and invalidations. A value for which this cannot be guaranteed is
refused with TypeError.

A fingerprint covers types, the order of a dict, time zones and every attribute. It ignores object
identity (``is``, ``id``) and the order of a set, which Python does not keep stable. Arrays and
tables are described by the components that they are serialized as, not by their layout in memory.

Code and files appear only by name here. A `Description` collects them, so that `reach` and `files`
can add their contents. See docs/decisions/0030-cached-functions.md.
"""

from __future__ import annotations

import io
import logging
import re
import sys
from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import WRAPPER_ASSIGNMENTS, cache, partial
from pathlib import Path, PurePath, PureWindowsPath
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    CodeType,
    EllipsisType,
    FunctionType,
    MappingProxyType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
    SimpleNamespace,
    WrapperDescriptorType,
)
from typing import Any, Final, get_args, get_origin
from zoneinfo import ZoneInfo

from tiercluster.values.classes import (
    ALIAS,
    attributes,
    calendar_of,
    class_named,
    module_of,
    native_base,
    note_copy,
)
from tiercluster.values.sections import Section
from tiercluster.values.shapes import (
    exact_text,
    has_true_key,
    library_name,
    library_shape,
    registered_shape,
)

from .bytecode import analyze, digest_of
from .models import is_model, is_module, model_state
from .origins import class_identity, globals_in, is_users, module_name, portable

HashBy = Mapping[type, Callable[[Any], Any]]

MAX_DEPTH: Final = 100
LEAVES: Final = frozenset((NoneType, bool, int, float, complex, str, bytes, EllipsisType))
# These get a shortcut, as tables hold millions. Their constructor's arguments are all their state.
SCALARS: Final = frozenset((date, datetime, time, timedelta, Decimal))
MEMO: Final[type] = type(cache(len))  # also what `functools.lru_cache` returns
_BUILT_IN = LEAVES | {tuple, list, dict, set, frozenset}
_DESCRIPTORS = (MethodDescriptorType, WrapperDescriptorType, ClassMethodDescriptorType)
_WRAPPED = ("__wrapped__", "py_func", "pyfunc")  # where a decorator's object keeps the function
_PICKLE = re.compile(rb"\x80[\x04\x05]\x95|\xcc\x80[\x04\x05]\xcc\x95")  # its start, in MessagePack
# Holds the `pattern` or `max_digits` of a `Field`. It is a local class, without `==`.
_PYDANTIC_CONSTRAINTS = ("pydantic._internal._fields", "_PydanticGeneralMetadata")
# An address in the vectorizers of scikit-learn, and what a sparse matrix has noted about itself.
_NOTES = ("_stop_words_id", "_has_sorted_indices", "_has_canonical_format")
_FORWARDING = ("__class__", "__getattr__", "__setattr__")
_OF_WRAPT = ("_FunctionWrapperBase", "CallableObjectProxy", "PartialCallableObjectProxy")
_TYPING = ("typing", "typing_extensions")
# What defines each form of typing apart from its name, which many in one module may share.
_DEFINITIONS = {
    "TypeVar": ("__bound__", "__constraints__", "__default__"),
    "ParamSpec": ("__bound__", "__default__"),
    "TypeVarTuple": ("__default__",),
    "NewType": ("__supertype__",),
    "TypeAliasType": ("__value__", "__type_params__"),
    "ForwardRef": ("__forward_arg__", "__forward_module__"),
}


class StandsFor:
    """Base class for clients and cached functions, which may be arguments or closure variables.

    Their attributes (sockets, threads) have no fingerprint, so `_stands_for` supplies a value to
    use instead. The name of the class is included, too: moving or renaming a subclass changes the
    keys of cached functions."""

    def _stands_for(self) -> object:
        raise NotImplementedError


class Labels:
    """Gives each thing a label of its own: its name, with a number if another thing has that."""

    def __init__(self) -> None:
        self._labels: dict[tuple[int, str], tuple[str, object]] = {}  # holding it keeps its id
        self._counts: dict[str, int] = {}

    def of(self, thing: object, name: str) -> str:
        if (id(thing), name) not in self._labels:
            count = self._counts[name] = self._counts.get(name, 0) + 1
            self._labels[id(thing), name] = name if count == 1 else f"{name} #{count}", thing
        return self._labels[id(thing), name][0]

    def hashed(self, label: str) -> str:
        """What stands for this label in a fingerprint."""
        return label


class MergingLabels(Labels):
    """Hashes all functions or variables of one name alike, unless it is among the ``distinct``.
    Classes and sentinels keep their numbers, as code tells them apart by identity."""

    def __init__(self, distinct: Collection[str]) -> None:
        super().__init__()
        self._distinct, self._names = distinct, dict[str, str]()

    def of(self, thing: object, name: str) -> str:
        label = super().of(thing, name)
        if name not in self._distinct and not issubclass(type(thing), type):
            self._names[label] = name
        return label

    def hashed(self, label: str) -> str:
        return self._names.get(label, label)


class Description:
    """Converts values to nested lists of primitive values, and hashes those. Each list begins with
    the kind of thing that it describes, so different types never look alike.

    Attributes:
        definitions: The functions, classes and modules in the values whose names do not say
            everything about them, by label.
        paths: The paths in the values.
        has_tensors: The values hold a tensor or a module of PyTorch.
        classes_count: The code of the classes will be added, so their names need not be unique.
    """

    classes_count = True
    has_tensors = False
    _outer: Description | None = None
    _leaves = LEAVES
    _is_in_estimator = False

    def __init__(self, labels: Labels, hash_by: HashBy, checkout: str = "") -> None:
        self._labels, self._hash_by, self._checkout = labels, hash_by, checkout
        self.definitions: dict[str, Any] = {}
        self.paths: list[str] = []

    def digest(self, value: Any) -> bytes:
        """The fingerprint of a value. TypeError says which part of it has none."""
        try:
            return digest_of(self.of(value, MAX_DEPTH))
        except TypeError:
            raise
        except Exception as error:  # raised by the value's own methods
            raise TypeError(f"{type(error).__name__}: {error}") from error

    def argument_digest(self, value: Any) -> bytes:
        """Like `digest`, but ``hash_by`` also applies to a built-in type. It must not do so further
        down, where such types make up the state of all other objects."""
        if type(value) in self._hash_by and type(value) in _BUILT_IN:
            identity = self._hash_by[type(value)](value)
            return digest_of(["identified", type(value).__name__, self.digest(identity)])
        return self.digest(value)

    def of(self, value: Any, levels: int) -> Any:
        """Describe a value, descending at most ``levels`` deep. TypeError if it is refused."""
        kind: type = type(value)
        if kind in LEAVES:
            return value
        if not levels:
            raise TypeError(f"it is nested more than {MAX_DEPTH} levels deep, or contains itself")
        levels -= 1
        if kind is tuple or kind is list:
            return [kind.__name__, *self._each(value, levels)]
        if kind is dict:
            return ["dict", self._each(value, levels), self._each(value.values(), levels)]
        if kind is set or kind is frozenset:
            return [kind.__name__, *sorted(map(digest_of, self._each(value, levels)))]
        if self._hash_by and (listed := self._listed_class(value)):
            others = {one: how for one, how in self._hash_by.items() if one is not listed}
            return self._identified(value, self._hash_by[listed](value), others, levels)
        if kind in SCALARS:
            return [kind.__name__, *self._each(value.__reduce_ex__(4)[1], levels)]
        if name := library_name(kind):
            return self._table(name, value, levels)
        if hasattr(kind, "__cache_key__"):
            return self._identified(value, value.__cache_key__(), self._hash_by, levels)
        if shape := registered_shape(kind):
            return self._identified(value, shape.components(value), {}, levels)
        return self._code(value, levels) or self._object(value, levels)

    def _each(self, items: Collection[Any], levels: int) -> list[Any]:
        """Describe each item, with a fast path for collections of primitive values."""
        if self._leaves.issuperset(map(type, items)):
            return list(items)
        return [self.of(item, levels) for item in items]

    def _exact(self, hash_by: HashBy) -> Description:
        """A plain description that adds what it finds to this one."""
        other = Description(self._labels, hash_by, self._checkout)
        other.definitions, other.paths = self.definitions, self.paths
        other._is_in_estimator = self._is_in_estimator
        other.classes_count, other._outer = self.classes_count, self._outer or self
        return other

    def _note_tensors(self) -> None:
        (self._outer or self).has_tensors = True

    def _listed_class(self, value: Any) -> type | None:
        """The most specific class in ``hash_by`` that the value is an instance of."""
        listed = [one for one in self._hash_by if isinstance(value, one)]
        return max(listed, key=lambda one: len(one.__mro__), default=None)

    def _identified(self, value: Any, identity: Any, hash_by: HashBy, levels: int) -> list[Any]:
        """Describe an object by what its class, or ``hash_by``, says identifies it."""
        kind = self.any_class(value.__class__)
        return ["identified", kind, self._exact(hash_by).of(identity, levels)]

    def _table(self, name: str, value: Any, levels: int) -> list[Any]:
        """Describe a value that has a shape in `values.arrays`."""
        if name == "pandas.DataFrame" and "name" in vars(value):  # a group in ``groupby().apply``
            bare = object.__new__(type(value))
            vars(bare).update(vars(value))
            return ["group", *self._exact({})._each((vars(bare).pop("name"), bare), levels)]
        if name.startswith("torch.") and hasattr(value, "requires_grad"):
            self._note_tensors()
        shape = library_shape(type(value))
        return [name, *self._exact({})._each((shape.key or shape.components)(value), levels)]

    def _code(self, value: Any, levels: int) -> list[Any] | None:
        """Describe a function, class or module; None for anything else."""
        kind = type(value)  # `isinstance` would ask a proxy
        if issubclass(kind, type):
            return ["class", *self._class(value)]
        if issubclass(kind, ModuleType):
            name = f"module {module_name(globals_in(value))}"
            return ["module", self._defined(value, name) if is_users(value) else name]
        if kind is CodeType:
            return ["code", analyze(value).digest]
        if not callable(value) or _is_disguised(value):
            return None
        if issubclass(kind, StandsFor):
            name = f"{module_of(value)}.{getattr(value, '__qualname__', '')}"
            return ["cached", self._defined(value, f"the options of {name}")]
        if kind in _DESCRIPTORS:
            return ["method", self._class(value.__objclass__), value.__name__]
        if imported := _imported_name(value):
            return ["imported", imported]
        if kind is FunctionType:
            return ["function", self._defined(value, _function_name(value))]
        if kind not in (MethodType, partial) and (wrapped := _wrapped_by_library(value)):
            return self._wrapper(value, wrapped, levels)
        return None

    def _wrapper(self, value: Any, wrapped: Any, levels: int) -> list[Any]:
        """Describe what a library's decorator has made of a function, by that function and the
        options. Its private attributes are caches and compiled code."""
        if type(value) is MEMO:
            self._defined(value, f"the memo of {getattr(value, '__name__', 'a function')}")
        held = own_attribute(value, "__dict__", {}).items()
        options = {name: one for name, one in held if name[0] != "_" and _is_option(one)}
        around = own_attribute(value, "_self_wrapper")  # a decorator that was written with wrapt
        return ["wrapper", type(value).__name__, *self._each((wrapped, around, options), levels)]

    def _defined(self, definition: Any, name: str) -> str:
        label = self._labels.of(definition, name)
        self.definitions[label] = definition
        return self._labels.hashed(label)

    def _class(self, kind: type) -> list[Any]:
        return [*class_identity(kind, self.classes_count), *self.any_class(kind)]

    def any_class(self, kind: type) -> list[Any]:
        """Describe a class, even one that cannot be looked up by its name."""
        if is_module(kind):
            self._note_tensors()
        # Not ``__qualname__``, which the copy in a worker has lost.
        name = f"class {module_of(kind)}.{kind.__name__}"
        if is_users(kind):
            note_copy(kind)  # the result may contain any class that the call reaches
            return [self._defined(kind, name)]
        is_made = class_named(f"{module_of(kind)}:{kind.__qualname__}") is not kind
        if is_made and (is_dataclass(kind) or module_of(kind) in ("abc", "types")):
            return [self._defined(kind, name)]  # the standard library has made it for the user
        return [name, kind.__qualname__]

    def _object(self, value: Any, levels: int) -> Any:
        kind = type(value)
        if (
            module_of(kind) in (*_TYPING, "types")
            and (structure := type_structure(value)) is not value
        ):
            return ["hint", self.of(structure, levels)]
        # Flask's ``current_user`` looks alike for all users.
        if _is_disguised(value) or value.__class__ is not kind:
            raise TypeError(f"a {kind.__qualname__} is only a proxy for another object")
        if isinstance(value, Section):
            return ["section", self.of(value.content(), levels)]
        if kind.__name__ == "memmap" and kind is class_named("numpy:memmap"):
            return self.of(value.view(kind.__base__), levels)  # what joblib makes of a large array
        if module_of(kind) == "pandas.core.frame" and issubclass(kind, tuple):  # of ``itertuples``
            return ["row", kind.__name__, self.of(value._asdict(), levels)]
        if isinstance(value, PurePath):
            return self._path(value, levels)
        was_in_estimator = self._is_in_estimator
        self._is_in_estimator = was_in_estimator or _is_estimator(kind) or is_model(kind)
        try:
            state = _state(value, self._counts_by_state(kind))
            return ["object", self._class(kind), *self._each(state, levels)]
        finally:
            self._is_in_estimator = was_in_estimator

    def _path(self, path: PurePath, levels: int) -> list[Any]:
        name = str(path)
        if isinstance(path, Path):
            self.paths.append(name)
            name = portable(name, self._checkout)
        # pathlib's own slots are caches.
        added = {name: one for name, one in attributes(path).items() if not hasattr(Path, name)}
        parsed = (PureWindowsPath if isinstance(path, PureWindowsPath) else PurePath)(str(path))
        if (segments := (path.drive, path.parts)) != (parsed.drive, parsed.parts):
            added["parts"] = segments  # Python 3.11 prints some different paths alike
        return ["path", self._class(type(path)), name, self.of(added, levels)]

    def _counts_by_state(self, kind: type) -> bool:
        """Whether to accept an object of this class even if it is compared by identity."""
        return self._is_in_estimator


# --- functions ----------------------------------------------------------------------------------


def _function_name(function: FunctionType) -> str:
    code = function.__code__
    name = f"function {module_name(function.__globals__)}.{code.co_qualname}"
    return f"{name} {analyze(code).digest.hex()[:8]}" if code.co_name == "<lambda>" else name


def _imported_name(value: Any) -> str | None:
    """The name under which an installed library offers this callable, if one does."""
    kind = type(value)
    if kind is MethodType or is_users(value if kind is FunctionType else kind):
        return None
    name = own_attribute(value, "__qualname__", own_attribute(value, "__name__"))
    homes = ("numpy", "scipy.special") if kind.__name__ == "ufunc" else (module_of(value),)
    for home in homes if isinstance(name, str) else ():
        found: Any = (module := sys.modules.get(home))
        for attribute in str(name).split("."):
            found = (globals_in(found) or own_attribute(found, "__dict__", {})).get(attribute)
        found = found.__func__ if type(found) in (classmethod, staticmethod) else found
        if found is value and module is not None and not is_users(module):
            return f"{home}.{name}"
    return None


def _wrapped_by_library(value: Any) -> Any:
    """The function inside an object such as `numpy.vectorize` or `functools.cache` makes."""
    if is_users(type(value)) or value.__class__ not in (type(value), FunctionType, MethodType):
        return None
    if module_of(type(value)) == "joblib.memory":
        return value.func
    # Not by `__getattr__`, with which the client of a remote service has any name.
    held = own_attribute(value, "__dict__", ())
    names = [name for name in _WRAPPED if name in held or hasattr(type(value), name)]
    return next(filter(callable, (getattr(value, name) for name in names)), None)


def _is_option(value: Any) -> bool:
    if type(value) in (tuple, list, set, frozenset, dict):
        items = [*value, *value.values()] if type(value) is dict else value
        return bool(value) and all(map(_is_option, items))
    is_code = type(value) is type or (type(value) is FunctionType and is_users(value))
    return is_code or type(value) in LEAVES or module_of(type(value)) == "numpy.dtypes"


# --- objects ------------------------------------------------------------------------------------


def _is_estimator(kind: type) -> bool:
    """Whether this is a class of scikit-learn, or follows its protocol. Such an object has no
    ``==``, but is nothing more than its parameters and what it has learned."""
    is_theirs = any(module_of(base).startswith("sklearn.") for base in kind.__mro__)
    return is_theirs or (hasattr(kind, "get_params") and hasattr(kind, "fit"))


def own_attribute(value: Any, name: str, default: Any = None) -> Any:
    """`getattr` without ``__getattr__``, which may load the object or call a remote service."""
    kind: Any = type(value)
    try:
        return kind.__getattribute__(value, name)
    except AttributeError:
        return default


def _is_disguised(value: Any) -> bool:
    """Whether it reports the class of another object. Even `isinstance` would make a lazy proxy
    load that. Cached functions and wrapt's wrappers do it, too, but are never lazy."""
    bases = type(value).__mro__[:-1]
    if not any("__class__" in vars(base) for base in bases):
        return False
    return not any(base is StandsFor or base.__name__ in _OF_WRAPT for base in bases)


def is_proxy(kind: type) -> bool:
    """Whether the objects of this library's class forward to state that may live elsewhere, such
    as the current request, session or settings."""
    if str(module_of(kind)).partition(".")[0] in sys.stdlib_module_names or is_users(kind):
        return False
    held = {name for base in kind.__mro__[:-1] for name in _FORWARDING if name in vars(base)}
    forwards = "__class__" in held or held >= {"__getattr__", "__setattr__"}
    return forwards or kind.__name__.endswith("Proxy")


def _state(value: Any, counts_by_state: bool) -> tuple[Any, ...]:
    """Everything that distinguishes an object from other instances of its class. TypeError for an
    object that is compared by identity, unless it ``counts_by_state``: it may represent something
    external, such as a socket."""
    match value:
        case StandsFor():
            return (value._stands_for(),)
        case Enum():
            is_named = type(value).__members__.get(value._name_) is value  # not by ``_missing_``
            return (
                value._name_,
                value._value_ if isinstance(value, Flag) or not is_named else None,
            )
        case MethodType():
            return (value.__func__, value.__self__)
        case BuiltinFunctionType():
            return (value.__module__, value.__qualname__, value.__self__)
        case partial():
            return (value.func, value.args, value.keywords, _without_notes(attributes(value)))
        case ZoneInfo() if has_true_key(value):
            return (value.key, attributes(value))
        case io.BytesIO():
            return (io.BytesIO.getvalue(value), value.tell(), attributes(value))
        case io.StringIO():
            return (io.StringIO.__getstate__(value)[:3], attributes(value))  # type: ignore[index]
        case logging.Logger():
            return (value.name,)
    kind: Any = type(value)
    if (state := _library_state(value) or model_state(value)) is not None:
        return state
    if kind.__eq__ is object.__eq__ and not is_dataclass(kind) and not counts_by_state:
        raise TypeError(f"{kind.__qualname__} objects are compared by identity")
    alias = vars(value).get(ALIAS) if kind.__dictoffset__ else None
    state = (_native_state(native_base(kind), value), _without_notes(attributes(value)))
    if state[0] is None and not state[1] and is_proxy(kind):
        raise TypeError(f"a {kind.__qualname__} keeps its state elsewhere")
    return state if alias is None else (*state, type_structure(alias))


def _without_notes(held: dict[str, Any]) -> dict[str, Any]:
    for name in _NOTES:
        held.pop(name, None)
    if "__wrapped__" in held:  # `functools.wraps` has copied the docstring and so on
        return {name: one for name, one in held.items() if name not in WRAPPER_ASSIGNMENTS}
    return held


def _library_state(value: Any) -> tuple[Any, ...] | None:
    """The state of an expression, a schema or a type, in its library's own serialization."""
    kind = type(value)
    names = {base.__name__ for base in kind.__mro__}
    match module_of(kind).partition(".")[0]:
        case "builtins" if kind.__name__ in ("dict_keys", "dict_values", "dict_items"):
            return (list(value), value.mapping)
        case "sklearn" if names & {"KDTree", "BallTree"}:  # without the counters of its queries
            state = value.__getstate__()
            return (*state[:7], *state[11:])
        case "scipy" if "rv_frozen" in names:
            return _distribution_state(value)
        case "streamlit" if "Mapping" in names:  # of the current session, in no stable order
            read = value.get_all if hasattr(kind, "get_all") else value.__getitem__
            return tuple((name, read(name)) for name in sorted(value))
        case "streamlit" if "Message" in names:  # a protocol buffer, as in an uploaded file
            return (value.SerializeToString(deterministic=True),)
        case "ipaddress":  # its attributes include caches, and methods that refer back to it
            with suppress(TypeError, ValueError):  # a modified one counts by its attributes
                return (exact_text(value),)
        case "operator":
            return tuple(value.__reduce__())
        case "polars" if "Expr" in names:
            if _PICKLE.search(data := value.meta.serialize()):
                raise TypeError("the Python function in a polars expression cannot be inspected")
            return (data,)
        case "polars" if "LazyFrame" in names:
            raise TypeError("the sources of a LazyFrame cannot be inspected; collect() it")
        case "polars" if "Categories" in names:
            return (value.name(), value.namespace(), value.physical())
        case "pandas" if "ExtensionDtype" in names:  # its other attributes are caches
            return (repr(value), *(getattr(value, name) for name in value._metadata))
        case "pyarrow" if "Schema" in names:
            return (value.serialize().to_pybytes(),)
        case "pyarrow" if names & {"Field", "DataType"}:
            return (sys.modules["pyarrow"].schema([value if "Field" in names else ("", value)]),)
        case "pyarrow" if "Scalar" in names:
            return (sys.modules["pyarrow"].repeat(value, 1),)
        case "pyarrow" if "Expression" in names:
            return (value.__reduce__()[1][0].to_pybytes(),)
    return None


def _distribution_state(frozen: Any) -> tuple[Any, ...] | None:
    """The state of one of SciPy's named distributions, such as ``loguniform(1, 10)``. NumPy's
    global generator is left out, as it differs in every process."""
    named: Any = getattr(sys.modules["scipy.stats"], frozen.dist.name, None)
    if type(named) is not type(frozen.dist):
        return None
    own = None if frozen.random_state is named.random_state else frozen.random_state
    return (attributes(frozen) | {"dist": frozen.dist.name}, own)


def type_structure(hint: Any, within: tuple[int, ...] = ()) -> Any:
    """Decompose a type hint such as ``Box[int | None]`` into values that have fingerprints, so that
    instances of ``Box[int]`` and ``Box[str]`` get different keys. ``within``: the ids of the
    enclosing definitions, to which a recursive alias refers.

    An unknown form is returned whole, to be fingerprinted or refused like any other object."""
    if id(hint) in within:
        return ("again", within.index(id(hint)))
    form = type(hint).__name__  # all that tells ``Tuple`` from ``Tuple[()]``
    if (origin := get_origin(hint)) is not None and origin is not hint:
        kind = "unpacked" if getattr(hint, "__unpacked__", False) else "generic"  # ``*tuple[int]``
        return (kind, form, type_structure([origin, *get_args(hint)], within))
    if type(hint) in (list, tuple):  # the parameters of a `Callable`
        return (form, *(type_structure(one, within) for one in hint))
    if not isinstance(hint, type) and _is_typing_constant(hint):
        return ("constant", repr(hint))
    if module_of(type(hint)) in (*_TYPING, "annotationlib") and form in _DEFINITIONS:
        held = [(name, getattr(hint, name)) for name in _DEFINITIONS[form] if hasattr(hint, name)]
        return (form, module_of(hint), repr(hint), type_structure(held, (*within, id(hint))))
    if module_of(type(hint)) == "pydantic.fields":  # a `Field(...)` in `Annotated`; it has no `==`
        unset = sys.modules["pydantic_core"].PydanticUndefined
        given = {name: one for name, one in attributes(hint).items() if one is not unset}
        return ("field", given | {"metadata": type_structure(given.get("metadata"))})
    if (module_of(type(hint)), type(hint).__name__) == _PYDANTIC_CONSTRAINTS:
        return ("constraints", attributes(hint))
    return hint


def _is_typing_constant(hint: object) -> bool:
    """Whether this is one of a kind, such as `Union` or `NoDefault`, so that its name says all."""
    if module_of(type(hint)) not in _TYPING and type(hint).__name__ != "NoDefaultType":
        return False
    module, _, name = repr(hint).partition(".")
    return module in _TYPING and getattr(sys.modules.get(module), name, None) is hint


def _native_state(base: Any, value: Any) -> Any:
    """The state that an object keeps in its built-in or extension ``base`` class, outside its
    attributes. TypeError for an unknown base, whose hidden state could make two different objects
    share a key."""
    if base.__basicsize__ == object.__basicsize__ and not base.__itemsize__:
        return None  # it has no room for state
    if base in _CONTENTS:
        return _CONTENTS[base](value)
    if _FULLY_PICKLED.fullmatch(f"{base.__module__}.{base.__qualname__}"):
        return base.__reduce__(value)
    if base.__module__.startswith(("sklearn.", "numpy.random.", "_loss")):
        return value.__reduce__()[1:]  # saved models consist of these pickles
    if base.__module__ == "_random":
        return base.getstate(value)
    if base.__module__ == "pandas._libs.tslibs.offsets":
        return (base.__reduce__(value), calendar_of(value))
    if base.__module__ == "pydantic_core._pydantic_core" and base.__name__.endswith("Url"):
        return base.__str__(value)
    raise TypeError(f"{base.__qualname__} is an extension class whose state cannot be inspected")


# Classes whose ``__reduce__`` is known to return all of their state. Other classes may omit some.
_FULLY_PICKLED = re.compile(
    r"builtins\.(range|slice)|datetime\.(date|timedelta|timezone)|time\.struct_time"
    r"|os\.(stat_result|terminal_size)|sys\.version_info|types\.GenericAlias"
    r"|numpy\.(ndarray|void|c?longdouble|dtypes\.\w+)"
    r"|pydantic_core\._pydantic_core\.TzInfo"
)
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
    bytes: bytes.hex,
    bytearray: bytearray.hex,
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
}
