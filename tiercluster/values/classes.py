"""What can be known of a class and its objects without running its code: names and attributes."""

from __future__ import annotations

import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from itertools import compress, repeat
from operator import contains, setitem
from types import BuiltinFunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

MAX_CLASSES: Final = 1024  # the size of each cache that is keyed by class
SCRIPT: Final = "__main__"
SCRIPTS: Final = (SCRIPT, "__mp_main__")  # its name in a process that `multiprocessing` starts
ALIAS: Final = "__orig_class__"  # the attribute in which ``Box[int]()`` leaves ``Box[int]``
_CLASS_DICT = vars(type)["__dict__"]
_MODULE_DICT = vars(ModuleType)["__dict__"]
# Bits of ``type.__flags__``.
_MANAGED_DICT = 1 << 4
_IMMUTABLE_TYPE = 1 << 8
_HEAP_TYPE = 1 << 9
_BASE_TYPE = 1 << 10
_POINTER_BYTES = struct.calcsize("P")
_LABEL = "__tiercluster_class__"  # see `set_script_origin`
_labeled_here = WeakValueDictionary[int, type]()  # by id


class WouldBeLost(TypeError):
    """Storing an object would lose some of its state, even with pickle."""


class Scope(NamedTuple):
    """Where one call of a cached function looks up the user's classes.

    ``__main__`` will not do: in a worker it is another program, and in Streamlit it is the latest
    run. A worker may also hold several copies of a class (pickled by value) under one name, from
    different scripts or versions. Likewise, after a module is reloaded, code that has imported a
    class from it still uses the old class.

    Attributes:
        script: The function's globals; empty unless a script defines the function.
        call_classes: The copied classes that this call has come across, and the `named_classes`
            that its key covers, by name.
        function_classes: The latest copied classes that any call of the function has come across.
            These are needed because the function's globals are read only once.
        began_at: The Unix time at which the call began.
        modules_before: How many modules were loaded at that time.
        stored_classes: The application's and libraries' classes that the CBOR codec has stored by
            name.
        jars: The cookie jars of the API clients in the call's key, by id.
    """

    script: Mapping[str, Any]
    call_classes: dict[str, type]
    function_classes: dict[str, type]
    began_at: float
    modules_before: int
    stored_classes: set[type]
    jars: dict[int, Any]

    @classmethod
    def of_new_call(cls, script: Mapping[str, Any], function_classes: dict[str, type]) -> Scope:
        return cls(script, {}, function_classes, time.time(), len(sys.modules), set(), {})


current_scope = ContextVar[Scope | None]("tiercluster_scope", default=None)


def set_script_origin(kind: type, script: str | None) -> None:
    """Record a script class's name and origin in an attribute, which survives pickling by value."""
    type.__setattr__(kind, _LABEL, (f"{SCRIPT}:{kind.__qualname__}", script))
    _labeled_here[id(kind)] = kind


def register_if_copied(kind: type) -> tuple[str, str | None] | None:
    """Let the running cached call find this class by name, if it arrived pickled by value.

    Returns:
        The name and script that `set_script_origin` has recorded; None for any other class.
    """
    label: tuple[str, str | None] | None = vars(kind).get(_LABEL)
    if label is None or id(kind) in _labeled_here:
        return None
    if (scope := current_scope.get()) is not None:
        scope.call_classes[label[0]] = scope.function_classes[label[0]] = kind
    return label


def module_of(thing: Any) -> str:
    """Return the module name of a class or function; always ``__main__`` for a script."""
    module = getattr(thing, "__module__", None) or ""
    return SCRIPT if module in SCRIPTS else module


def package_of(definition: Any) -> str:
    """Return the name of the top-level package that defines a class or a function."""
    return str(module_of(definition)).partition(".")[0]


def named_classes(kinds: Iterable[type]) -> dict[str, type]:
    """Return the modules' classes by name, with a "+" for each earlier class of the same name."""
    named: dict[str, type] = {}
    for kind in kinds:
        name = f"{module_of(kind)}:{kind.__qualname__}"
        if module_of(kind) != SCRIPT and class_named(name) is not None:
            while named.setdefault(name, kind) is not kind:
                name += "+"
    return named


def name_of(kind: type) -> str:
    """Return the class's name as ``module:class``; TypeError if `class_named` cannot find it."""
    name = f"{module_of(kind)}:{kind.__qualname__}"
    if label := register_if_copied(kind):
        return label[0]
    while class_named(name) is not kind and class_named(f"{name}+") is not None:
        name += "+"
    if class_named(name) is not kind:
        is_of_script = module_of(kind) == SCRIPT and "<locals>" not in name
        where = ", in a module that the script imports" if is_of_script else ""
        raise TypeError(f"{name} cannot be looked up by name; define it at module level{where}")
    return name


def class_named(name: str) -> type | None:
    """Find a loaded class by ``module:class`` without running any code; None if there is none.

    Only the dicts of modules and classes are searched. Any attribute of a lazy module or of a
    proxy, even ``__dict__`` or ``__class__``, could run code or import a module.
    """
    module, _, path = name.partition(":")
    names = path.split(".")
    scope = current_scope.get()
    if scope is not None and module != SCRIPT and name in scope.call_classes:
        return scope.call_classes[name]
    if scope is not None and module == SCRIPT:
        own = _class_within(scope.script.get(names[0]), names[1:])
        for kind in (own, scope.call_classes.get(name), scope.function_classes.get(name)):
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
    """Return all that the class and its bases define, bypassing a metaclass's ``__getattr__``."""
    return {name: value for base in reversed(kind.__mro__) for name, value in vars(base).items()}


def derives_from(kind: type, name: str) -> bool:
    """Return whether the class derives from ``module:class``, which need not be installed."""
    return class_named(name) in kind.__mro__


@lru_cache(MAX_CLASSES)
def native_base(kind: type) -> type:
    """Return the class or its nearest base that is not known to be written in Python.

    Unless the result is `object`, instances may have state that `attributes` does not show.
    """
    while kind.__base__ is not None and _adds_only_attributes(kind, kind.__base__):
        kind = kind.__base__
    return kind


def _adds_only_attributes(kind: type, base: type) -> bool:
    """Return whether the class looks like plain Python, adding no native state to its base.

    Python has no flag for that, and the classes of PyO3, pybind11 and nanobind look the same from
    outside. But native state takes room, so every byte that the class adds to an instance must be
    accounted for.
    """
    if kind.__basicsize__ == object.__basicsize__ and kind.__module__ == "typing":
        return True  # `Generic`, which has no state
    return (
        kind.__flags__ & (_IMMUTABLE_TYPE | _HEAP_TYPE | _BASE_TYPE) == _HEAP_TYPE | _BASE_TYPE
        and not isinstance(vars(kind).get("__new__"), BuiltinFunctionType)
        and kind.__itemsize__ == base.__itemsize__
        and kind.__basicsize__ == base.__basicsize__ + _added_pointers(kind, base) * _POINTER_BYTES
    )


def _added_pointers(kind: type, base: type) -> int:
    """Count the slots, ``__dict__`` and ``__weakref__`` that the class adds to an object's size."""
    has_dict = bool(kind.__dictoffset__) and not kind.__flags__ & _MANAGED_DICT
    adds_dict = has_dict and not base.__dictoffset__
    adds_weakref = kind.__weakrefoffset__ > 0 and not base.__weakrefoffset__
    return len(_own_slots(kind)) + [adds_dict, adds_weakref].count(True)


def attributes(item: Any) -> dict[str, Any]:
    """Return a new dict of the object's attributes, from its ``__dict__`` and its slots."""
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
    """Return the `attributes` of many objects of one class. The dicts may be live: do not edit."""
    own: list[Any] = list(map(vars, items)) if kind.__dictoffset__ else [{}] * len(items)
    if set(map(type, own)) == {dict} and not any(map(contains, own, repeat(ALIAS))):
        states = list(map(dict.copy, own)) if _slots(kind) else own
        with suppress(AttributeError):  # a slot was never set
            for name, slot in _slots(kind).items():
                deque(map(setitem, states, repeat(name), map(slot.__get__, items)), maxlen=0)
            return states
    return list(map(attributes, items))


def check_no_added_attributes(item: Any, is_own: Callable[[str], bool], advice: str) -> None:
    """Raise `WouldBeLost` if the application has set an attribute on a library's object.

    Args:
        item: The object.
        is_own: Returns whether the library itself uses an attribute name.
        advice: What the user can do instead, for the error message.
    """
    for name, held in list(vars(item).items()):
        if not is_own(name) and not _is_accessor(item, name, held):
            raise WouldBeLost(f"its attribute {name!r} would be lost; {advice}")


def _is_accessor(item: Any, name: str, held: Any) -> bool:
    """Return whether the attribute ``name`` of ``item`` is a cached accessor, like ``series.dt``.

    ``held`` is the attribute's value. On the object's class, the same name gives the class that
    creates the accessor. Calling that class may return an object of any other class.
    """
    factory = getattr(type(item), name, None)
    if not isinstance(factory, type):
        return False
    try:  # the application may have assigned to the same name: ``series.dt = 0.1``
        return type(held) in factory.__mro__[:-1] or type(held) is type(factory(item))
    except (AttributeError, TypeError):  # there is no such accessor for this object
        return False


def calendar_of(offset: Any) -> tuple[bytes, bytes] | None:
    """Return a pandas offset's weekmask and holidays, which its ``==`` and pickle leave out."""
    calendar = getattr(offset, "calendar", None)
    return None if calendar is None else (calendar.weekmask.tobytes(), calendar.holidays.tobytes())


def with_attributes(kind: type, values: Mapping[str, Any]) -> Any:
    """Create an object with these attributes, bypassing its constructor.

    Raises:
        AttributeError: The class has neither a slot nor a ``__dict__`` for an attribute.
    """
    made: Any = object.__new__(kind)
    set_attributes(made, values)
    return made


def each_with_attributes(kind: type, states: list[dict[str, Any]]) -> list[Any]:
    """Create an object from each dict like `with_attributes`, taking ownership of the dicts."""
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
    if "__slots__" not in vars(kind):
        return []
    return [
        (name, slot)
        for name, slot in vars(kind).items()
        if type(slot) is MemberDescriptorType and slot.__objclass__ is kind
        if name == slot.__name__  # skip aliases of a slot
    ]
