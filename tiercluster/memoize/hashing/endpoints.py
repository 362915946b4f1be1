"""Finds out which database or service an object such as a connection pool talks to.

Such a *handle* holds sockets and locks, so it cannot be hashed as a whole, and much of its state
changes with use. Its *settings* stand for it instead:

    what a constructor was given, and any part of an address    text and numbers
    other attributes that no method changes                     only text
    attributes that methods change                              see `_is_reconfigurable_setting`
    cached properties, and API clients                          only the parts of an address
    passwords and other caches                                  are left out

The settings are trusted only if they name a host or an existing file. Otherwise they may be the
same for two databases, as they are for all that are kept in memory.

See docs/design/keys.md#connections.
"""

from __future__ import annotations

import inspect
import os
import platform
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache, partial
from operator import is_
from pathlib import PurePath
from types import FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, assert_never

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.origins import is_in_library, is_user_code
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import MAX_CLASSES, attributes, native_base
from tiercluster.values.shapes import library_name

from .cache_attributes import Role, cache_roles, is_written
from .clients import MAX_OPTIONS, holds_headers, may_be_client
from .models import is_model
from .states import is_compared_by_identity, is_standard

MAX_PARTS: Final = 5000  # of one handle; a larger object is more than a connection

# The usual names for the parts of an address, from URLs and from the database API (PEP 249).
_ADDRESS_NAME = lazy_pattern(
    r"(\w*_)?(host(name)?|port|ur[li]|dsn|address|path|database|db(name)?|schema|user(name)?"
    r"|options)|info"
)
_HOST_NAME = lazy_pattern(r"(\w*_)?(host(name)?s?|address(es)?|seeds|servers?)")
_FILE_NAME = lazy_pattern(r"database|filename|path|db(_?path|_?file)?")
_PASSWORD_NAME = lazy_pattern(r"(?i)\w*(pass(word|wd|phrase)|pwd)")

_HOST_IN_TEXT = lazy_pattern(r"(?:://(?:[^/@]*@)?|\bhost=)(\[[\w:]+\]|[\w.-]+)")
_PASSWORD_IN_TEXT = lazy_pattern(r"(?i)(://[^/:@]*):[^/@]*(?=@)|\b(?:password|pwd)=[^\s;&]*")
_LOCAL_HOST = lazy_pattern(r"(localhost|127\.[\d.]+|\[?::1\]?)(:\d+)?|/.*")  # or a Unix socket


def find_endpoint(handle: Any) -> Endpoint | None:
    """Return the settings of an object such as a connection; None if they do not identify it."""
    try:
        endpoint = Endpoint(handle)
    except Exception:  # noqa: BLE001 - the containers of a library may raise anything
        return None
    return endpoint if endpoint.is_identified else None


class Endpoint:
    """A snapshot of the settings of a handle, such as a database engine.

    Attributes:
        settings: Pairs such as ``(".url.host", "staging")``, without passwords.
        paths: The files that the settings name, such as an SQLite database.
        foreign_objects: The user's callbacks, the arrays and the API clients in the handle. They
            are not among the ``settings``, so the caller must hash them.
        is_identified: Whether all this is enough to tell the handle's target from any other.
    """

    def __init__(self, handle: Any) -> None:
        self._handle = handle
        self.settings: list[tuple[str, str]] = []
        self.paths: list[str] = []
        self.foreign_objects: list[Any] = []
        self.is_identified = False
        self._search()

    def is_current(self) -> bool:
        """Return whether the handle still has these settings."""
        current = find_endpoint(self._handle)
        if current is None:
            return False
        if (current.settings, current.paths) != (self.settings, self.paths):
            return False
        if len(current.foreign_objects) != len(self.foreign_objects):
            return False
        return all(map(is_, current.foreign_objects, self.foreign_objects))

    def _search(self) -> None:
        """Collect the settings of the handle, and of the objects in it."""
        queue = deque([_Part(self._handle, route="", name="", trust=_Trust.ALL)])
        visited: dict[int, Any] = {}  # holding the objects keeps their ids valid

        for _ in range(MAX_PARTS):
            if not queue:
                self.settings.sort()  # attributes may be assigned in any order
                return

            part = queue.popleft()
            value = part.value
            if _PASSWORD_NAME().fullmatch(part.name):
                continue

            if issubclass(type(value), str | bytes | PurePath):
                if part.is_text_setting():
                    self._add_text(part)
            elif issubclass(type(value), int | float | Enum):
                if part.is_setting():
                    self.settings.append((part.route, repr(value)))
            elif id(value) not in visited:
                visited[id(value)] = value
                queue.extend(self._visit_object(part))

        self.is_identified = False  # the search is incomplete

    def _visit_object(self, part: _Part) -> Iterable[_Part]:
        """Record an object if the caller has to hash it, and return the parts to search next."""
        value = part.value
        if value is self._handle:
            return _parts_of(part)

        kind: type = type(value)
        if may_be_client(kind) and holds_headers(value):
            self.foreign_objects.append(value)
            return _parts_of(part._replace(trust=_Trust.ADDRESSES))
        if _extends_library_class(kind):  # its state is as changeable as that of its base
            self.foreign_objects.append(kind)
            return _parts_of(part)
        if _is_user_code_or_data(value):
            self.foreign_objects.append(value)
            return ()
        return _parts_of(part)

    def _add_text(self, part: _Part) -> None:
        """Add a string or a path to the settings, and check whether it names a host or a file."""
        text = os.fsdecode(part.value)
        host = _find_host(part.name, text)
        if host is None and os_path.isfile(text):
            self._add_file(part.name, text)
            return

        without_password = _PASSWORD_IN_TEXT().sub(r"\1", text)
        self.settings.append((part.route, without_password))
        if host is not None:
            self.is_identified = True
            if _LOCAL_HOST().fullmatch(host):  # a colleague's "localhost" is another server
                self.settings.append(("machine", platform.node()))

    def _add_file(self, setting_name: str, path: str) -> None:
        if is_in_library(path):
            return  # such as a bundle of certificates, whose path differs among machines

        self.paths.append(os_path.abspath(path))
        if _FILE_NAME().fullmatch(setting_name):
            self.is_identified = True


class _Trust(Enum):
    """Which of the values in some part of a handle are taken for settings."""

    ADDRESSES = auto()
    TEXT = auto()  # the numbers there may be timestamps, process ids and the like
    ALL = auto()


class _Origin(Enum):
    """Where the value of an attribute comes from."""

    ADDRESS = auto()  # anywhere, but it is named like a part of an address
    ARGUMENT = auto()  # it is named like a parameter of the constructor
    CONSTRUCTOR = auto()  # no other method changes it
    METHOD = auto()
    CACHED_PROPERTY = auto()


class _Part(NamedTuple):
    """A value inside a handle.

    Attributes:
        route: The way to the value from the handle, such as ".pool.options.port".
        name: The last attribute or key on that way, without underscores around it.
        trust: Which values in it are settings.
    """

    value: Any
    route: str
    name: str
    trust: _Trust

    def child(self, name: str, value: Any, trust: _Trust) -> _Part:
        if self.trust is _Trust.ADDRESSES:
            trust = _Trust.ADDRESSES
        return _Part(value, f"{self.route}.{name}", name.strip("_"), trust)

    def is_setting(self) -> bool:
        """Return whether the value is a setting whatever its type."""
        return self.trust is _Trust.ALL or bool(_ADDRESS_NAME().fullmatch(self.name))

    def is_text_setting(self) -> bool:
        is_text = not issubclass(type(self.value), bytes)  # bytes may be a nonce or a buffer
        return self.is_setting() or (is_text and self.trust is _Trust.TEXT)


def _find_host(name: str, text: str) -> str | None:
    """Return the host that a setting names, either as a whole or within a URL or a DSN."""
    if _ADDRESS_NAME().fullmatch(name) or _HOST_NAME().fullmatch(name):
        match = _HOST_IN_TEXT().search(text)
        if match:
            return match[1]
    if text and _HOST_NAME().fullmatch(name):
        return text
    return None


def _extends_library_class(kind: Any) -> bool:
    """Return whether a class is the user's subclass of a component, such as a custom driver."""
    if not is_user_code(kind) or not is_compared_by_identity(kind) or is_model(kind):
        return False
    return any(not is_user_code(base) and not is_standard(base) for base in kind.__mro__)


def _is_user_code_or_data(value: Any) -> bool:
    """Return whether a value is the user's own function or object, an array, or a model."""
    kind: Any = type(value)
    if kind is FunctionType:
        return is_user_code(value)
    if issubclass(kind, type | ModuleType):
        return False
    return is_user_code(kind) or bool(library_name(kind)) or is_model(kind)


# --- the parts of each kind of value --------------------------------------------------------------


def _parts_of(parent: _Part) -> Iterator[_Part]:
    """Yield the values directly inside a container, function or object that may hold settings."""
    value = parent.value
    kind: type = type(value)

    if issubclass(kind, dict | MappingProxyType):
        yield from _parts_of_mapping(parent)
    elif issubclass(kind, list | tuple | set | frozenset | deque):
        yield from _parts_of_collection(parent)
    elif kind is FunctionType:
        yield from _parts_of_closure(parent)
    elif kind is partial:
        arguments = (value.func, value.args, value.keywords)
        yield parent.child("arguments", arguments, _Trust.ALL)
    elif kind is MethodType:
        yield parent._replace(value=value.__self__)
    elif not issubclass(kind, type | ModuleType) and not _is_standard_machinery(kind):
        yield from _parts_of_object(parent)


def _is_standard_machinery(kind: type) -> bool:
    """Return whether a class is a lock, a logger, a socket or the like, and holds no settings."""
    return is_standard(kind) and is_compared_by_identity(kind)


def _parts_of_mapping(parent: _Part) -> Iterator[_Part]:
    mapping = parent.value
    if "__builtins__" in mapping:
        return  # the globals of a module

    may_be_lookup_table = parent.trust is not _Trust.ALL and len(mapping) > MAX_OPTIONS
    if may_be_lookup_table and not _has_key_like(mapping, _HOST_NAME()):
        return

    for index, (key, value) in enumerate(list(mapping.items())):
        if type(key) is str:
            yield parent.child(key, value, _Trust.ALL)  # a dict of keyword arguments or options
        elif parent.trust is _Trust.ALL:
            yield parent._replace(value=(key, value), route=f"{parent.route}[{index}]")


def _has_key_like(mapping: Mapping[Any, Any], pattern: re.Pattern[str]) -> bool:
    return any(type(key) is str and pattern.fullmatch(key) for key in list(mapping))


def _parts_of_collection(parent: _Part) -> Iterator[_Part]:
    kind: type = type(parent.value)
    items = list(parent.value)

    field_names = getattr(kind, "_fields", None)
    if field_names:  # a named tuple
        for name, item in zip(field_names, items, strict=False):
            yield parent.child(name, item, _Trust.ALL)
        return

    for index, item in enumerate(items):
        # A pool keeps its connections in a list that grows with use.
        may_be_pool = parent.trust is not _Trust.ALL and kind is not tuple
        if may_be_pool and type(item) not in (str, FunctionType):
            continue

        if issubclass(kind, set | frozenset):  # their order differs between processes
            yield parent._replace(value=item)
        else:
            yield parent._replace(value=item, route=f"{parent.route}[{index}]")


def _parts_of_closure(parent: _Part) -> Iterator[_Part]:
    """Yield the variables of a library's callback, such as one that opens a new connection."""
    function = parent.value
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable is not assigned
            yield parent.child(name, cell.cell_contents, _Trust.TEXT)


def _parts_of_object(parent: _Part) -> Iterator[_Part]:
    """Yield the attributes of an object, without those that change as the object is used."""
    kind: type = type(parent.value)
    attrs = attributes(parent.value)
    for name, origin in _origins_of_attributes(kind, tuple(attrs)).items():
        trust = _trust_in_attribute(parent, name, origin, attrs[name])
        if trust is not None:
            yield parent.child(name, attrs[name], trust)

    # An extension class has no attributes to look through, so ask it for its address.
    for name in _address_properties(kind):
        with suppress(Exception):  # the library's property may raise anything
            value = getattr(parent.value, name)
            if type(value) is not list:  # a list of all options would include the password
                yield parent.child(name, value, _Trust.ALL)


def _trust_in_attribute(owner: _Part, name: str, origin: _Origin, value: Any) -> _Trust | None:
    """Return which values in an attribute of an object are settings; None to skip all of it."""
    is_in_handle = not owner.route
    match origin:
        case _Origin.ADDRESS:
            return _Trust.ALL
        case _Origin.ARGUMENT:
            return owner.trust
        case _Origin.CONSTRUCTOR:
            is_public_number = type(value) in (bool, int, float) and not name.startswith("_")
            is_option = is_in_handle and is_public_number and not name.endswith(("id", "key"))
            return _Trust.ALL if is_option else _Trust.TEXT
        case _Origin.METHOD:
            is_setting = _is_reconfigurable_setting(value, is_in_handle=is_in_handle)
            return _Trust.TEXT if is_setting else None
        case _Origin.CACHED_PROPERTY:
            return _Trust.ADDRESSES  # it is searched mainly for the user's callbacks
        case _:
            assert_never(origin)


def _is_reconfigurable_setting(value: Any, *, is_in_handle: bool) -> bool:
    """Return whether an attribute that methods change looks like a setting, and not like state.

    A callback does, and so do a dict with an address in it, and text in the handle itself.
    """
    kind: type = type(value)
    if kind is dict:
        return _has_key_like(value, _ADDRESS_NAME())
    return kind in (FunctionType, partial) or (kind is str and is_in_handle)


@lru_cache(MAX_CLASSES)
def _origins_of_attributes(kind: type, names: tuple[str, ...]) -> Mapping[str, _Origin]:
    """Classify the attributes of a class by its code, and leave out its caches."""
    parameters = _constructor_parameters(kind)
    caches = cache_roles(kind, names)

    origins = {}
    for name in names:
        bare_name = name.strip("_")
        if caches.get(name) is Role.CACHED_PROPERTY:
            origins[name] = _Origin.CACHED_PROPERTY
        elif name in caches:
            continue
        elif _ADDRESS_NAME().fullmatch(bare_name):
            origins[name] = _Origin.ADDRESS
        elif bare_name in parameters:
            origins[name] = _Origin.ARGUMENT
        elif is_written(kind, name):
            origins[name] = _Origin.METHOD
        else:
            origins[name] = _Origin.CONSTRUCTOR
    return origins


def _constructor_parameters(kind: type) -> set[str]:
    names: set[str] = set()
    for base in kind.__mro__:
        constructor = inspect.unwrap(vars(base).get("__init__", object.__init__))
        if type(constructor) is FunctionType:
            arguments = inspect.getargs(constructor.__code__)
            names.update(arguments.args, filter(None, [arguments.varargs, arguments.varkw]))
    return names


@lru_cache(MAX_CLASSES)
def _address_properties(kind: type) -> list[str]:
    """Return the properties of an extension class that are named like parts of an address."""
    return [
        name
        for name, member in vars(native_base(kind)).items()
        if inspect.isdatadescriptor(member) and _ADDRESS_NAME().fullmatch(name)
    ]
