"""Fingerprints of values and functions: the same only if code could not tell them apart, and the
same in every process. What has no such fingerprint is refused.

Types, the order of a dict, zones and every attribute count. Addresses (``is``, ``id``) and the
order of a set do not: Python promises neither. A class or a module counts by its name. Arrays and
tables count by the parts that they are stored as, not by where these lie in memory. See
docs/decisions/0030-cached-functions.md.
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
MAX_CODES: Final = 4096  # code objects whose reading is remembered
_LEAVES = frozenset((NoneType, bool, int, float, complex, str, bytes, EllipsisType))
# Tables hold these by the million. Their constructor's arguments are all of their state.
_CELLS = frozenset((date, datetime, time, timedelta, Decimal))
_CONSTANTS = (
    *_LEAVES,
    *(tuple, frozenset, Enum, Decimal, PurePath, date, time, timedelta, re.Pattern),
    *(type, ModuleType, BuiltinFunctionType),
)
_LABEL = "__tiercluster_class__"
_LRU_CACHE = type(cache(len))


class StandsFor:
    """An object of this package that has the fingerprint of something else, and of its class. So
    moving or renaming a subclass changes the keys of cached functions."""

    def _stands_for(self) -> object:
        raise NotImplementedError


def fingerprint(value: Any, *, is_called: bool = False) -> str:
    """32 hexadecimal digits. TypeError says what in the value has none.

    ``is_called``: it is a function whose defaults count as arguments where they are used. So they
    need no fingerprint here; FastAPI's ``Query()`` has none."""
    try:
        described = _Description(called=value if is_called else None).of(value, MAX_DEPTH)
    except TypeError:
        raise
    except Exception as error:  # from the code of the value's classes
        raise TypeError(f"{type(error).__name__}: {error}") from error
    # Not xxhash: visitors choose arguments, and could choose two that collide.
    return sha256(_packed(described)).hexdigest()[:32]


def _packed(described: Any) -> bytes:
    return marshal.dumps(described, 2)  # later versions also write which objects are shared


class _Description:
    """Turns a value into nested lists of leaves. Each list begins with what it describes.

    ``is_rough``: of what functions hold, only other functions and constants count."""

    def __init__(
        self, functions: Sequence[FunctionType] = (), called: object = None, is_rough: bool = False
    ) -> None:
        self._called, self._is_rough = called, is_rough
        self._functions = list(functions)  # those met so far: they may refer to each other

    def of(self, value: Any, levels: int) -> Any:
        kind = type(value)
        if kind in _LEAVES:
            return value
        if not levels:
            raise TypeError(f"it is nested more than {MAX_DEPTH} levels deep, or contains itself")
        levels -= 1
        if kind is tuple or kind is list:
            return [kind.__name__, *self._each(value, levels)]
        if kind in _CELLS:
            return [kind.__name__, *self._each(value.__reduce_ex__(4)[1], levels)]
        if kind is dict:
            return ["dict", self._each(value, levels), self._each(value.values(), levels)]
        if kind is set or kind is frozenset:
            members = (_Description(self._functions).of(member, levels) for member in value)
            return [kind.__name__, *sorted(map(_packed, members))]
        if kind is FunctionType:
            return self._function(value, levels)
        if kind is CodeType:
            return ["code", _read(value).fingerprint]
        if kind is partial and self._is_rough:
            return ["partial", *self._fixed((value.func, *value.args), value.keywords, levels)]
        if value.__class__ is not kind:  # ``current_user`` holds the same for all users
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
        if _LEAVES.issuperset(map(type, items)):
            return list(items)
        return [self.of(item, levels) for item in items]

    def _function(self, function: FunctionType, levels: int) -> list[Any]:
        if function in self._functions:
            return ["again", self._functions.index(function)]
        self._functions.append(function)
        code = _read(function.__code__)
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        held = {name: _content(cell, code.notes.get(name)) for name, cell in cells}
        # Not ``__module__``: `functools.wraps` puts that of another function there.
        home = function.__globals__.get("__name__")
        where = self._script(function, levels) if home is None or home in SCRIPTS else home
        head = ["function", where, code.fingerprint]
        if self._is_rough:
            named = {name: part[0] for name, part in held.items() if part and name not in code.sets}
            named |= function.__kwdefaults__ or {}
            return [*head, *self._fixed(function.__defaults__ or (), named, levels)]
        defaults = None
        with suppress(TypeError) if function is self._called else nullcontext():
            defaults = self.of((function.__defaults__, function.__kwdefaults__), levels)
        own = own_attributes(function, function.__code__.co_qualname)
        return [*head, defaults, *self._each([*held.values(), own], levels)]

    def _script(self, function: FunctionType, levels: int) -> list[Any]:
        """All scripts have one name. In its place stand the path, and those of the script's
        constants and functions that this function names."""
        known = function.__globals__
        named = {name: known[name] for name in _read(function.__code__).globals if name in known}
        return [_path(known), *self._fixed((), named, levels)]

    def _fixed(self, values: Sequence[Any], named: Mapping[str, Any], levels: int) -> list[Any]:
        """The constants and functions among these, each with its place or name."""
        described = []
        for name, value in (*enumerate(values), *named.items()):
            if isinstance(value, _CONSTANTS) or _is_function(value):
                with suppress(TypeError):  # then it is like any other global: not in the key
                    described.append([name, self._global(value, levels)])
        return described

    def _global(self, value: Any, levels: int) -> Any:
        """The code of a script's function counts even if its decorator holds a lock or a logger."""
        met = list(self._functions)
        try:
            return self.of(value, levels)
        except TypeError:
            if self._is_rough:
                raise
            self._functions = met
            return _Description(met, is_rough=True).of(value, levels)


def own_attributes(function: Any, qualname: str) -> dict[str, Any]:
    """What a factory has set on a function that it made, apart from what `functools.wraps` copies.
    The attributes of a function that exists only once are like globals."""
    if "<locals>" not in qualname:
        return {}
    copied = getattr(getattr(function, "__wrapped__", None), "__dict__", {})
    return {
        name: value
        for name, value in vars(function).items()
        if not name.startswith("__") and not (name in copied and copied[name] is value)
    }


def _is_function(value: object) -> bool:
    return callable(value) and isinstance(value, (FunctionType, partial, _LRU_CACHE, StandsFor))


def _content(cell: CellType, noted_in: type | None) -> tuple[Any, ...]:
    try:
        content = cell.cell_contents
    except ValueError:  # not assigned yet
        return ()
    return () if type(content) is noted_in else (content,)


def _path(script: Mapping[str, Any]) -> str | None:
    """Python deletes ``__file__`` after the last line, while threads and exit handlers go on."""
    file: str | None = script.get("__file__") or getattr(script.get("__loader__"), "path", None)
    return file and os.path.normpath(file)


def _class(kind: type) -> list[str | None]:
    if native_base(kind) is kind:
        return [kind.__module__, kind.__qualname__]
    if module_of(kind) != SCRIPT:
        return [name_of(kind)]
    here = _script_path()
    name, path = vars(kind).get(_LABEL, (None, here))
    return [name_of(kind) if path == here else name, path]


def _script_path() -> str | None:
    return _path(vars(sys.modules[SCRIPT]))


def label_script_classes(within: Any = None, outer: str = "") -> None:
    """Note name and path in each class that the script has a name for. The workers of joblib get
    copies of them, which cannot be looked up, and have lost even the ``<locals>`` in their name."""
    for name, kind in list(vars(sys.modules[SCRIPT] if within is None else within).items()):
        is_class = issubclass(type(kind), type)  # `isinstance` would run the code of a proxy
        if is_class and module_of(kind) == SCRIPT and kind.__qualname__ == outer + name:
            label_script_class(kind)
            label_script_classes(kind, f"{kind.__qualname__}.")


def label_script_class(kind: type) -> None:
    """For a class that the script has, or is about to have, under its own name."""
    if not vars(kind).get("_is_protocol"):  # it would demand the label of its objects
        with suppress(TypeError):  # not written in Python
            type.__setattr__(kind, _LABEL, (f"{SCRIPT}:{kind.__qualname__}", _script_path()))


# --- objects ------------------------------------------------------------------------------------


def _state(value: Any) -> tuple[Any, ...]:
    """All that tells an object from the others of its class."""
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


def _type_parts(hint: Any) -> Any:
    """A type hint such as ``Box[int | None]``, taken apart into classes and other values."""
    if (origin := get_origin(hint)) is not None:
        return ("generic", _type_parts(origin), *map(_type_parts, get_args(hint)))
    if type(hint) in (list, tuple):  # the parameters of a `Callable`
        return [*map(_type_parts, hint)]
    if not isinstance(hint, type) and module_of(type(hint)) in ("typing", "typing_extensions"):
        # `Union`, a `TypeVar` or a `NewType`, which count by their names as classes do
        base = getattr(hint, "__supertype__", None)
        return ("named", module_of(hint), repr(hint), _type_parts(base))
    if module_of(type(hint)) == "pydantic.fields":  # a `Field(...)` in `Annotated`; it has no `==`
        unset = sys.modules["pydantic_core"].PydanticUndefined
        return ("field", {name: one for name, one in attributes(hint).items() if one is not unset})
    return hint


def _native_state(base: Any, value: Any) -> Any:
    """What the object holds besides its attributes. TypeError unless that is known."""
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


# Classes whose ``__reduce__`` is known to return all of their state. That of others may leave out
# whatever their authors found not worth keeping.
_FULLY_PICKLED = re.compile(
    r"builtins\.(range|slice)|datetime\.(date|timedelta|timezone)|time\.struct_time"
    r"|os\.(stat_result|terminal_size)|sys\.version_info|types\.GenericAlias"
    r"|numpy\.(ndarray|void|c?longdouble|dtypes\.\w+)"
    r"|pydantic_core\._pydantic_core\.TzInfo"
)
# By the base's own methods, as those of a subclass may hide something.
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
    """``globals``: those that it reads and does not assign. ``notes``: the variables that it closes
    over only to take notes, each with the type of which that is true. ``sets``: the
    variables of closures that it assigns."""

    fingerprint: str
    globals: tuple[str, ...]
    notes: dict[str, type]
    sets: frozenset[str]


@lru_cache(MAX_CODES)
def _read(code: CodeType) -> _Code:
    """File and line numbers do not count: a function that has moved is the same."""
    arguments = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
    names = code.co_name, code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
    body = code.co_code, code.co_consts, code.co_exceptiontable
    steps = list(_steps(code))
    assigned = {step.argval for step in steps if step.opname == "STORE_GLOBAL"}
    read = {step.argval for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    read -= {"__name__", "__file__"}  # the path stands for both, and is the same in every process
    notes = {name: kind for name in code.co_freevars if (kind := _noted_in(name, steps))}
    sets = frozenset(step.argval for step in steps if step.opname == "STORE_DEREF")
    described = fingerprint((arguments, names, body))
    return _Code(described, tuple(sorted(read - assigned)), notes, sets)


def _steps(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _steps(constant)


def _noted_in(name: str, steps: Sequence[dis.Instruction]) -> type | None:
    """`list` if the variable is only used as in ``calls.append(x)``, `int` if only as in ``calls +=
    1``. The function cannot tell its values apart then, and would change its own key."""
    reads = [
        steps[at + 1 : at + 4]
        for at, step in enumerate(steps)
        if step.argval == name and step.opname.startswith("LOAD") and "DEREF" in step.opname
    ]
    if reads and all(_appends(after) for after in reads):
        return list
    return int if reads and all(_counts(name, after) for after in reads) else None


def _appends(after: Sequence[dis.Instruction]) -> bool:
    return after[0].opname in ("LOAD_METHOD", "LOAD_ATTR") and after[0].argval == "append"


def _counts(name: str, after: Sequence[dis.Instruction]) -> bool:
    match [(step.opname, step.argrepr) for step in after]:
        case [("LOAD_CONST" | "LOAD_SMALL_INT", _), ("BINARY_OP", "+="), ("STORE_DEREF", stored)]:
            return stored == name
    return False
