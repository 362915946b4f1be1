"""Finds the user's monkey patches in the classes of libraries, so that cache keys cover them.

A pandas accessor, or a method that was added to a class or replaced in it, runs although no name in
a function leads to it. Python does not report such an assignment, so we search the library's
classes. All patches go into the key, since we cannot know which of them the library will call.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import lru_cache, partial
from itertools import compress, repeat
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, NoneType
from typing import Any, Final, NamedTuple

from tiercluster.common.patching import unpatched
from tiercluster.common.recent import Recent
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_user_code
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.values.classes import SCRIPTS, has_instance_dict, module_defining

from .class_versions import ClassVersion, ClassVersions
from .guards import Guards
from .members import unwrap_descriptor
from .variables import closure_of

MAX_DEPTH: Final = 4  # of descriptors and wrappers around the user's function

_IMMUTABLE_TYPE = 1 << 8  # a bit of ``type.__flags__``; most classes that are written in C have it
# The commonest types of members that hold no Python code. By id, as not every class is hashable.
_INERT_TYPES: Final = frozenset(
    map(
        id,
        (str, int, bool, NoneType, tuple, list, dict, GetSetDescriptorType, MemberDescriptorType),
    )
)


class MonkeyPatch(NamedTuple):
    """A member of a library's class that holds the user's code.

    Attributes:
        definitions: The user's functions and classes in the member.
    """

    owner: type
    name: str
    member: Any
    definitions: tuple[Any, ...]

    @property
    def label(self) -> str:
        """A name such as "DataFrame.shop"."""
        return f"{self.owner.__qualname__}.{self.name}"

    @property
    def content(self) -> Any:
        """The value to hash. A library's own descriptor may hold caches, and so is left out."""
        unwrapped = unwrap_descriptor(self.member)
        is_standard = unwrapped is not self.member or type(self.member) in (FunctionType, partial)
        return unwrapped if is_standard else self.definitions


class _SearchedClass(NamedTuple):
    version: ClassVersion
    patches: list[MonkeyPatch]


class _Search(NamedTuple):
    """The patches in a package's classes, with the means to tell that they are still the same.

    Attributes:
        classes: The classes, by id.
        modules: The package's modules that were loaded.
    """

    patches: list[MonkeyPatch]
    classes: dict[int, _SearchedClass]
    versions: ClassVersions
    modules: Sequence[str]


_searches: Recent[str, _Search] = Recent(MAX_MODULES)


def monkey_patches_in(package: str) -> list[MonkeyPatch]:
    """Return the user's patches in the classes of a library's loaded modules.

    Each class is searched once, and again only if it has changed.
    """
    modules = _group_modules(len(sys.modules)).get(package, ())
    earlier = _searches.get(package)
    if earlier is not None and earlier.modules == modules and earlier.versions.are_current():
        return earlier.patches

    earlier_classes = {} if earlier is None else earlier.classes
    is_users = _UserDefinitions()
    classes = {}
    for cls in _with_bases(_classes_in(modules)):
        searched = earlier_classes.get(id(cls))
        if searched is None or not searched.version.is_current():
            searched = _SearchedClass(ClassVersion.of(cls), list(_patches_in(cls, is_users)))
        classes[id(cls)] = searched

    patches = [patch for searched in classes.values() for patch in searched.patches]
    versions = ClassVersions([searched.version for searched in classes.values()])
    _searches.put(package, _Search(patches, classes, versions, modules))
    return patches


@lru_cache(1)
def _group_modules(module_count: int) -> dict[str, list[str]]:
    """Return the loaded modules by package. The answer is reused until their number changes."""
    modules: dict[str, list[str]] = {}
    for name in list(sys.modules):
        modules.setdefault(name.partition(".")[0], []).append(name)
    return modules


def guard_against_new_patches(
    modules: Iterable[str], classes: Iterable[type], names: AbstractSet[str], guards: Guards
) -> None:
    """Add guards that notice a new patch in the classes where one is most likely.

    Checking all classes of a library would be too slow for each hit. So the guards cover only the
    given classes, and those that the modules export. They notice any new member, and the
    replacement of a member that has one of the ``names``.
    """
    namespaces = [vars(cls) for cls in _with_bases([*classes, *_classes_in(modules)])]
    if not namespaces:
        return

    sizes = list(map(len, namespaces))
    guards.expect(lambda: list(map(len, namespaces)) == sizes, value=True)
    for namespace in namespaces:
        for name in namespace.keys() & names:
            guards.expect(partial(namespace.get, name), namespace.get(name))


def _classes_in(modules: Iterable[str]) -> Iterator[type]:
    for module in modules:
        values = list(globals_in(sys.modules.get(module)).values())
        # Hot path: the loop runs in C. Unlike `isinstance`, it runs no code of a lazy proxy.
        yield from compress(values, map(issubclass, map(type, values), repeat(type)))


def _with_bases(classes: Iterable[type]) -> Collection[type]:
    """Return the classes and their bases, except those that are the user's or are immutable."""
    distinct = {id(cls): cls for cls in classes}
    with_bases = {id(base): base for cls in distinct.values() for base in cls.__mro__}
    return [
        cls
        for cls in with_bases.values()
        if not cls.__flags__ & _IMMUTABLE_TYPE and not _is_user_definition(cls)
    ]


def _patches_in(owner: type, is_users: _UserDefinitions) -> Iterator[MonkeyPatch]:
    """Yield the user's monkey patches in one class of a library.

    After ``DataFrame.clean = my_clean``, the member "clean" holds a function of the user's. That
    function may also be inside a property or a wrapper.
    """
    library_globals = globals_in(module_defining(owner))
    for name, value in list(vars(owner).items()):
        cls = type(value)
        # Hot path: PyTorch has tens of thousands of members, so rule out most of them cheaply.
        if id(cls) in _INERT_TYPES:
            continue
        is_plain_method = cls is FunctionType and value.__closure__ is None  # it wraps nothing
        if is_plain_method and value.__globals__ is library_globals:
            continue  # the library has defined this method itself
        is_code = callable(value) or hasattr(cls, "__get__")
        if not is_code:
            continue  # it is data, such as a registry

        member = unpatched(value)  # look past the patches that tiercluster itself applies
        definitions = _user_definitions_in(member, MAX_DEPTH, is_users)
        if definitions:
            yield MonkeyPatch(owner, name, member, definitions)


def _user_definitions_in(value: Any, max_depth: int, is_users: _UserDefinitions) -> tuple[Any, ...]:
    """Return the user's functions and classes that a method, descriptor or wrapper consists of.

    For ``property(my_getter)``, that is ``my_getter``.
    """
    cls: type = type(value)
    is_definition = cls is FunctionType or issubclass(cls, type)
    if is_definition and is_users(value):
        return (value,)
    if cls is not FunctionType:
        if issubclass(cls, StandsFor):  # one of tiercluster's own objects
            return (value,) if callable(value) else ()  # a cached function, but not a cache client
        if hasattr(cls, "__get__") and is_users(cls):
            return (value,)

    definitions: tuple[Any, ...] = ()
    if max_depth > 0:
        for inner in _wrapped_values(value):
            if id(type(inner)) not in _INERT_TYPES:
                definitions += _user_definitions_in(inner, max_depth - 1, is_users)
    return definitions


def _wrapped_values(value: Any) -> Iterable[Any]:
    """Return the values inside a closure, a partial or a descriptor; none for any other object."""
    cls: type = type(value)
    if cls is FunctionType:
        return closure_of(value).values()
    if cls is partial:
        return [value.func]
    if issubclass(cls, property):
        return [value.fget, value.fset]
    if issubclass(cls, staticmethod | classmethod):
        return [value.__func__]

    is_descriptor_with_dict = hasattr(cls, "__get__") and has_instance_dict(cls)
    if is_descriptor_with_dict and not issubclass(cls, type):
        # For example, a pandas accessor keeps the user's class in an attribute.
        return list(peek_attribute(value, "__dict__", {}).values())
    return ()


class _UserDefinitions:
    """`_is_user_definition` for one search, which asks about the same few modules very often."""

    def __init__(self) -> None:
        # By the id of a class, or of a function's globals. The definition keeps that id in use.
        self._answers: dict[int, tuple[bool, Any]] = {}

    def __call__(self, definition: Any) -> bool:
        key = id(definition.__globals__ if type(definition) is FunctionType else definition)
        if key not in self._answers:
            self._answers[key] = _is_user_definition(definition), definition
        return self._answers[key][0]


def _is_user_definition(value: Any) -> bool:
    if type(value) is FunctionType:
        return _is_real_module(value.__globals__) and is_user_code(value)
    if issubclass(type(value), type):
        # A library's module is much quicker to recognize than its class.
        module = module_defining(value)
        if module is None or not _is_real_module(globals_in(module)):
            return False
        return is_user_code(module) and is_user_code(value)
    return False


def _is_real_module(namespace: Mapping[str, Any]) -> bool:
    """Return False for the globals of code that a library has generated, as for a named tuple."""
    return "__file__" in namespace or namespace.get("__name__") in SCRIPTS
