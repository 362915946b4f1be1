"""Looks up classes by name, and reads and sets attributes, without running any code of a class."""

from __future__ import annotations

import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from functools import lru_cache
from itertools import compress, repeat
from operator import contains, setitem
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

MAX_CLASSES: Final = 1024  # the size of each cache that is keyed by class
SCRIPT: Final = "__main__"
SCRIPTS: Final = (SCRIPT, "__mp_main__")  # `multiprocessing` gives the script the second name
ALIAS: Final = "__orig_class__"  # the attribute in which ``Box[int]()`` stores ``Box[int]``

# These descriptors read ``__dict__`` even if a metaclass or a lazy module overrides it.
_CLASS_DICT = vars(type)["__dict__"]
_MODULE_DICT = vars(ModuleType)["__dict__"]

# Bits of ``type.__flags__``.
_MANAGED_DICT = 1 << 4
_IMMUTABLE_TYPE = 1 << 8
_HEAP_TYPE = 1 << 9
_BASE_TYPE = 1 << 10

_POINTER_BYTES = struct.calcsize("P")
_ORIGIN_ATTRIBUTE = "__tiercluster_class__"  # see `set_script_origin`
_modules_by_script: dict[str, str] = {}  # by file; see `name_script_after_module`
_original_script_classes = WeakValueDictionary[int, type]()  # by id; those that are not copies


class WouldBeLost(TypeError):
    """Storing an object would lose some of its state, even with pickle."""


# --- Classes and their names ----------------------------------------------------------------------


class Scope(NamedTuple):
    """Where one call of a cached function looks up the user's classes.

    Looking in ``__main__`` is not enough: in a worker process that is another program, and in
    Streamlit it is the latest run. A worker may also hold several copies of a class (pickled by
    value) under one name, from different scripts or versions. Likewise, after a module is reloaded,
    code that has imported a class from it still uses the old class.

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
        generator_states: The state in which a hit must leave each global random generator.
        streams_read: Where a hit must leave the streams in the arguments; see `Trace`.
    """

    script: Mapping[str, Any]
    call_classes: dict[str, type]
    function_classes: dict[str, type]
    began_at: float
    modules_before: int
    stored_classes: set[type]
    jars: dict[int, Any]
    generator_states: dict[str, bytes]
    streams_read: list[bytes | int]

    @classmethod
    def of_new_call(cls, script: Mapping[str, Any], function_classes: dict[str, type]) -> Scope:
        """Create the scope for a call that begins now, and has not come across any classes yet."""
        return cls(
            script=script,
            call_classes={},
            function_classes=function_classes,
            began_at=time.time(),
            modules_before=len(sys.modules),
            stored_classes=set(),
            jars={},
            generator_states={},
            streams_read=[],
        )


current_scope = ContextVar[Scope | None]("tiercluster_scope", default=None)


def set_script_origin(cls: type, script: str | None) -> None:
    """Record the name of a class in ``__main__``, and which script defines it, in the class itself.

    The record survives when the class is pickled by value and sent to a worker process.
    """
    module = name_of_script(vars(sys.modules[SCRIPT]))
    type.__setattr__(cls, _ORIGIN_ATTRIBUTE, (f"{module}:{cls.__qualname__}", script))
    _original_script_classes[id(cls)] = cls


def register_if_copied(cls: type) -> tuple[str, str | None] | None:
    """Let the running cached call find this class by name, if the class arrived pickled by value.

    That happens when a script sends its classes to a worker process, where no module holds them.

    Returns:
        The name and script that `set_script_origin` has recorded, or None if the class is not such
        a copy.
    """
    origin: tuple[str, str | None] | None = vars(cls).get(_ORIGIN_ATTRIBUTE)
    if origin is None or id(cls) in _original_script_classes:
        return None

    scope = current_scope.get()
    if scope is not None:
        name, _ = origin
        scope.call_classes[name] = cls
        scope.function_classes[name] = cls
    return origin


def name_script_after_module(file: str, module: str) -> None:
    """Give the definitions in a script the names that they have when its file is imported.

    With ``python -m shop.embed``, Python calls the module ``__main__``, but its functions are to
    share their results with those of ``import shop.embed``.
    """
    _modules_by_script[file] = module


def name_of_script(namespace: Mapping[str, Any]) -> str:
    """Return the module name for the script with these globals, which is usually ``__main__``."""
    return _modules_by_script.get(namespace.get("__file__", ""), SCRIPT)


def is_from_script(definition: Any) -> bool:
    """Return whether the main module defines a class or function, by whatever name that goes."""
    return getattr(definition, "__module__", None) in SCRIPTS


def module_of(definition: Any) -> str:
    """Return the module name of a class or function; see `name_of_script` for a script."""
    module = getattr(definition, "__module__", None) or ""
    if module not in SCRIPTS:
        return module
    if not _modules_by_script:
        return SCRIPT

    # A worker process has copies of the script's definitions, and a main module of its own.
    if issubclass(type(definition), type):
        origin = vars(definition).get(_ORIGIN_ATTRIBUTE)
        if origin is not None:
            return str(origin[0]).partition(":")[0]
    scope = current_scope.get()
    own_globals = definition.__globals__ if type(definition) is FunctionType else {}
    if own_globals.get("__name__") in SCRIPTS:
        return name_of_script(own_globals)
    return name_of_script(scope.script if scope and scope.script else vars(sys.modules[SCRIPT]))


def module_defining(definition: Any) -> ModuleType | None:
    """Return the loaded module that defines a class or function."""
    return sys.modules.get(SCRIPT if is_from_script(definition) else str(module_of(definition)))


def package_of(definition: Any) -> str:
    """Return the name of the top-level package that defines a class or a function."""
    return str(module_of(definition)).partition(".")[0]


def named_classes(classes: Iterable[type]) -> dict[str, type]:
    """Give each importable class a unique name, and return the classes by those names.

    After a module is reloaded, several classes may be called ``shop:Order``. The first one keeps
    that name, the second becomes ``shop:Order+``, and so on.
    """
    class_by_name: dict[str, type] = {}
    for cls in classes:
        module = module_of(cls)
        name = f"{module}:{cls.__qualname__}"
        if module == SCRIPT or class_named(name) is None:
            continue

        while name in class_by_name and class_by_name[name] is not cls:
            name += "+"
        class_by_name[name] = cls
    return class_by_name


def name_of(cls: type) -> str:
    """Return the name, in the form ``module:class``, under which `class_named` finds a class.

    Raises:
        TypeError: The class cannot be found by name, for example because it is local to a function.
    """
    # A class that a script has sent to this worker process keeps the name that it had there.
    origin = register_if_copied(cls)
    if origin is not None:
        original_name, _script = origin
        return original_name

    # After a module is reloaded, the versions of a class are "shop:Order", "shop:Order+" and so on.
    name = f"{module_of(cls)}:{cls.__qualname__}"
    while class_named(name) is not cls and class_named(f"{name}+") is not None:
        name += "+"
    if class_named(name) is cls:
        return name

    # The script's file has also been imported as a module, which has a class of the same name.
    name_in_script = f"{SCRIPT}:{cls.__qualname__}"
    if is_from_script(cls) and class_named(name_in_script) is cls:
        return name_in_script

    advice = "define it at module level"
    if is_from_script(cls) and "<locals>" not in name:
        advice += ", in a module that the script imports"
    raise TypeError(f"{name} cannot be looked up by name; {advice}")


def class_named(name: str) -> type | None:
    """Return the loaded class that is called ``module:class``, or None if there is none.

    This never imports a module or runs any other code, so the name may come from an attacker.
    """
    module, _, qualified_name = name.partition(":")
    path = qualified_name.split(".")

    # A running cached call may use other versions of a class than `sys.modules` has.
    scope = current_scope.get()
    if scope is not None:
        if module == SCRIPT or (scope.script and module == name_of_script(scope.script)):
            script_class = _find_script_class(scope, name, path)
            if script_class is not None:
                return script_class
        elif name in scope.call_classes:
            return scope.call_classes[name]

    loaded = sys.modules.get(module)
    if loaded is None and module == name_of_script(vars(sys.modules[SCRIPT])):
        loaded = sys.modules[SCRIPT]
    return _follow_path(loaded, path)


def _find_script_class(scope: Scope, name: str, path: list[str]) -> type | None:
    """Look for a class of ``__main__`` in the cached function's globals, then among the copies."""
    outermost = scope.script.get(path[0])
    defined_class = _follow_path(outermost, path[1:])
    if defined_class is not None:
        return defined_class

    if name in scope.call_classes:
        return scope.call_classes[name]
    return scope.function_classes.get(name)


def _follow_path(start: Any, path: list[str]) -> type | None:
    """Follow attribute names from a module or a class, and return the class at the end, or None.

    Only the dicts of modules and classes are searched. `getattr` and `isinstance` are avoided,
    because on a lazy module or a proxy they could run code or import a module.
    """
    current = start
    for name in path:
        if issubclass(type(current), type):
            members = _CLASS_DICT.__get__(current)
        elif issubclass(type(current), ModuleType):
            members = _MODULE_DICT.__get__(current)
        else:
            return None
        current = members.get(name)

    return current if issubclass(type(current), type) else None


def definitions(cls: type) -> dict[str, Any]:
    """Return all that the class and its bases define, bypassing a metaclass's ``__getattr__``."""
    return {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}


def derives_from(cls: type, name: str) -> bool:
    """Return whether the class derives from ``module:class``, which need not be installed."""
    return class_named(name) in cls.__mro__


# --- Native state ---------------------------------------------------------------------------------


@lru_cache(MAX_CLASSES, typed=True)  # so that it does not call the ``__eq__`` of a metaclass
def native_base(cls: type) -> type:
    """Return the class or its nearest base that is not known to be written in Python.

    Unless the result is `object`, instances may have state that `attributes` does not show.
    """
    while cls.__base__ is not None and _adds_only_attributes(cls, cls.__base__):
        cls = cls.__base__
    return cls


def _adds_only_attributes(cls: type, base: type) -> bool:
    """Return whether a class looks like plain Python, and so adds no native state to its base.

    Python has no flag for that, and the classes of PyO3, pybind11 and nanobind look the same from
    outside. But native state takes room, so we check that attributes explain an instance's size.
    """
    if cls.__basicsize__ == object.__basicsize__ and cls.__module__ == "typing":
        return True  # This is `Generic`, which has no state.

    # A ``class`` statement always creates a mutable heap type that can be subclassed.
    flags = cls.__flags__
    has_python_flags = flags & _HEAP_TYPE and flags & _BASE_TYPE and not flags & _IMMUTABLE_TYPE
    if not has_python_flags:
        return False

    has_native_constructor = isinstance(vars(cls).get("__new__"), BuiltinFunctionType)
    if has_native_constructor or cls.__itemsize__ != base.__itemsize__:
        return False

    added_bytes = cls.__basicsize__ - base.__basicsize__

    # A class adds a pointer for each slot, and maybe one each for ``__dict__`` and ``__weakref__``.
    pointer_count = len(_declared_slots(cls))

    # A "managed" dict is stored in front of the object, and is not part of its size.
    has_inline_dict = cls.__dictoffset__ != 0 and not cls.__flags__ & _MANAGED_DICT
    if has_inline_dict and base.__dictoffset__ == 0:
        pointer_count += 1

    if cls.__weakrefoffset__ > 0 and base.__weakrefoffset__ == 0:
        pointer_count += 1
    return added_bytes == pointer_count * _POINTER_BYTES


# --- Reading attributes ---------------------------------------------------------------------------


def has_instance_dict(cls: type) -> bool:
    """Return whether `vars` works on this class's instances.

    Some classes that are written in C, such as `asyncio.Future`, have a dict but do not show it.
    """
    if not cls.__dictoffset__:
        return False
    return "__dict__" in vars(cls) or any("__dict__" in vars(base) for base in cls.__mro__)


def attributes(item: Any) -> dict[str, Any]:
    """Return a new dict of the object's attributes, from its ``__dict__`` and its slots."""
    cls: type = type(item)
    state = dict(vars(item)) if has_instance_dict(cls) else {}
    state.pop(ALIAS, None)  # The type arguments of a generic class are not data.

    for name, slot in _all_slots(cls).items():
        try:
            state[name] = slot.__get__(item)
        except AttributeError:  # The slot was never set.
            continue
    return state


def attributes_of_each(cls: type, items: list[Any]) -> list[dict[str, Any]]:
    """Return the `attributes` of many instances of one class, faster than one at a time.

    The results may be the instances' own dicts, so the caller must not change them.
    """
    # Hot path: `map` keeps the loops over the items in C.
    states: list[Any] = list(map(vars, items)) if has_instance_dict(cls) else [{}] * len(items)

    # Take the slow path if a dict has to be converted, or has an entry that must be left out.
    are_plain_dicts = set(map(type, states)) == {dict}
    if not are_plain_dicts:
        return [attributes(item) for item in items]

    any_has_type_arguments = any(map(contains, states, repeat(ALIAS)))  # ``ALIAS in state``
    if any_has_type_arguments:
        return [attributes(item) for item in items]

    if not _all_slots(cls):
        return states
    try:
        return _with_slot_values(cls, items, states)
    except AttributeError:  # Some instance has a slot that was never set.
        return [attributes(item) for item in items]


def _with_slot_values(
    cls: type, items: list[Any], instance_dicts: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return a copy of each instance's dict, extended by the values of the instance's slots."""
    states = list(map(dict.copy, instance_dicts))
    for name, slot in _all_slots(cls).items():
        values = map(slot.__get__, items)
        exhaust(map(setitem, states, repeat(name), values))  # state[name] = value, for each state
    return states


def exhaust(calls: Iterator[Any]) -> None:
    """Run a `map` for its side effects, which is much faster than a ``for`` loop."""
    deque(calls, maxlen=0)


def check_no_added_attributes(
    item: Any, is_library_attribute: Callable[[str], bool], advice: str
) -> None:
    """Raise `WouldBeLost` if the application has set an attribute on a library's object.

    Args:
        item: The object.
        is_library_attribute: Returns whether the library itself uses an attribute name.
        advice: What the user can do instead, for the error message.
    """
    for name, value in list(vars(item).items()):
        if not is_library_attribute(name) and not _is_cached_accessor(item, name, value):
            raise WouldBeLost(f"its attribute {name!r} would be lost; {advice}")


def _is_cached_accessor(item: Any, name: str, value: Any) -> bool:
    """Return whether an attribute is only an accessor object that a library has cached.

    For example, pandas 2 creates ``series.dt`` on first use, and keeps it in the instance's dict.
    The name alone does not prove that, since the application could also set ``series.dt = 0.1``.
    """
    # Looked up on the class, as in ``Series.dt``, an accessor gives the class that creates it.
    accessor_class = getattr(type(item), name, None)
    if not isinstance(accessor_class, type):
        return False

    try:
        # Usually the value's type is that class or one of its bases, which is cheap to check.
        class_and_bases = accessor_class.__mro__[:-1]  # The last one is `object`.
        if type(value) in class_and_bases:
            return True

        # Some accessor classes are factories for other classes, so see what this one creates.
        fresh_accessor = accessor_class(item)
        return type(value) is type(fresh_accessor)
    except AttributeError, TypeError:  # This object does not support the accessor.
        return False


def calendar_of(offset: Any) -> tuple[bytes, bytes] | None:
    """Return a pandas offset's weekmask and holidays, which its ``==`` and pickle leave out."""
    calendar = getattr(offset, "calendar", None)
    if calendar is None:
        return None
    return calendar.weekmask.tobytes(), calendar.holidays.tobytes()


# --- Setting attributes ---------------------------------------------------------------------------


def with_attributes(cls: type, state: Mapping[str, Any]) -> Any:
    """Create an instance with these attributes, bypassing its constructor.

    Raises:
        AttributeError: The class has neither a slot nor a ``__dict__`` for an attribute.
    """
    instance: Any = object.__new__(cls)
    set_attributes(instance, state)
    return instance


def each_with_attributes(cls: type, states: list[dict[str, Any]]) -> list[Any]:
    """Create one instance for each dict of attributes, bypassing the constructor.

    The dicts become the ``__dict__`` of the instances, so the caller must not use them again.
    """
    # Hot path: `map` keeps the loops over the instances in C.
    instances: list[Any] = list(map(object.__new__, repeat(cls, len(states))))

    for name, slot in _all_slots(cls).items():
        _move_into_slot(name, slot, states, instances)

    # Whatever is left belongs in ``__dict__``.
    if any(states):
        # For each pair, this does ``instance.__dict__ = state``.
        exhaust(map(object.__setattr__, instances, repeat("__dict__"), states))
    return instances


def _move_into_slot(
    name: str, slot: MemberDescriptorType, states: list[dict[str, Any]], instances: list[Any]
) -> None:
    """Remove ``name`` from each state that has it, and put its value into that instance's slot."""
    has_value = list(map(contains, states, repeat(name)))
    values = map(dict.pop, compress(states, has_value), repeat(name))
    exhaust(map(slot.__set__, compress(instances, has_value), values))


def set_attributes(instance: Any, state: Mapping[str, Any]) -> None:
    """Set the slots and ``__dict__`` of a new instance, without running any code of its class."""
    cls: type = type(instance)
    slots = _all_slots(cls)
    if slots:
        state = dict(state)  # Leave the caller's mapping unchanged.
        for name, slot in slots.items():
            if name in state:
                slot.__set__(instance, state.pop(name))

    if state:
        # `vars` would call the class's own ``__getattribute__``.
        instance_dict = object.__getattribute__(instance, "__dict__")
        instance_dict.update(state)


@lru_cache(MAX_CLASSES)
def _all_slots(cls: type) -> Mapping[str, MemberDescriptorType]:
    """Return the descriptors of the slots of a class and its bases, by name."""
    slots = {}
    for base in reversed(cls.__mro__):
        slots.update(_declared_slots(base))
    return slots


def _declared_slots(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the descriptors of the slots that the class itself declares, by name."""
    if "__slots__" not in vars(cls):
        return {}

    slots = {}
    for name, member in vars(cls).items():
        if type(member) is not MemberDescriptorType:
            continue
        # A class attribute may also be just an alias of another slot.
        if member.__objclass__ is cls and member.__name__ == name:
            slots[name] = member
    return slots
