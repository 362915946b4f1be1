"""The rule for API clients: their settings count in a key, and their machinery does not.

A *client* is an object of a library's class ``...Client`` or ``...Session`` that holds HTTP
headers, and has none of the methods of a database. Its *parts* are the objects in it that come from
the same library or from an HTTP library.

    text, numbers and containers in it and in its parts     count
    pools, locks, caches, timeouts, proxies, versions       do not count
    credentials                                             see `secrets`
    any other object, such as a hook or a tokenizer         is left to the general rule

See docs/design/keys.md#api-clients.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from functools import lru_cache
from itertools import islice
from operator import is_
from types import FunctionType, MethodType
from typing import Any, Final
from weakref import WeakKeyDictionary

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    current_scope,
    derives_from,
    module_of,
    native_base,
    package_of,
)

from . import secrets
from .cache_attributes import Role, names_in_library, roles
from .columns import PRIMITIVES
from .states import has_base, is_compared_by_identity, is_standard

MAX_DEPTH: Final = 4  # of the searches for headers and for native objects
MAX_OPTIONS: Final = 16  # in a private dict of a part; a larger dict is a table of the library

_DATABASE_METHODS = ("cursor", "commit", "rollback", "query", "upsert", "scroll", "sql")
_PLAIN_MODULES = ("builtins", "collections", "functools")
_HTTP_PACKAGE = lazy_pattern(r"\w*(http|urllib|requests)\w*")
_MACHINERY = (
    r"_thread\.(lock|RLock)|asyncio\.(locks\.\w+|events\.AbstractEventLoop)|ssl\.SSLContext"
    r"|contextlib\._BaseExitStack|weakref\.ProxyType|logging\.Logger"
    r"|concurrent\.futures\._base\.Executor|\w*http[\w.]*Connector"
)
# The names of attributes that say how a request travels, and not what it asks for.
_DELIVERY = lazy_pattern(
    r"(^|_)(timeout|retry|retries|proxy|proxies|verify|ssl|locks?|loop|user_agent|otel|telemetry"
    r"|tracer|keepalive)(_|$)"
)
_POOL = lazy_pattern(r"(^|_)(pools?|poolmanager|connections)($|_(?!id|name))")
_SOFTWARE_HEADER = lazy_pattern(r"(user-agent|x-[\w-]*client): .*python|accept-encoding:", re.I)
# The methods of a client whose answers change with the data in a store.
_READS_STORE = lazy_pattern(
    r"(get|list|download)_(object|item|blob|record|table|parameter|secret|log|metric|query)s?(_\w+)?"
    r"|execute_\w+|search|retrieve"
)
# The large hosts of APIs set these on any response, and they never identify a user.
_ROUTING_COOKIE = lazy_pattern(r"__cf\w+|_cfuvid|AWS[AE]LB\w*|GCLB|ARRAffinity\w*")

# For each cookie, and each cached function that has received it, the value that counts instead.
_received: WeakKeyDictionary[Any, dict[str, str | None]] = WeakKeyDictionary()
_jars_in_use: list[_JarInUse] = []  # the oldest first


@lru_cache(MAX_CLASSES)
def may_be_client(kind: type) -> bool:
    """Return whether the names and methods of a class are those of an API client."""
    names = [base.__name__ for base in kind.__mro__ if not is_user_code(base)]
    if not any(name.endswith(("Client", "Session", "PoolManager")) for name in names):
        return False
    bases = [base for base in kind.__mro__ if not (_is_of_http(base) or is_user_code(base))]
    is_database = any(name in vars(base) for base in bases for name in _DATABASE_METHODS)
    return native_base(kind) is object and not is_database


@lru_cache(MAX_CLASSES)
def reads_store(kind: type) -> bool:
    """Return whether a client class has methods that fetch stored data, as that of S3 does."""
    names = (name for base in kind.__mro__ if not is_user_code(base) for name in vars(base))
    return any(map(_READS_STORE().fullmatch, names))


def holds_headers(client: Any) -> bool:
    """Return whether an object or one of its parts has an attribute for HTTP headers."""
    kind: type = type(client)
    level = [client]
    for _ in range(MAX_DEPTH):
        states = list(map(attributes, level))
        if any(name.endswith("headers") for state in states for name in state):
            return True
        level = [part for state in states for part in state.values() if _is_part(part, kind)]
    return False


@contextmanager
def receiving_cookies(function: str) -> Iterator[None]:
    """Keep the cookies that a call's clients receive in this block out of its function's keys.

    A renewed cookie counts by its earlier value. A new login counts like any other change.

    Args:
        function: The name of the running cached function. For all others, the cookies count.
    """
    scope = current_scope.get()
    uses = [_JarInUse(jar, function) for jar in list(scope.jars.values())] if scope else []
    _jars_in_use.extend(uses)
    try:
        yield
    finally:
        for use in uses:
            use.note_received()
            _jars_in_use.remove(use)


class _JarInUse:
    """An `http.cookiejar.CookieJar`, and what it held when a cached function began to run."""

    def __init__(self, jar: Any, function: str) -> None:
        self.jar = jar
        self.function = function
        with jar._cookies_lock:
            self._cookies = set(jar)
            self._values = _cookies_in(jar, function)

    def note_received(self) -> None:
        with self.jar._cookies_lock:
            for cookie in set(self.jar) - self._cookies:
                is_login = re.fullmatch(secrets.LOGIN_COOKIE, cookie.name, re.I)
                if cookie.domain and not is_login:  # without a domain, the program has set it
                    earlier = self._values.get((cookie.domain, cookie.path, cookie.name))
                    _received.setdefault(cookie, {}).setdefault(self.function, earlier)


class Settings:
    """A snapshot of the settings of an API client that belong in a cache key.

    Args:
        client: An object that `may_be_client` and `holds_headers`.
        function: The name of the cached function whose key is being derived.

    Attributes:
        digest: The hash of the plain settings.
        others: The objects in the client that this rule cannot judge.
        secrets: The credentials that ``digest`` leaves out, by name.
        has_provider: An object in the client renews its credentials, so the account is unknown.
    """

    def __init__(self, client: Any, function: str = "") -> None:
        self._client = client
        self._kind: type = type(client)
        self._release = globals_in(sys.modules.get(package_of(self._kind))).get("__version__")
        self._function = function
        self._variables = secrets.of_environment()
        self._numbers: dict[int, int] = {}  # of the parts so far, by id
        self.others: list[Any] = []
        self.secrets: dict[str, str] = {}
        self.has_provider = False
        self.digest = digest_of([self._part(client), len(self.others)])

    def is_current(self) -> bool:
        """Return whether the client still has these settings."""
        now = Settings(self._client, self._function)
        return now.digest == self.digest and all(map(is_, now.others, self.others))

    def _part(self, part: Any) -> Any:
        if id(part) in self._numbers:
            return ["again", self._numbers[id(part)]]
        self._numbers[id(part)] = len(self._numbers)
        kind: type = type(part)
        held = attributes(part)
        described: list[Any] = [kind.__name__]
        for name, role in _roles_of_settings(kind, tuple(held)):
            value = held[name]
            if value is None or value is self._release:
                continue
            if self._counts(kind, name, role, value):
                if (setting := self._attribute(name, value)) is not None:
                    described.append([name, setting])
            elif role in (Role.STATE, Role.PROPERTY):
                self.others += _foreign_in(value, self._kind, MAX_DEPTH)
        return described

    def _counts(self, owner: type, name: str, role: Role, value: Any) -> bool:
        """Return whether an attribute within an API client belongs in the cache key.

        The library's internal caches and tables do not. ``owner`` is the class with the attribute,
        and ``role`` says whether the attribute looks like ordinary state or like a cache.
        """
        kind: type = type(value)
        if role is Role.STATE and (kind in PRIMITIVES or name[0] != "_"):
            return True
        if role is Role.MEMO and kind in PRIMITIVES and name[0] != "_":  # such as ``use_cache``
            return True
        is_plain = kind in PRIMITIVES or issubclass(kind, list | set | dict)
        if not (is_plain or _is_part(value, self._kind)):
            return not (issubclass(kind, Enum) and _is_of_http(kind))  # whether a pool is open
        if role is not Role.STATE:
            return False
        if may_be_client(owner) or _is_of_http(owner) or not is_compared_by_identity(owner):
            return True
        if kind is dict:
            return len(value) <= MAX_OPTIONS and PRIMITIVES.issuperset(map(type, value.values()))
        is_setting = may_be_client(kind) or secrets.may_hold_secret(name)
        return is_setting or (_is_part(value, self._kind) and not is_compared_by_identity(kind))

    def _attribute(self, name: str, value: Any) -> Any:
        if name.endswith("credentials") and any(map(callable, attributes(value).values())):
            self.has_provider = True
            return "provider"
        if name.endswith("mounts") and type(value) is dict:  # proxies of the environment
            value = {url: way for url, way in value.items() if way and not hasattr(way, "_pool")}
        return self._value(value)

    def _value(self, value: Any) -> Any:
        """Convert a value in an API client to nested lists to hash; None for a pool, lock, etc."""
        kind: type = type(value)
        if kind in PRIMITIVES:
            return secrets.masked(value, self._variables, self.secrets) if kind is str else value
        if has_base(kind, _MACHINERY):
            return None
        if derives_from(kind, "http.cookiejar:CookieJar"):
            return ["cookies", *sorted(_cookies_in(value, self._function).items())]
        if kind in (list, tuple) or (issubclass(kind, tuple) and _is_of_http(kind)):
            return ["items", *map(self._value, value)]
        if _is_table(kind):
            return self._entries(value)
        if _is_part(value, self._kind):
            return self._part(value)
        if kind is MethodType and _is_part(value.__self__, self._kind):
            return self._value((value.__func__, value.__self__))
        if kind is FunctionType and not (value.__closure__ or is_user_code(value)):
            return ["function", value.__module__, value.__qualname__]
        self.others.append(value)
        return ["other"]

    def _entries(self, table: Any) -> list[Any]:
        pairs = table.multi_items() if hasattr(type(table), "multi_items") else table.items()
        return [
            [self._value(name), self._value(value)]
            for name, value in list(pairs)
            if not _is_about_software(name, value)
        ]


@lru_cache(MAX_CLASSES)
def _roles_of_settings(kind: type, names: tuple[str, ...]) -> list[tuple[str, Role]]:
    """Return the attributes that may be settings. Those that the application has added all are."""
    known = names_in_library(kind) if may_be_client(kind) else frozenset(names)
    kept = [name for name in names if name not in known or not _DELIVERY().search(name)]
    of_library = tuple(filter(known.__contains__, kept))
    caches = {name: role for name, role in roles(kind, of_library).items() if role is not Role.NOTE}
    caches |= dict.fromkeys(filter(_POOL().search, of_library), Role.SCRATCH)
    return [(name, caches.get(name, Role.STATE)) for name in kept]


def _is_about_software(header: object, value: object) -> bool:
    """Return whether a header only tells which Python, libraries and codecs are installed."""
    is_text = type(header) is str and type(value) is str
    return is_text and bool(_SOFTWARE_HEADER().match(f"{header}: {value}"))


def _foreign_in(value: Any, client: type, levels: int) -> list[Any]:
    """Return the native objects, mocks and user's code inside an API client's internal state.

    These may affect results, although the state around them is left out of the key. ``client`` is
    the client's class, and ``levels`` limits the depth of the search.
    """
    kind: Any = type(value)
    if has_base(kind, _MACHINERY):
        return []
    if kind in (list, tuple, dict):
        members = value.values() if kind is dict else value
        inner = list(islice(members, MAX_OPTIONS))
    elif _is_part(value, client):
        inner = [] if may_be_client(kind) else list(attributes(value).values())
    elif is_user_code(value if kind is FunctionType else kind) or package_of(kind) == "unittest":
        return [value]
    else:
        return [] if module_of(native_base(kind)) in _PLAIN_MODULES else [value]
    objects = [item for item in inner if levels and type(item) not in PRIMITIVES]
    return [found for item in objects for found in _foreign_in(item, client, levels - 1)]


def _cookies_in(jar: Any, function: str) -> dict[tuple[str, str, str], str]:
    """Return the cookies that count for a cached function, and note the jar for its call."""
    if scope := current_scope.get():
        scope.jars[id(jar)] = jar
    with jar._cookies_lock:
        uses = (use for use in list(_jars_in_use) if use.jar is jar and use.function == function)
        if oldest := next(uses, None):  # another call of the function is running
            oldest.note_received()
        return {
            (cookie.domain, cookie.path, cookie.name): value
            for cookie in jar
            if not _ROUTING_COOKIE().fullmatch(cookie.name)
            if (value := _received.get(cookie, {}).get(function, cookie.value)) is not None
        }


def _is_part(value: Any, client: type) -> bool:
    kind: type = type(value)
    return _is_class_of_part(kind, client)


@lru_cache(MAX_CLASSES)
def _is_class_of_part(kind: type, client: type) -> bool:
    is_of_http = _is_of_http(kind)
    if native_base(kind) is not object or is_user_code(kind) or issubclass(kind, Enum):
        return False
    packages = {package_of(base) for base in client.__mro__ if not is_standard(base)}
    return is_of_http or package_of(kind) in packages


@lru_cache(MAX_CLASSES)
def _is_of_http(kind: type) -> bool:
    return bool(_HTTP_PACKAGE().fullmatch(package_of(kind))) and not is_user_code(kind)


@lru_cache(MAX_CLASSES)
def _is_table(kind: type) -> bool:
    """Return whether this mapping consists of its items alone, as headers do."""
    is_named_so = kind.__name__.lower().endswith(("dict", "headers", "params"))
    is_plain = kind is dict or _is_of_http(kind) or kind.__name__ == "OrderedDict"
    return is_named_so and is_plain and issubclass(kind, Mapping)
