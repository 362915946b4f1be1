"""What can be known of a class and its objects without running its code: names and attributes."""

from __future__ import annotations

import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from itertools import compress, repeat
from operator import contains, setitem
from types import BuiltinFunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

MAX_CLASSES: Final = 1024  # whose layout is remembered
SCRIPT: Final = "__main__"
SCRIPTS: Final = (SCRIPT, "__mp_main__")  # its name in a process that `multiprocessing` starts
ALIAS: Final = "__orig_class__"  # the attribute in which ``Box[int]()`` leaves ``Box[int]``
_CLASS_DICT = vars(type)["__dict__"]
_MODULE_DICT = vars(ModuleType)["__dict__"]
_MANAGED_DICT, _IMMUTABLE_TYPE, _HEAP_TYPE, _BASE_TYPE = 1 << 4, 1 << 8, 1 << 9, 1 << 10  # flags
_POINTER_BYTES = struct.calcsize("P")
_LABEL = "__tiercluster_class__"  # see `set_label`
_labeled_here = WeakValueDictionary[int, type]()  # by id


class WouldBeLost(TypeError):
    """A part of an object would not come back, not even from a pickle."""


class Scope(NamedTuple):
    """Where one call of a cached function finds the classes of its script. ``__main__`` is another
    program in a worker, and in Streamlit the run that began last. A worker may also hold the copies
    of several scripts, or versions, under one name.

    Attributes:
        script: The function's globals; empty unless a script defines it.
        of_call: The copies that this call has come across, by name.
        of_function: The latest that any call of the function has. Its globals are read only once.
        began_at: The Unix time at which the call began.
        modules_before: How many modules were loaded then.
        stored_classes: Those of the application and its libraries that the safe codec has named.
    """

    script: Mapping[str, Any]
    of_call: dict[str, type]
    of_function: dict[str, type]
    began_at: float
    modules_before: int
    stored_classes: set[type]

    @classmethod
    def of_new_call(cls, script: Mapping[str, Any], of_function: dict[str, type]) -> Scope:
        return cls(script, {}, of_function, time.time(), len(sys.modules), set())


current_scope = ContextVar[Scope | None]("tiercluster_scope", default=None)


def set_label(kind: type, script: str | None) -> None:
    """Note the name and origin of a script's class in an attribute, which its copies keep."""
    type.__setattr__(kind, _LABEL, (f"{SCRIPT}:{kind.__qualname__}", script))
    _labeled_here[id(kind)] = kind


def note_copy(kind: type) -> tuple[str, str | None] | None:
    """If another process has pickled this class by value, add it to the current `Scope` and return
    its label."""
    label: tuple[str, str | None] | None = vars(kind).get(_LABEL)
    if label is None or id(kind) in _labeled_here:
        return None
    if (scope := current_scope.get()) is not None:
        scope.of_call[label[0]] = scope.of_function[label[0]] = kind
    return label


def module_of(thing: Any) -> str:
    """The module of a class or function, the same in every process."""
    module = getattr(thing, "__module__", None) or ""
    return SCRIPT if module in SCRIPTS else module


def package_of(definition: Any) -> str:
    """The top-level package of a class or a function."""
    return str(module_of(definition)).partition(".")[0]


def name_of(kind: type) -> str:
    """``module:class``. TypeError if `class_named` would not find this class by it."""
    name = f"{module_of(kind)}:{kind.__qualname__}"
    if label := note_copy(kind):
        return label[0]
    if class_named(name) is not kind:
        is_of_script = module_of(kind) == SCRIPT and "<locals>" not in name
        where = ", in a module that the script imports" if is_of_script else ""
        raise TypeError(f"{name} cannot be looked up by name; define it at module level{where}")
    return name


def class_named(name: str) -> type | None:
    """Look the class up in the dicts of a module and of classes only. Any attribute of a lazy
    module or of a proxy, even ``__dict__`` or ``__class__``, could run code or import a module."""
    module, _, path = name.partition(":")
    names = path.split(".")
    if module == SCRIPT and (scope := current_scope.get()) is not None:
        own = _class_within(scope.script.get(names[0]), names[1:])
        for kind in (own, scope.of_call.get(name), scope.of_function.get(name)):
            if kind is not None:
                return kind
    return _class_within(sys.modules.get(module), names)


def _class_within(found: Any, names: list[str]) -> type | None:
    for name in names:
        if issubclass(type(found), type):
            found = _CLASS_DICT.__get__(found).get(name)
        elif issubclass(type(found), ModuleType):
            found = _MODULE_DICT.__get__(found).get(name)
        else:
            return None
    return found if issubclass(type(found), type) else None


def definitions(kind: type) -> dict[str, Any]:
    """What the class and its bases define, without asking a metaclass's ``__getattr__``."""
    return {name: one for base in reversed(kind.__mro__) for name, one in vars(base).items()}


def derives_from(kind: type, name: str) -> bool:
    """Whether the class derives from that of a library which need not be installed."""
    return class_named(name) in kind.__mro__


@lru_cache(MAX_CLASSES)
def native_base(kind: type) -> type:
    """The nearest class that is not known to be written in Python. Unless it is `object`, it may
    have state that `attributes` does not show."""
    while kind.__base__ is not None and _adds_only_attributes(kind, kind.__base__):
        kind = kind.__base__
    return kind


def _adds_only_attributes(kind: type, base: type) -> bool:
    """Whether the class is what a ``class`` statement makes. Python has no flag for that, and the
    classes of PyO3, pybind11 and nanobind look the same from outside. But their state takes room:
    so every byte that the class adds to an object must be accounted for."""
    if kind.__basicsize__ == object.__basicsize__ and kind.__module__ == "typing":
        return True  # `Generic`, which has no state
    return (
        kind.__flags__ & (_IMMUTABLE_TYPE | _HEAP_TYPE | _BASE_TYPE) == _HEAP_TYPE | _BASE_TYPE
        and not isinstance(vars(kind).get("__new__"), BuiltinFunctionType)
        and kind.__itemsize__ == base.__itemsize__
        and kind.__basicsize__ == base.__basicsize__ + _added_pointers(kind, base) * _POINTER_BYTES
    )


def _added_pointers(kind: type, base: type) -> int:
    """Its slots, and its ``__dict__`` and ``__weakref__`` unless Python keeps them elsewhere."""
    has_dict = bool(kind.__dictoffset__) and not kind.__flags__ & _MANAGED_DICT
    adds_dict = has_dict and not base.__dictoffset__
    adds_weakref = kind.__weakrefoffset__ > 0 and not base.__weakrefoffset__
    return len(_own_slots(kind)) + adds_dict + adds_weakref


def attributes(item: Any) -> dict[str, Any]:
    """All that the object holds in its ``__dict__`` and its slots."""
    kind: type = type(item)
    found = dict(vars(item)) if kind.__dictoffset__ else {}
    found.pop(ALIAS, None)
    for name, slot in _slots(kind).items():
        try:
            found[name] = slot.__get__(item)
        except AttributeError:  # never set
            continue
    return found


def attributes_of_each(kind: type, items: list[Any]) -> list[dict[str, Any]]:
    """The `attributes` of objects of one class. Do not change the dicts: they may be their own."""
    own: list[Any] = list(map(vars, items)) if kind.__dictoffset__ else [{}] * len(items)
    if set(map(type, own)) == {dict} and not any(map(contains, own, repeat(ALIAS))):
        states = list(map(dict.copy, own)) if _slots(kind) else own
        with suppress(AttributeError):  # a slot was never set
            for name, slot in _slots(kind).items():
                deque(map(setitem, states, repeat(name), map(slot.__get__, items)), maxlen=0)
            return states
    return list(map(attributes, items))


def check_no_added_attributes(item: Any, is_own: Callable[[str], bool], advice: str) -> None:
    """`WouldBeLost` if the application has set an attribute on this object of a library.
    ``is_own``: whether the library itself uses a name."""
    for name, held in list(vars(item).items()):
        if not is_own(name) and not _is_accessor(item, name, held):
            raise WouldBeLost(f"its attribute {name!r} would be lost; {advice}")


def _is_accessor(item: Any, name: str, held: Any) -> bool:
    """An object may keep an accessor such as ``series.dt`` after its first use. The descriptor on
    its class gives the accessor's factory: a class that may make objects of any other class."""
    factory = getattr(type(item), name, None)
    if not isinstance(factory, type):
        return False
    try:  # the application may have assigned to the same name: ``series.dt = 0.1``
        return type(held) in factory.__mro__[:-1] or type(held) is type(factory(item))
    except (AttributeError, TypeError):  # there is no such accessor for this object
        return False


def calendar_of(offset: Any) -> tuple[bytes, bytes] | None:
    """The business days of an offset of pandas, which both its ``==`` and its pickle leave out."""
    calendar = getattr(offset, "calendar", None)
    return None if calendar is None else (calendar.weekmask.tobytes(), calendar.holidays.tobytes())


def with_attributes(kind: type, values: Mapping[str, Any]) -> Any:
    """The object that has these `attributes`. AttributeError if it has no room for one."""
    made: Any = object.__new__(kind)
    set_attributes(made, values)
    return made


def each_with_attributes(kind: type, states: list[dict[str, Any]]) -> list[Any]:
    """Return `with_attributes` for each of these dicts, which are given away to the objects."""
    made: list[Any] = list(map(object.__new__, repeat(kind, len(states))))
    for name, slot in _slots(kind).items():
        is_set = list(map(contains, states, repeat(name)))
        values = map(dict.pop, compress(states, is_set), repeat(name))
        deque(map(slot.__set__, compress(made, is_set), values), maxlen=0)
    if any(states):
        deque(map(object.__setattr__, made, repeat("__dict__"), states), maxlen=0)
    return made


def set_attributes(made: Any, values: Mapping[str, Any]) -> None:
    """Give a new object these `attributes`, without running any code of its class."""
    kind: type = type(made)
    if slots := _slots(kind):
        values = dict(values)
        for name in slots.keys() & values.keys():
            slots[name].__set__(made, values.pop(name))
    if values:  # not ``vars``, which would call the class's ``__getattribute__``
        object.__getattribute__(made, "__dict__").update(values)


@lru_cache(MAX_CLASSES)
def _slots(kind: type) -> Mapping[str, MemberDescriptorType]:
    return {name: slot for base in reversed(kind.__mro__) for name, slot in _own_slots(base)}


def _own_slots(kind: type) -> list[tuple[str, MemberDescriptorType]]:
    return [
        (name, slot)
        for name, slot in (vars(kind).items() if "__slots__" in vars(kind) else ())
        if type(slot) is MemberDescriptorType and slot.__objclass__ is kind
        if name == slot.__name__  # not a second name for it
    ]
