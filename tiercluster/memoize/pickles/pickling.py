"""Pickles a result so that it comes back the same, or refuses it.

Left to itself, pickle drops in silence whatever a class chooses not to keep. Here each object is
looked at on its way into the pickle:

    a class or function of the user's --> by name, found as in the function's own script
    a sentinel -------------------------> by name, so that ``is`` still holds
    a registered type ------------------> by its parts
    an array or a table ----------------> refused if its shape knows of a loss
    an object whose class a global made > by that global, as ``units.Quantity``
    an object that pickles itself ------> refused if a copy lacks an attribute of the user's

A copy can have effects, such as a second figure in pyplot. So a pickle is loaded on trial only if
it leaves out such an attribute. Stored pickles name the functions of the last section.
See docs/design/values.md#signed-pickles.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, partial
from importlib import import_module
from itertools import chain
from operator import getitem
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.origins import globals_in, is_users
from tiercluster.memoize.hashing.fingerprints import Labels
from tiercluster.memoize.hashing.states import is_standard, reducer_of
from tiercluster.memoize.reach.variables import Rereading
from tiercluster.values import shapes
from tiercluster.values.allowed import code_of
from tiercluster.values.classes import (
    MAX_CLASSES,
    SCRIPT,
    WouldBeLost,
    attributes,
    class_named,
    current_scope,
    definitions,
    module_of,
    name_of,
    native_base,
    package_of,
    set_attributes,
    with_attributes,
)
from tiercluster.values.headroom import PickleFile, require_memory
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import stays_in_band

PROTOCOL: Final = 5
MAX_STATE_DEPTH: Final = 4  # levels of containers searched for an object's attributes

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_LEFT_OUT = "the pickle of {} leaves out its {!r}"
_HOOKS = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_BUILT_IN = (str, bytes, int, float, complex, tuple, list, dict, OrderedDict, defaultdict, deque)
_FILLING = ("__new__", "__setitem__", "append", "extend")  # pickle calls these to restore contents
_FIELDS = ("__dataclass_fields__", "__pydantic_fields__", "_fields")


class Dump(NamedTuple):
    """A pickle, and what it refers to.

    Attributes:
        packages: The top-level packages of its classes and functions, and of their bases.
        texts: Its strings, paths and bytes, which may name files.
        objects: All that it holds, except numbers.
    """

    stream: bytes
    arrays: Sequence[Buffer]
    packages: set[str]
    texts: list[str | bytes]
    objects: Sequence[Any]


def dump(value: Any, *, is_guarded: bool) -> Dump:
    """Pickle a value. Exceptions from the value's own classes propagate.

    Args:
        value: The result to pickle.
        is_guarded: Whether to check for losses. Otherwise each class decides what is kept.

    Raises:
        WouldBeLost: The check has found that the value would not come back the same.
    """
    file = PickleFile()
    arrays: list[list[Buffer]] = []
    pickler = (_GuardedPickler if is_guarded else _Pickler)(file, arrays)
    file.watch(pickler)
    pickler.dump(value)
    pickler.dump(pickler.expected.copy())  # mostly references to what the first one holds
    held = [item for _, item in pickler.memo.copy().values()]
    pickler.check(value, held)
    texts = [item for item in held if type(item) is str or type(item) is bytes]
    if "pathlib" in pickler.packages:
        texts += [str(item) for item in held if issubclass(type(item), PurePath)]
    packages = pickler.packages - {"tiercluster"}  # later releases keep our helpers for pickles
    found = Dump(file.getvalue(), [array for [array] in arrays], packages, texts, held)
    if pickler.doubted:
        pickler.dump([item for item, _ in pickler.doubted])
        _check_copies(file.getvalue(), found.arrays, pickler.doubted)
    return found


def _check_copies(
    stream: bytes, arrays: Sequence[Buffer], doubted: Sequence[tuple[Any, Sequence[str]]]
) -> None:
    """Raise `WouldBeLost` unless loading restores the attributes that a pickle leaves out.

    The last of the stream's three pickles lists the ``doubted`` objects.
    """
    require_memory(2 * len(stream) + sum(map(len, arrays)))
    unpickler = pickle.Unpickler(io.BytesIO(stream), buffers=map(bytearray, arrays))  # noqa: S301
    *_, copies = (unpickler.load() for _ in range(3))
    for (item, names), copy in zip(doubted, copies, strict=True):
        for name in names:
            if _digest_of(item, name) != _digest_of(copy, name):
                raise WouldBeLost(_LEFT_OUT.format(type(item).__qualname__, name))


def _digest_of(item: Any, name: str) -> bytes | None:
    """Hash an attribute as far as it can be seen; None if there is none."""
    held = attributes(item)
    return Rereading(Labels(), {}, "", is_strict=False).digest(held[name]) if name in held else None


def load(stream: bytes, arrays: Iterable[Buffer]) -> Any:
    """Unpickle a value. The caller must have verified the stream's signature.

    Exceptions from the value's own classes propagate.

    Raises:
        WouldBeLost: A class has not restored one of its attributes.
    """
    unpickler = pickle.Unpickler(io.BytesIO(stream), buffers=arrays)  # noqa: S301
    value = unpickler.load()
    for item, expected in unpickler.load():
        found = attributes(item)
        for name, attribute in expected.items():
            if name not in found or not _is_same(found[name], attribute):
                raise WouldBeLost(f"{type(item).__qualname__} does not restore its {name!r}")
    return value


def _is_same(found: Any, expected: Any) -> bool:
    if found is expected:
        return True
    if type(found) is type(expected) is float:
        return repr(found) == repr(expected)  # NaN equals nothing
    with suppress(TypeError, ValueError):  # arrays
        return type(found) is type(expected) and bool(found == expected)
    return False


class _Pickler(pickle.Pickler):
    """A pickler that refers to the user's classes and functions by names valid in any process.

    Attributes:
        packages: The top-level packages of the classes and functions in the pickle.
        expected: Objects, each with attributes that its class's own code must restore.
        doubted: Objects, each with the names of the attributes that its pickle leaves out.
    """

    def __init__(self, file: io.BytesIO, arrays: list[list[Buffer]]) -> None:
        super().__init__(file, PROTOCOL, buffer_callback=partial(stays_in_band, arrays))
        self._met: set[type] = set()
        self.packages: set[str] = set()
        self.expected: list[tuple[Any, dict[str, Any]]] = []
        self.doubted: list[tuple[Any, list[str]]] = []

    def reducer_override(self, item: Any) -> Any:
        """Pickle calls this once for each object that is not a plain scalar or container."""
        kind: Any = type(item)
        if issubclass(kind, type):
            self.packages.update(_packages_of(item))
            return _class_by_name(item)
        if kind in (FunctionType, BuiltinFunctionType):
            self.packages.add(package_of(item))
            return _function_by_name(item)
        if kind not in self._met:
            self._met.add(kind)
            self._meet(kind)
        return self._reduced(item)

    def _meet(self, kind: type) -> None:
        self.packages.update(_packages_of(kind))

    def _reduced(self, item: Any) -> Any:
        return reduce(item) if (reduce := reducer_of(type(item))) else NotImplemented

    def check(self, value: Any, held: Sequence[Any]) -> None:
        """Check the pickled value as a whole, given all objects in it. A hook for subclasses."""


class _GuardedPickler(_Pickler):
    """A pickler that raises `WouldBeLost` for a value that would not come back the same."""

    def __init__(self, file: io.BytesIO, arrays: list[list[Buffer]]) -> None:
        super().__init__(file, arrays)
        self._sentinels = _Sentinels()
        self._plain: set[type] = set()  # pickle keeps all the attributes of their objects
        self._made: dict[type, tuple[str, str]] = {}  # see `_Sentinels.place_of_made`
        self._tokens: set[int] = set()  # the id of each ``object()`` that has no name
        self._entrusted: dict[int, Any] = {}  # by id: what a library's ``__setstate__`` will get

    def _meet(self, kind: type) -> None:
        super()._meet(kind)
        self._sentinels.search_around(kind)
        if place := self._sentinels.place_of_made(kind):
            self._made[kind] = place
        if shapes.registered_shape(kind) is None:
            _check_finalizer(kind)
            if not _hooks_of(kind) and native_base(kind) is object and kind is not object:
                self._plain.add(kind)

    def _reduced(self, item: Any) -> Any:
        kind: Any = type(item)
        if (sentinel := self._sentinels.by_name(item)) is not None:
            return sentinel
        if kind in self._plain:
            return NotImplemented
        if kind is object:
            self._tokens.add(id(item))
        if (shape := shapes.registered_shape(kind)) is not None:
            return _of_parts, (kind, *shape.components(item))
        if (reduced := shapes.for_pickle(item)) is not NotImplemented:
            return reduced
        if id(item) in self._entrusted and shapes.library_name(kind):
            return NotImplemented
        shapes.check_no_known_loss(item)
        if place := self._made.get(kind):
            return _of_made_class, (*place, attributes(item))
        if _converts_its_contents(kind):
            return _with_contents_as_they_are(item)
        return self._by_its_hooks(item) if _hooks_of(kind) else NotImplemented

    def check(self, value: Any, held: Sequence[Any]) -> None:
        """Refuse an unnamed ``object()`` in the result's containers or in the user's objects.

        Only the identity of such an object matters, and the user may hold the original elsewhere.
        One inside a library's object is left to that library.
        """
        if not self._tokens:
            return
        own = set(filter(is_users, self._met))
        states = [attributes(item) for item in held if type(item) in own]
        if _not_within([[value], *states], self._tokens) != self._tokens:
            raise WouldBeLost("a copy of a plain object() is another object; make it a global")

    def _by_its_hooks(self, item: Any) -> Any:
        """Return the ``__reduce__`` value of an object that customizes its pickling."""
        kind: Any = type(item)
        reduce = reducer_of(kind)
        reduced: Any = reduce(item) if reduce else item.__reduce_ex__(PROTOCOL)
        if isinstance(reduced, str) or issubclass(kind, Enum):  # it is looked up, not made
            return reduced
        if any(map(is_users, _hooks_of(kind).values())):
            held = _state_of(item)
            lost = _omitted(held, reduced)
            self.expected.append((item, {name: held[name] for name in held if name not in lost}))
        else:
            held = attributes(item)
            state = reduced[2] if len(reduced) > 2 and type(reduced[2]) is dict else {}
            # A value such as 1 or None may be in the reduction for another reason.
            unsure = [name for name in held if type(held[name]) in _SCALARS and name not in state]
            unsure += _omitted(held, reduced)
            lost = [name for name in unsure if _is_added(kind, name, held[name])]
            self._entrust(kind, state)
            if not _omitted(held, reduced):
                reduced = _without_other_constructor(kind, reduced)
        for name in lost:  # a trial might open the file again, and so empty it
            if isinstance(held[name], io.IOBase) and (held[name].closed or held[name].writable()):
                raise WouldBeLost(_LEFT_OUT.format(kind.__qualname__, name))
        if lost:
            self.doubted.append((item, lost))
        return reduced

    def _entrust(self, kind: type, state: dict[str, Any]) -> None:
        """Skip the check for lost attributes on the values that a library's ``__setstate__`` gets.

        A library may set attributes on its own tables, and set them again when it is loaded, as
        statsmodels does with a formula.
        """
        if "__setstate__" in _hooks_of(kind) and not is_users(kind):
            self._entrusted.update({id(value): value for value in state.values()})


# --- what a class leaves out ----------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _hooks_of(kind: type) -> Mapping[str, Any]:
    """Return the pickling methods that a class overrides, each with the class that defines it."""
    bases = reversed(kind.__mro__[:-1])
    found: dict[str, Any] = {name: base for base in bases for name in _HOOKS if name in vars(base)}
    return found | {"copyreg": kind} if kind in copyreg.dispatch_table else found


def _without_other_constructor(kind: Any, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Rewrite a reduction so that loading bypasses the constructor of a standard type's subclass.

    A reduction is the tuple that ``__reduce__`` returns, from which pickle rebuilds an object.

    Python's own classes call a subclass with the arguments that their own constructor takes. An
    exception that formats its message would do so twice, and most others would not load.
    """
    hooks = _hooks_of(kind)
    owner = hooks.get("__reduce_ex__") or hooks.get("__reduce__")
    if reduced[0] is not kind or "copyreg" in hooks or owner is None or not is_standard(owner):
        return reduced
    base: Any = owner if issubclass(owner, native_base(kind)) else native_base(kind)
    is_inherited = kind.__init__ is base.__init__ and kind.__new__ is base.__new__
    if is_inherited or not is_standard(base):
        return reduced
    return _made_as_base, (kind, base, *reduced[1]), *reduced[2:]


@lru_cache(MAX_CLASSES)
def _converts_its_contents(kind: type) -> bool:
    """Return whether unpickling would convert the contents of a built-in's subclass again.

    Examples are a user's `str` that adds a prefix, and a `dict` that converts its values.
    """
    base = native_base(kind)
    added = (ancestor for ancestor in kind.__mro__ if ancestor not in base.__mro__)
    own = {name for ancestor in added for name in vars(ancestor)}
    has_hooks = not own.isdisjoint((*_HOOKS, "__getnewargs__", "__getnewargs_ex__"))
    if base not in _BUILT_IN or not is_users(kind) or has_hooks or kind in copyreg.dispatch_table:
        return False
    return not own.isdisjoint(_FILLING)


def _with_contents_as_they_are(item: Any) -> tuple[Any, ...]:
    """Return a reduction that restores the contents by the built-in base class's methods.

    A reduction is the tuple that ``__reduce__`` returns, from which pickle rebuilds an object. The
    subclass's own methods are bypassed, because they could convert the contents a second time.
    """
    kind: type = type(item)
    base: Any = native_base(kind)
    reduced: Any = (*item.__reduce_ex__(PROTOCOL), None, None, None)
    _, arguments, _, items, pairs = reduced[:5]
    given = arguments[1:] if arguments[:1] == (kind,) else arguments
    state = list(items or ()), list(pairs or ()), attributes(item)
    return _made_as_base, (kind, base, *given), state, None, None, _fill


def _check_finalizer(kind: type) -> None:
    """Raise `WouldBeLost` if instances of a class may own a resource.

    A copy would close or delete what the original owns. A library is trusted to handle that, unless
    pickle would copy a file descriptor.
    """
    owner = next((base for base in kind.__mro__ if "__del__" in vars(base)), None)
    if owner is not None and is_users(owner):
        raise WouldBeLost(f"{kind.__qualname__} has a __del__ method, so it may own a resource")
    is_copied_blindly = native_base(kind) is object and not _hooks_of(kind)
    if kind is weakref.finalize or (is_copied_blindly and "fileno" in definitions(kind)):
        raise WouldBeLost("it holds an open file or another resource, which a copy would not own")


def _state_of(item: Any) -> dict[str, Any]:
    """Return the attributes that the user's own pickling methods must preserve.

    Caches are left out: cached properties, and the private attributes of an object that is hashed
    by its value.
    """
    kind: Any = type(item)
    is_value = kind.__hash__ not in (None, object.__hash__)
    return {
        name: value
        for name, value in attributes(item).items()
        if not isinstance(getattr(kind, name, None), cached_property)
        if not (is_value and name.startswith("_") and name not in _fields_of(kind))
    }


def _omitted(held: Mapping[str, Any], reduced: tuple[Any, ...]) -> list[str]:
    """Return the names of the attributes whose values are nowhere in the reduction.

    A reduction is the tuple that ``__reduce__`` returns, from which pickle rebuilds an object.
    """
    missing = _not_within([reduced[1:3]], set(map(id, held.values())))
    return [name for name, value in held.items() if id(value) in missing]


def _not_within(containers: list[Any], ids: set[int]) -> set[int]:
    """Return the ids whose objects are not in the containers, nor in nested plain containers."""
    for _ in range(MAX_STATE_DEPTH):
        if not ids:
            break
        containers = list(chain.from_iterable(map(_members, containers)))
        ids = ids.difference(map(id, containers))
    return ids


def _members(container: Any) -> Iterable[Any]:
    if type(container) is dict:
        return container.values()
    return container if type(container) in (tuple, list) else ()


def _is_added(kind: type, name: str, held: Any) -> bool:
    """Return whether the user has put this attribute on an object that a library pickles.

    A library knows which of its own attributes it can leave out.
    """
    if package_of(type(held)) in _packages_of(kind) - {"builtins"} and not is_users(type(held)):
        return False
    return _is_users_name(kind, name)


@lru_cache(MAX_CLASSES)
def _is_users_name(kind: type, name: str) -> bool:
    own = [base for base in kind.__mro__ if is_users(base)]
    theirs = [base for base in kind.__mro__ if base not in own]
    if name in definitions(kind) and name not in _own_slots(own):
        return False
    if name.startswith("_") and not _assigns(map(vars, own), name):
        return False
    modules = [globals_in(sys.modules.get(module_of(base))) for base in theirs]
    return not _assigns([*map(vars, theirs), *modules], name)


def _own_slots(classes: Iterable[type]) -> set[str]:
    return {name for kind in classes for name in vars(kind).get("__slots__", ())}


def _assigns(namespaces: Iterable[Mapping[str, Any]], name: str) -> bool:
    """Whether a function in one of these assigns to an attribute of this name."""
    members = chain.from_iterable(list(namespace.values()) for namespace in namespaces)
    codes = chain.from_iterable(map(code_of, members))
    return any(name in analyze(code).assigned for code in codes if name in code.co_names)


# --- names ----------------------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _packages_of(kind: type) -> frozenset[str]:
    return frozenset(map(package_of, kind.__mro__))


def _fields_of(kind: type) -> list[str]:
    defined = definitions(kind)
    declared = (defined.get(name) for name in _FIELDS)
    listed = (fields for fields in declared if type(fields) in (dict, tuple))
    return [str(name) for fields in listed for name in fields or ()]


def _full_name(kind: type) -> str:
    return f"{module_of(kind)}:{kind.__qualname__}"


def _class_by_name(kind: type) -> Any:
    """Return a reduction that finds a class by name; NotImplemented if pickle's own will do.

    A reduction is the tuple that ``__reduce__`` returns, from which pickle rebuilds an object.

    Pickle would look in ``__main__``, which in a worker is another program. It would also refuse a
    class that a reload has replaced.
    """
    generic = vars(kind).get("__pydantic_generic_metadata__")
    if generic and generic["origin"]:  # ``Page[Item]`` is a class that no module needs to hold
        return getitem, (generic["origin"], generic["args"])
    is_own = is_users(kind) and (_fields_of(kind) or class_named(_full_name(kind)) is not None)
    if module_of(kind) != SCRIPT and not is_own:
        return NotImplemented
    return _class, (name_of(kind), _fields_of(kind))


def _function_by_name(function: Any) -> Any:
    with suppress(LookupError, AttributeError):  # then pickle says why it has no name
        if module_of(function) == SCRIPT and _global(SCRIPT, function.__qualname__) is function:
            return _global, (SCRIPT, function.__qualname__)
    return NotImplemented


def _script() -> Mapping[str, Any]:
    scope = current_scope.get()
    return scope.script if scope and scope.script else globals_in(sys.modules[SCRIPT])


class _Sentinels:
    """Finds objects whose identity matters, such as ``MISSING = object()``.

    NumPy's global generator is another example. Such an object is equal only to itself, holds only
    scalars, and is a global of the user's, or of the module of a class in the pickle.
    """

    def __init__(self) -> None:
        self._searched: set[str] = set()
        self._namespaces: list[tuple[str, str, dict[str, Any]]] = []  # module, prefix, contents
        self._ids: set[int] = set()  # the ids of all values in those namespaces
        self._places = defaultdict[int, list[tuple[str, str]]](list)  # by id
        self._indexed = 0  # so many of the namespaces are in ``_places``
        for module in (SCRIPT, *sorted(_users_modules(len(sys.modules)))):
            self._search(module)

    def search_around(self, kind: type) -> None:
        """Add a class and its module to the namespaces that are searched for sentinels."""
        self._search(module_of(kind))
        if "<locals>" not in kind.__qualname__:
            self._add(module_of(kind), f"{kind.__qualname__}.", vars(kind))

    def by_name(self, item: Any) -> tuple[Any, ...] | None:
        """Return a ``__reduce__`` tuple that pickles a sentinel by its global name; else None.

        A sentinel is an object whose identity matters, such as ``MISSING = object()``.
        """
        kind: Any = type(item)
        if id(item) not in self._ids or kind.__eq__ is not object.__eq__:
            return None
        held = attributes(item)
        if _SCALARS.issuperset(map(type, held.values())):
            for module, name in self._places_of(item):
                if _is_constant(item, module, name, held):
                    return _sentinel, (module, name, kind.__qualname__, held)
        return None

    def place_of_made(self, kind: type) -> tuple[str, str] | None:
        """Return the module and attribute path of a class that a global object created, or None.

        A registry of units creates such classes. The library's own pickle would tie their instances
        to another registry.
        """
        if native_base(kind) is not object or class_named(_full_name(kind)) is kind:
            return None
        for maker in vars(kind).values():
            for module, name in self._places_of(maker):
                is_made = attributes(maker).get(kind.__name__) is kind
                if is_made and "." not in name:
                    return module, f"{name}.{kind.__name__}"
        return None

    def _search(self, module: str) -> None:
        if module not in self._searched:
            self._searched.add(module)
            known = _script() if module == SCRIPT else globals_in(sys.modules.get(module))
            self._add(module, "", known)

    def _add(self, module: str, prefix: str, known: Mapping[str, Any]) -> None:
        contents = dict(known)
        contents.pop("_", None)  # the last result at a prompt
        self._namespaces.append((module, prefix, contents))
        self._ids.update(map(id, contents.values()))

    def _places_of(self, item: Any) -> list[tuple[str, str]]:
        """Return each module and name that refers to an object.

        Few pickles need that, and a large project has many globals, so they are indexed only now.
        """
        for module, prefix, contents in self._namespaces[self._indexed :]:
            for name, value in contents.items():
                self._places[id(value)].append((module, f"{prefix}{name}"))
        self._indexed = len(self._namespaces)
        return self._places[id(item)]


def _is_constant(item: Any, module: str, name: str, held: Mapping[str, Any]) -> bool:
    """Return whether a global is a constant, unlike a buffer that the function has filled."""
    if module != SCRIPT and module not in _users_modules(len(sys.modules)):
        return True
    is_named_so = name.rpartition(".")[2].isupper()
    kind: type = type(item)
    return native_base(kind) is object and (is_named_so or not held)


@lru_cache(1)
def _users_modules(count: int) -> frozenset[str]:
    """Return the names of the user's loaded modules, without the script.

    Args:
        count: The number of all loaded modules, so that the answer is cached until the next import.
    """
    loaded = sys.modules.copy().items()
    found = (name for name, module in loaded if globals_in(module) and is_users(module))
    return frozenset(found) - {SCRIPT, "__mp_main__"}


# --- what stored pickles call ---------------------------------------------------------------------


def _global(module: str, path: str) -> Any:
    first, *rest = path.split(".")
    found = _script()[first] if module == SCRIPT else getattr(import_module(module), first)
    for name in rest:
        found = getattr(found, name)
    return found


def _class(name: str, fields: list[str]) -> type:
    module, _, path = name.partition(":")
    kind = class_named(name)
    if kind is None and module != SCRIPT:
        kind = _global(module, path)
    if kind is None:
        raise LookupError(f"{name} is not defined here")
    if _fields_of(kind) != fields:
        raise ValueError(f"{path} has changed since this was written")
    return kind


def _sentinel(module: str, name: str, kind: str, held: dict[str, Any]) -> Any:
    found = _global(module, name)
    if type(found).__qualname__ != kind or repr(attributes(found)) != repr(held):
        raise ValueError(f"{module}.{name} has changed since this was written")
    return found


def _made_as_base(kind: type, base: Any, *arguments: Any) -> Any:
    made = base.__new__(kind, *arguments)
    if base.__init__ is not object.__init__:
        base.__init__(made, *arguments)
    return made


def _fill(made: Any, state: tuple[list[Any], list[Any], dict[str, Any]]) -> None:
    items, pairs, held = state
    kind: type = type(made)
    base: Any = native_base(kind)
    for item in items:
        base.append(made, item)
    for key, item in pairs:
        base.__setitem__(made, key, item)
    set_attributes(made, held)


def _of_made_class(module: str, path: str, held: dict[str, Any]) -> Any:
    return with_attributes(_global(module, path), held)


def _of_parts(kind: type, *parts: Any) -> Any:
    if (shape := shapes.registered_shape(kind)) is None:
        raise LookupError(f"{kind.__qualname__} is not registered here")
    return shape.make(kind, *parts)
