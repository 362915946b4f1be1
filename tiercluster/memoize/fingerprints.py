"""Fingerprints: hashes of values and functions, from which the keys of cached functions are built.

Two values have the same fingerprint only if code could not tell them apart; otherwise a call could
get the result of another. A value has the same fingerprint in every process; otherwise processes
would miss each other's results and invalidations. A value for which this cannot be guaranteed is
refused with TypeError.

A fingerprint covers types, the order of a dict, time zones and every attribute. It ignores object
identity (``is``, ``id``) and the order of a set, which Python does not keep stable. Classes and
modules are identified by name. Arrays and tables are described by the parts that they are
serialized as, not by their layout in memory.

A *script* here is the program's main module. See docs/decisions/0030-cached-functions.md.
"""

from __future__ import annotations

import dis
import marshal
import os
import re
import sys
from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cache, lru_cache, partial
from hashlib import sha256
from pathlib import Path, PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    EllipsisType,
    FunctionType,
    MethodType,
    ModuleType,
    NoneType,
    SimpleNamespace,
)
from typing import Any, Final, NamedTuple, get_args, get_origin
from zoneinfo import ZoneInfo

from tiercluster.values.classes import (
    ALIAS,
    SCRIPT,
    SCRIPTS,
    attributes,
    calendar_of,
    class_named,
    module_of,
    name_of,
    native_base,
)
from tiercluster.values.sections import Section
from tiercluster.values.shapes import has_true_key, library_name, library_shape

MAX_DEPTH: Final = 100
MAX_CODES: Final = 4096  # code objects whose analysis is cached
_LEAVES = frozenset((NoneType, bool, int, float, complex, str, bytes, EllipsisType))
# These get a shortcut, as tables hold millions. Their constructor's arguments are all their state.
_SCALARS = frozenset((date, datetime, time, timedelta, Decimal))
# The types of a script's globals that count as constants, and so as part of its functions.
_CONSTANTS = (
    *_LEAVES,
    *(tuple, frozenset, Enum, Decimal, PurePath, date, time, timedelta, re.Pattern),
    *(type, ModuleType, BuiltinFunctionType),
)
_LABEL = "__tiercluster_class__"  # the attribute that `label_script_class` sets
_LRU_CACHE = type(cache(len))
# Holds the `pattern` or `max_digits` of a `Field`. It is a local class, without `==`.
_PYDANTIC_CONSTRAINTS = ("pydantic._internal._fields", "_PydanticGeneralMetadata")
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


def fingerprint(value: Any, *, is_called: bool = False) -> str:
    """Hash a value to 32 hexadecimal digits. TypeError says which part of it has no fingerprint.

    ``is_called``: the value is the cached function itself. Its defaults are then allowed to have no
    fingerprint (FastAPI's ``Query()`` has none), because a default that a call uses is
    fingerprinted with that call's arguments."""
    try:
        described = _Description(called=value if is_called else None).of(value, MAX_DEPTH)
    except TypeError:
        raise
    except Exception as error:  # raised by the value's own methods
        raise TypeError(f"{type(error).__name__}: {error}") from error
    # Not xxhash: arguments may be untrusted input, and an attacker could find two that collide.
    return sha256(_packed(described)).hexdigest()[:32]


def _packed(described: Any) -> bytes:
    """Serialize a description, so that equal descriptions give equal bytes."""
    return marshal.dumps(described, 2)  # later versions also encode object identity


class _Description:
    """Converts a value to nested lists of primitive values, which `fingerprint` hashes. Each list
    begins with the kind of thing that it describes, so different types never look alike.

    ``called``: the function whose defaults may lack a fingerprint. ``is_lenient``: among the
    defaults and closure variables of functions, describe only constants and other functions, and
    skip the rest instead of refusing it (see `_global`)."""

    def __init__(
        self,
        functions: Sequence[FunctionType] = (),
        called: object = None,
        is_lenient: bool = False,
    ) -> None:
        self._called, self._is_lenient = called, is_lenient
        self._functions = list(functions)  # visited so far; they may refer to each other

    def of(self, value: Any, levels: int) -> Any:
        """Describe a value, descending at most ``levels`` deep. TypeError if it is refused."""
        kind = type(value)
        if kind in _LEAVES:
            return value
        if not levels:
            raise TypeError(f"it is nested more than {MAX_DEPTH} levels deep, or contains itself")
        levels -= 1
        if kind is tuple or kind is list:
            return [kind.__name__, *self._each(value, levels)]
        if kind in _SCALARS:
            return [kind.__name__, *self._each(value.__reduce_ex__(4)[1], levels)]
        if kind is dict:
            return ["dict", self._each(value, levels), self._each(value.values(), levels)]
        if kind is set or kind is frozenset:
            members = (_Description(self._functions).of(member, levels) for member in value)
            return [kind.__name__, *sorted(map(_packed, members))]
        if kind is FunctionType:
            return self._function(value, levels)
        if kind is CodeType:
            return ["code", _analyze(value).fingerprint]
        if kind is partial and self._is_lenient:
            return [
                "partial",
                *self._constants_among((value.func, *value.args), value.keywords, levels),
            ]
        if value.__class__ is not kind:  # Flask's ``current_user`` looks alike for all users
            raise TypeError(f"a {kind.__qualname__} is only a proxy for another object")
        if isinstance(value, type):
            return ["class", *_class(value)]
        if name := library_name(kind):
            return [name, *self._each(library_shape(kind).parts(value), levels)]
        if isinstance(value, Section):
            return ["section", self.of(value.content(), levels)]
        if kind.__name__ == "memmap" and kind is class_named("numpy:memmap"):
            return self.of(value.view(kind.__base__), levels)  # what joblib makes of a large array
        return ["object", _class(kind), *self._each(_state(value), levels)]

    def _each(self, items: Collection[Any], levels: int) -> list[Any]:
        """Describe each item, with a fast path for collections of primitive values."""
        if _LEAVES.issuperset(map(type, items)):
            return list(items)
        return [self.of(item, levels) for item in items]

    def _function(self, function: FunctionType, levels: int) -> list[Any]:
        """Describe a function by its module, code, defaults, closure and own attributes. A function
        that was already visited is described by its number, which ends recursion."""
        if function in self._functions:
            return ["again", self._functions.index(function)]
        self._functions.append(function)
        code = _analyze(function.__code__)
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        held = {name: _cell_content(cell, code.write_only.get(name)) for name, cell in cells}
        # Not ``__module__``, which `functools.wraps` overwrites with the wrapped function's.
        home = function.__globals__.get("__name__")
        where = self._script(function, levels) if home is None or home in SCRIPTS else home
        head = ["function", where, code.fingerprint]
        if self._is_lenient:
            named = {
                name: part[0]
                for name, part in held.items()
                if part and name not in code.assigned_cells
            }
            named |= function.__kwdefaults__ or {}
            return [*head, *self._constants_among(function.__defaults__ or (), named, levels)]
        defaults = None
        with suppress(TypeError) if function is self._called else nullcontext():
            defaults = self.of((function.__defaults__, function.__kwdefaults__), levels)
        own = own_attributes(function, function.__code__.co_qualname)
        return [*head, defaults, *self._each([*held.values(), own], levels)]

    def _script(self, function: FunctionType, levels: int) -> list[Any]:
        """Describe where a script's function comes from. Every script is called ``__main__``, so
        its name would let different programs share keys. Use its path instead, and the global
        constants and functions that this function reads."""
        known = function.__globals__
        named = {name: known[name] for name in _analyze(function.__code__).globals if name in known}
        return [_file_of(known), *self._constants_among((), named, levels)]

    def _constants_among(
        self, values: Sequence[Any], named: Mapping[str, Any], levels: int
    ) -> list[Any]:
        """Describe the constants and functions among these values, each with its position or name,
        so that editing one changes the key. Other values, such as a connection or a mutable list,
        are skipped instead of refused."""
        described = []
        for name, value in (*enumerate(values), *named.items()):
            if isinstance(value, _CONSTANTS) or _is_function(value):
                with suppress(TypeError):  # then it is like any other global: not in the key
                    described.append([name, self._global(value, levels)])
        return described

    def _global(self, value: Any, levels: int) -> Any:
        """Describe a constant or function for `_constants_among`, leniently if it cannot be
        described exactly. So editing a script's helper function changes the key even if the
        helper's decorator holds something without a fingerprint, such as a lock or a logger."""
        met = list(self._functions)
        try:
            return self.of(value, levels)
        except TypeError:
            if self._is_lenient:
                raise
            self._functions = met
            return _Description(met, is_lenient=True).of(value, levels)


def own_attributes(function: Any, qualname: str) -> dict[str, Any]:
    """The attributes that a factory has set on a function that it created, which may be all that
    distinguishes two such functions. Those copied by `functools.wraps` are left out.

    A function that is not defined inside another has none: its attributes are treated like
    globals."""
    if "<locals>" not in qualname:
        return {}
    copied = getattr(getattr(function, "__wrapped__", None), "__dict__", {})
    return {
        name: value
        for name, value in vars(function).items()
        if not name.startswith("__") and not (name in copied and copied[name] is value)
    }


def _is_function(value: object) -> bool:
    """Whether a value is a plain, partial or cached function. `_constants_among` includes these, so
    that editing a script's helper function changes the keys of its callers. The `callable` test
    excludes clients, which derive from `StandsFor` as cached functions do."""
    return callable(value) and isinstance(value, (FunctionType, partial, _LRU_CACHE, StandsFor))


def _cell_content(cell: CellType, write_only_type: type | None) -> tuple[Any, ...]:
    """What a closure variable contributes to its function's fingerprint: its value as a 1-tuple, or
    nothing if the variable is unassigned or only written to (see `_write_only_type`)."""
    try:
        content = cell.cell_contents
    except ValueError:  # not assigned yet
        return ()
    return () if type(content) is write_only_type else (content,)


def _file_of(script: Mapping[str, Any]) -> str | None:
    """The path of the script with these globals, or None. It falls back to the loader's path,
    because Python deletes ``__file__`` after the script's last line, while threads and exit
    handlers still run."""
    file: str | None = script.get("__file__") or getattr(script.get("__loader__"), "path", None)
    return file and os.path.normpath(file)


def _class(kind: type) -> list[str | None]:
    """Identify a class by its module and name, and a script's class also by the script's path. For
    a copy in a worker process, both come from its label (`label_script_classes`)."""
    if native_base(kind) is kind:
        return [kind.__module__, kind.__qualname__]
    if module_of(kind) != SCRIPT:
        return [name_of(kind)]
    here = _script_path()
    name, path = vars(kind).get(_LABEL, (None, here))
    return [name_of(kind) if path == here else name, path]


def _script_path() -> str | None:
    return _file_of(vars(sys.modules[SCRIPT]))


def label_script_classes(within: Any = None, outer: str = "") -> None:
    """Let worker processes derive the same keys as the script for instances of its classes. Each
    class at the script's top level, or nested in such a class, gets a *label*: an attribute with
    the class's name and the script's path.

    joblib's workers get pickled copies of these classes, which cannot be looked up by name and have
    lost even the ``<locals>`` in their names. The label travels with a copy, so that workers derive
    the same keys as the script."""
    for name, kind in list(vars(sys.modules[SCRIPT] if within is None else within).items()):
        is_class = issubclass(type(kind), type)  # `isinstance` would run the code of a proxy
        if is_class and module_of(kind) == SCRIPT and kind.__qualname__ == outer + name:
            label_script_class(kind)
            label_script_classes(kind, f"{kind.__qualname__}.")


def label_script_class(kind: type) -> None:
    """Label one class, which the script must define, now or in a moment, under the class's own
    name. See `label_script_classes`."""
    if not vars(kind).get("_is_protocol"):  # a Protocol would require the label of its instances
        with suppress(TypeError):  # not written in Python
            type.__setattr__(kind, _LABEL, (f"{SCRIPT}:{kind.__qualname__}", _script_path()))


# --- objects ------------------------------------------------------------------------------------


def _state(value: Any) -> tuple[Any, ...]:
    """Everything that distinguishes an object from other instances of its class. TypeError for an
    object that is compared by identity: it represents something external, such as a socket."""
    match value:
        case StandsFor():
            return (value._stands_for(),)
        case Enum():
            is_named = type(value).__members__.get(value._name_) is value  # not by ``_missing_``
            return (
                value._name_,
                value._value_ if isinstance(value, Flag) or not is_named else None,
            )
        case PurePath():  # pathlib's own slots are caches
            added = {
                name: one for name, one in attributes(value).items() if not hasattr(Path, name)
            }
            return (str(value), added)
        case ModuleType():
            return (value.__name__,)
        case MethodType():
            return (value.__func__, value.__self__)
        case BuiltinFunctionType():
            return (value.__module__, value.__qualname__, value.__self__)
        case partial():
            return (value.func, value.args, value.keywords, attributes(value))
        case ZoneInfo() if has_true_key(value):
            return (value.key, attributes(value))
        case _ if type(value) is _LRU_CACHE:
            return (value.__wrapped__,)
    kind: Any = type(value)
    if kind.__eq__ is object.__eq__ and not is_dataclass(kind):
        raise TypeError(f"{kind.__qualname__} objects are compared by identity")
    alias = vars(value).get(ALIAS) if kind.__dictoffset__ else None
    state = (_native_state(native_base(kind), value), attributes(value))
    return state if alias is None else (*state, _type_parts(alias))


def _type_parts(hint: Any, within: tuple[int, ...] = ()) -> Any:
    """Decompose a type hint such as ``Box[int | None]`` into values that have fingerprints, so that
    instances of ``Box[int]`` and ``Box[str]`` get different keys. ``within``: the ids of the
    enclosing definitions, to which a recursive alias refers.

    An unknown form is returned whole, to be fingerprinted or refused like any other object."""
    if id(hint) in within:
        return ("again", within.index(id(hint)))
    form = type(hint).__name__  # all that tells ``Tuple`` from ``Tuple[()]``
    if (origin := get_origin(hint)) is not None and origin is not hint:
        kind = "unpacked" if getattr(hint, "__unpacked__", False) else "generic"  # ``*tuple[int]``
        return (kind, form, _type_parts([origin, *get_args(hint)], within))
    if type(hint) in (list, tuple):  # the parameters of a `Callable`
        return (form, *(_type_parts(one, within) for one in hint))
    if not isinstance(hint, type) and _is_typing_constant(hint):
        return ("constant", repr(hint))
    if module_of(type(hint)) in (*_TYPING, "annotationlib") and form in _DEFINITIONS:
        held = [(name, getattr(hint, name)) for name in _DEFINITIONS[form] if hasattr(hint, name)]
        return (form, module_of(hint), repr(hint), _type_parts(held, (*within, id(hint))))
    if module_of(type(hint)) == "pydantic.fields":  # a `Field(...)` in `Annotated`; it has no `==`
        unset = sys.modules["pydantic_core"].PydanticUndefined
        given = {name: one for name, one in attributes(hint).items() if one is not unset}
        return ("field", given | {"metadata": _type_parts(given.get("metadata"))})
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
    dict: lambda value: list(dict.items(value)),
    OrderedDict: lambda value: list(OrderedDict.items(value)),
    defaultdict: lambda value: (value.default_factory, list(dict.items(value))),
    set: lambda value: set(set.__iter__(value)),
    frozenset: lambda value: set(frozenset.__iter__(value)),
    re.Pattern: lambda value: (value.pattern, value.flags),
}

# --- code ---------------------------------------------------------------------------------------


class _Code(NamedTuple):
    """What `_analyze` has found out about a code object, including the code nested in it.

    Attributes:
        fingerprint: The hash of the bytecode, its constants, its names and its signature.
        globals: The global names that the code reads and never assigns.
        write_only: The closure variables that the code only appends to or increments, each with the
            type (list or int) for which that means that it never reads them.
        assigned_cells: The closure variables that the code assigns.
    """

    fingerprint: str
    globals: tuple[str, ...]
    write_only: dict[str, type]
    assigned_cells: frozenset[str]


@lru_cache(MAX_CODES)
def _analyze(code: CodeType) -> _Code:
    """Fingerprint a code object, and find out how it uses globals and closure variables. File names
    and line numbers are ignored, so moving a function within its file keeps its keys."""
    arguments = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
    names = code.co_name, code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
    body = code.co_code, code.co_consts, code.co_exceptiontable
    steps = list(_instructions(code))
    assigned = {step.argval for step in steps if step.opname == "STORE_GLOBAL"}
    read = {step.argval for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    read -= {"__name__", "__file__"}  # these vary among processes; the script's path covers both
    write_only = {
        name: kind for name in code.co_freevars if (kind := _write_only_type(name, steps))
    }
    assigned_cells = frozenset(step.argval for step in steps if step.opname == "STORE_DEREF")
    described = fingerprint((arguments, names, body))
    return _Code(described, tuple(sorted(read - assigned)), write_only, assigned_cells)


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """The instructions of a code object, then those of the code objects nested in it."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _write_only_type(name: str, steps: Sequence[dis.Instruction]) -> type | None:
    """Detect a closure variable that only records calls. Returns `list` if its only use is like
    ``calls.append(x)``, `int` if like ``calls += 1``, and otherwise None.

    Such a variable cannot affect the result, so it is left out of the key. Otherwise each call
    would change the function's own key, and never hit."""
    reads = [
        steps[at + 1 : at + 4]
        for at, step in enumerate(steps)
        if step.argval == name and step.opname.startswith("LOAD") and "DEREF" in step.opname
    ]
    if reads and all(_appends(after) for after in reads):
        return list
    return int if reads and all(_increments(name, after) for after in reads) else None


def _appends(after: Sequence[dis.Instruction]) -> bool:
    """Whether the instructions after the load of a variable look up its ``append``."""
    return after[0].opname in ("LOAD_METHOD", "LOAD_ATTR") and after[0].argval == "append"


def _increments(name: str, after: Sequence[dis.Instruction]) -> bool:
    """Whether the instructions after the load of a variable complete ``name += constant``."""
    match [(step.opname, step.argrepr) for step in after]:
        case [("LOAD_CONST" | "LOAD_SMALL_INT", _), ("BINARY_OP", "+="), ("STORE_DEREF", stored)]:
            return stored == name
    return False
