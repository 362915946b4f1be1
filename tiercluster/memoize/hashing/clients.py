"""Hashes HTTP API clients by their settings, leaving out connections, caches and credentials.

A *client* is an object of a library's class ``...Client`` or ``...Session`` that holds HTTP
headers, and has none of the methods of a database. Its *parts* are the objects in it that come from
the same library or from an HTTP library.

    text, numbers and containers in it and its parts        are hashed
    pools, locks, caches, timeouts, proxies, versions       are left out
    credentials                                             see `secrets`
    any other object, such as a hook or a tokenizer         is hashed like an object outside clients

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
from tiercluster.memoize.code.digests import digest_of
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
from .cache_attributes import AttributeRole, cache_roles, names_in_library
from .columns import PRIMITIVES
from .states import has_base, is_compared_by_identity, is_stdlib_class

MAX_DEPTH: Final = 4  # limits the searches for headers and for the user's objects
MAX_OPTIONS: Final = 16  # a larger private dict in a helper is a lookup table, not settings

_CLIENT_SUFFIXES = ("Client", "Session", "PoolManager")
_DATABASE_METHODS = ("cursor", "commit", "rollback", "query", "upsert", "scroll", "sql")
_CONTAINER_MODULES = ("builtins", "collections", "functools")
_HTTP_PACKAGE = lazy_pattern(r"\w*(http|urllib|requests)\w*")
_TRANSPORT_CLASSES = (
    r"_thread\.(lock|RLock)|asyncio\.(locks\.\w+|events\.AbstractEventLoop)|ssl\.SSLContext"
    r"|contextlib\._BaseExitStack|weakref\.ProxyType|logging\.Logger"
    r"|concurrent\.futures\._base\.Executor|\w*http[\w.]*Connector"
)
# The names of attributes that say how a request travels, and not what it asks for.
_TRANSPORT_OPTION = lazy_pattern(
    r"(^|_)(timeout|retry|retries|proxy|proxies|verify|ssl|locks?|loop|user_agent|otel|telemetry"
    r"|tracer|keepalive)(_|$)"
)
_POOL_NAME = lazy_pattern(r"(^|_)(pools?|poolmanager|connections)($|_(?!id|name))")
_SOFTWARE_HEADER = lazy_pattern(r"(user-agent|x-[\w-]*client): .*python|accept-encoding:", re.I)
# Load balancers and CDNs set these cookies on any response, and they never identify a user.
_ROUTING_COOKIE = lazy_pattern(r"__cf\w+|_cfuvid|AWS[AE]LB\w*|GCLB|ARRAffinity\w*")

_CookieId = tuple[str, str, str]  # the domain, the path and the name

# For each cookie, and each cached function that has received it, the value to hash instead. None
# means that the cookie was new, and is left out.
_values_before_receipt: WeakKeyDictionary[Any, dict[str, str | None]] = WeakKeyDictionary()
_jars_in_use: list[_JarInUse] = []  # the oldest first


# --- recognizing clients --------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def may_be_client(cls: type) -> bool:
    """Return whether the names and methods of a class are those of an API client."""
    library_bases = [base for base in cls.__mro__ if not is_user_code(base)]
    if not any(base.__name__.endswith(_CLIENT_SUFFIXES) for base in library_bases):
        return False

    # An HTTP library may have a method ``query`` without being a database driver.
    non_http_bases = [base for base in library_bases if not _is_from_http_library(base)]
    is_database = any(name in vars(base) for base in non_http_bases for name in _DATABASE_METHODS)
    is_pure_python = native_base(cls) is object
    return is_pure_python and not is_database


def holds_headers(client: Any) -> bool:
    """Return whether an object, or a helper object nested in it, has HTTP headers.

    The nested objects are searched breadth first, for an attribute such as ``default_headers``.
    """
    client_class: type = type(client)
    level = [client]
    for _ in range(MAX_DEPTH):
        next_level = []
        for part in level:
            for name, value in attributes(part).items():
                if name.endswith("headers"):
                    return True
                if _is_part_of_client(value, client_class):
                    next_level.append(value)
        level = next_level
    return False


def _is_part_of_client(value: Any, client_class: type) -> bool:
    """Return whether an object comes from the client's own library or from an HTTP library."""
    cls: type = type(value)
    return _is_class_in_client(cls, client_class)


@lru_cache(MAX_CLASSES)
def _is_class_in_client(cls: type, client_class: type) -> bool:
    is_from_http_library = _is_from_http_library(cls)
    if native_base(cls) is not object or is_user_code(cls) or issubclass(cls, Enum):
        return False

    client_packages = {
        package_of(base) for base in client_class.__mro__ if not is_stdlib_class(base)
    }
    return is_from_http_library or package_of(cls) in client_packages


@lru_cache(MAX_CLASSES)
def _is_from_http_library(cls: type) -> bool:
    return bool(_HTTP_PACKAGE().fullmatch(package_of(cls))) and not is_user_code(cls)


# --- settings -------------------------------------------------------------------------------------


class Settings:
    """A snapshot of the settings of an API client that belong in a cache key.

    Args:
        client: An object that `may_be_client` and `holds_headers`.
        function: The name of the cached function whose key is being derived.

    Attributes:
        digest: The hash of the settings.
        external_objects: The objects in the client that come from outside its library, such as
            hooks. ``digest`` does not cover them, so the caller must hash them.
        secrets: The credentials that ``digest`` leaves out, by name.
        has_credentials_provider: An object in the client renews its credentials, so the account is
            unknown.
    """

    def __init__(self, client: Any, function: str = "") -> None:
        """Read and hash the settings of an API client, for the cached function of this name."""
        self._client = client
        self._client_class: type = type(client)
        self._function = function
        library = sys.modules.get(package_of(self._client_class))
        self._library_version = globals_in(library).get("__version__")
        self._credential_variables = secrets.credential_variables()

        # `_describe_part` fills in these four attributes while it walks through the client.
        self._part_numbers: dict[int, int] = {}  # a serial number for each object visited, by id
        self.external_objects: list[Any] = []  # such as the user's hooks; the caller hashes them
        self.secrets: dict[str, str] = {}  # the credentials that were left out, by name
        self.has_credentials_provider = False

        description = self._describe_part(client)
        self.digest = digest_of([description, len(self.external_objects)])

    def is_current(self) -> bool:
        """Return whether the client still has these settings."""
        current = Settings(self._client, self._function)
        if current.digest != self.digest:
            return False

        # The hash leaves out objects such as hooks, so check that they are still the same ones.
        return all(map(is_, current.external_objects, self.external_objects))

    def _describe_part(self, part: Any) -> list[Any]:
        """Convert the settings of the client, or of an object in it, to nested lists to hash.

        Attributes that are internal state, and not settings, are left out.
        """
        # The parts of a client often refer back to each other, so describe each only once.
        if id(part) in self._part_numbers:
            return ["again", self._part_numbers[id(part)]]
        self._part_numbers[id(part)] = len(self._part_numbers)

        cls: type = type(part)
        attrs = attributes(part)
        description: list[Any] = [cls.__name__]
        for name, role in _roles_of_possible_settings(cls, tuple(attrs)).items():
            value = attrs[name]
            # Upgrading the library must not change the key, and new options often default to None.
            may_change_with_upgrade = value is None or value is self._library_version
            if may_change_with_upgrade:
                continue

            if not self._is_setting(cls, name, role, value):
                # Internal state may still hold the user's mocks and hooks, to be hashed later.
                if role in (AttributeRole.STATE, AttributeRole.CACHED_PROPERTY):
                    self.external_objects += _find_user_and_native_objects(
                        value, self._client_class, MAX_DEPTH
                    )
                continue

            setting = self._describe_attribute(name, value)
            if setting is not None:  # None stands for a lock, a pool or the like
                description.append([name, setting])
        return description

    def _is_setting(self, owner: type, name: str, role: AttributeRole, value: Any) -> bool:
        """Guess whether an attribute in an API client is a setting, which belongs in a cache key.

        A base URL or a hook is a setting. A connection pool or a cache of responses is not.

        Args:
            owner: The class that has the attribute.
            name: The attribute's name.
            role: `STATE` for an ordinary attribute, and another role if it looks like a cache.
            value: The attribute's value.
        """
        value_class: type = type(value)
        looks_like_cache = role is not AttributeRole.STATE
        is_public = not name.startswith("_")

        if is_public and not looks_like_cache:
            return True

        if value_class in PRIMITIVES:  # such as ``_api_version``
            is_option_for_caching = is_public and role is AttributeRole.MEMO  # ``use_cache``
            return is_option_for_caching or not looks_like_cache

        is_container = issubclass(value_class, list | set | dict)
        if is_container or _is_part_of_client(value, self._client_class):
            return not looks_like_cache and self._is_private_setting(owner, name, value)

        # Any other object, such as the user's hook, may affect results. But an HTTP library's own
        # enum only says whether the connection is open or closed.
        is_connection_status = issubclass(value_class, Enum) and _is_from_http_library(value_class)
        return not is_connection_status

    def _is_private_setting(self, owner: type, name: str, value: Any) -> bool:
        """Guess whether a private attribute of the class ``owner`` holds settings.

        The ``value`` is a container or an object from the client's library. A dict of default
        headers holds settings, for example, but a serializer or a lookup table does not. We take a
        class that defines ``__eq__`` for a configuration class, since helpers rarely define it.
        """
        # Clients, HTTP libraries and configuration classes keep settings in private attributes.
        owner_is_config = not is_compared_by_identity(owner)
        if may_be_client(owner) or _is_from_http_library(owner) or owner_is_config:
            return True

        # Any other owner is a helper, such as a serializer. The value must then look like a
        # setting: a small dict of options, a nested client, credentials or a configuration object.
        value_class: type = type(value)
        if value_class is dict:
            is_small = len(value) <= MAX_OPTIONS  # a larger dict is probably a lookup table
            return is_small and PRIMITIVES.issuperset(map(type, value.values()))
        if may_be_client(value_class) or secrets.may_hold_secret(name):
            return True

        value_is_config = not is_compared_by_identity(value_class)
        return value_is_config and _is_part_of_client(value, self._client_class)

    def _describe_attribute(self, name: str, value: Any) -> Any:
        """Convert one setting of an API client to nested lists to hash."""
        # Credentials that hold a callback renew themselves, so their current value means nothing.
        if name.endswith("credentials") and any(map(callable, attributes(value).values())):
            self.has_credentials_provider = True
            return "provider"

        if name.endswith("mounts") and type(value) is dict:
            # This is an httpx client's table of transports by URL pattern. Each proxy variable in
            # the environment adds an entry: None, or a transport with a ``_pool``. Proxies do not
            # affect the server's answers, so they must not affect the key.
            mounts = {
                url_pattern: transport
                for url_pattern, transport in value.items()
                if transport and not hasattr(transport, "_pool")
            }
            return self._describe_value(mounts)
        return self._describe_value(value)

    def _describe_value(self, value: Any) -> Any:
        """Convert a value in an API client to nested lists to hash; None for a pool, lock, etc."""
        cls: type = type(value)
        if cls is str:
            return secrets.masked(value, self._credential_variables, left_out=self.secrets)
        if cls in PRIMITIVES:
            return value
        if has_base(cls, _TRANSPORT_CLASSES):
            return None

        if derives_from(cls, "http.cookiejar:CookieJar"):
            cookies = _cookies_to_hash(value, self._function)
            return ["cookies", *sorted(cookies.items())]
        # An HTTP library may keep a value such as a parsed URL in a named tuple.
        if cls in (list, tuple) or (issubclass(cls, tuple) and _is_from_http_library(cls)):
            return ["items", *map(self._describe_value, value)]
        if _is_plain_mapping(cls):
            return self._describe_mapping(value)

        # The client's own helper objects, their methods, and the library's plain functions.
        if _is_part_of_client(value, self._client_class):
            return self._describe_part(value)
        if cls is MethodType and _is_part_of_client(value.__self__, self._client_class):
            return self._describe_value((value.__func__, value.__self__))
        if cls is FunctionType and not value.__closure__ and not is_user_code(value):
            return ["function", value.__module__, value.__qualname__]

        # Anything else, such as the user's hook, is hashed by the caller. Leave a placeholder.
        self.external_objects.append(value)
        return ["other"]

    def _describe_mapping(self, mapping: Any) -> list[Any]:
        """Describe a dict, or a mapping of headers or query parameters, whose keys may repeat."""
        pairs = mapping.multi_items() if hasattr(type(mapping), "multi_items") else mapping.items()
        return [
            [self._describe_value(name), self._describe_value(value)]
            for name, value in list(pairs)
            if not _is_software_header(name, value)
        ]


@lru_cache(MAX_CLASSES)
def _roles_of_possible_settings(cls: type, names: tuple[str, ...]) -> dict[str, AttributeRole]:
    """Return the purpose of each attribute of an API client, or of one of its helper objects.

    Options such as timeouts and proxies are left out, since they do not affect the answers.
    """
    # An attribute of a client that its library never mentions was added by the application.
    added_by_application = set(names) - names_in_library(cls) if may_be_client(cls) else set()

    roles = {}
    for name in names:
        if name in added_by_application:
            roles[name] = AttributeRole.STATE  # its meaning is unknown, so it has to be hashed
        elif _TRANSPORT_OPTION().search(name):
            continue
        elif _POOL_NAME().search(name):
            roles[name] = AttributeRole.IRRELEVANT  # connection pools never affect the answers
        else:
            role = cache_roles(cls, (name,)).get(name, AttributeRole.STATE)
            if role is AttributeRole.METADATA:
                # What a library adds to a finished client may well be a setting.
                role = AttributeRole.STATE
            roles[name] = role
    return roles


def _is_software_header(header: object, value: object) -> bool:
    """Return whether a header only tells which Python, libraries and codecs are installed."""
    is_text = type(header) is str and type(value) is str
    return is_text and bool(_SOFTWARE_HEADER().match(f"{header}: {value}"))


@lru_cache(MAX_CLASSES)
def _is_plain_mapping(cls: type) -> bool:
    """Return whether this mapping consists of its items alone, as headers do."""
    has_typical_name = cls.__name__.lower().endswith(("dict", "headers", "params"))
    has_known_origin = cls is dict or _is_from_http_library(cls) or cls.__name__ == "OrderedDict"
    return has_typical_name and has_known_origin and issubclass(cls, Mapping)


def _find_user_and_native_objects(value: Any, client_class: type, max_depth: int) -> list[Any]:
    """Search an API client's internal state for the user's objects, mocks and native objects.

    Internal state is left out of the cache key. But a mock transport or a user's hook inside it can
    change the server's answers, so those objects must be hashed.
    """
    cls: Any = type(value)
    if has_base(cls, _TRANSPORT_CLASSES):  # a lock, an event loop, an SSL context, etc.
        return []

    children = _children_to_search(value, client_class)
    if children is None:  # neither a container nor a part of the client, so the search ends here
        return [value] if _is_user_mock_or_native(value) else []

    if max_depth <= 0:
        return []

    found = []
    for child in children:
        if type(child) not in PRIMITIVES:
            found += _find_user_and_native_objects(child, client_class, max_depth - 1)
    return found


def _children_to_search(value: Any, client_class: type) -> list[Any] | None:
    """Return the values inside a container or a client's helper object; None for other objects."""
    cls: Any = type(value)
    if cls is dict:
        return list(islice(value.values(), MAX_OPTIONS))
    if cls in (list, tuple):
        return list(value[:MAX_OPTIONS])
    if not _is_part_of_client(value, client_class):
        return None

    refers_back_to_client = may_be_client(cls)
    return [] if refers_back_to_client else list(attributes(value).values())


def _is_user_mock_or_native(value: Any) -> bool:
    """Return whether an object is the user's own, a mock, or implemented by a C extension."""
    cls: Any = type(value)
    definition = value if cls is FunctionType else cls
    if is_user_code(definition) or package_of(cls) == "unittest":
        return True
    return module_of(native_base(cls)) not in _CONTAINER_MODULES


# --- cookies --------------------------------------------------------------------------------------


@contextmanager
def receiving_cookies(function: str) -> Iterator[None]:
    """Keep the cookies that servers set during this block out of a cached function's keys.

    Otherwise, each response could change the client, and with it the key of the next call. A login
    cookie is an exception, since it changes what the server answers.

    Args:
        function: The name of the running cached function. The keys of others are not affected.
    """
    scope = current_scope.get()
    jars = list(scope.jars.values()) if scope else []  # the cookie jars in the call's key
    watched_jars = [_JarInUse(jar, function) for jar in jars]
    _jars_in_use.extend(watched_jars)
    try:
        yield
    finally:
        for watched_jar in watched_jars:
            watched_jar.record_received_cookies()
            _jars_in_use.remove(watched_jar)


class _JarInUse:
    """An `http.cookiejar.CookieJar`, and what it held when a cached function began to run."""

    def __init__(self, jar: Any, function: str) -> None:
        self.jar = jar
        self.function = function
        with jar._cookies_lock:
            self._initial_cookies = set(jar)
            self._initial_values = _cookies_to_hash(jar, function)

    def record_received_cookies(self) -> None:
        """Remember the original value of each cookie that a server has set during the call."""
        with self.jar._cookies_lock:
            for cookie in set(self.jar) - self._initial_cookies:
                is_from_server = bool(cookie.domain)  # the program's own cookies have no domain
                is_login = re.fullmatch(secrets.LOGIN_COOKIE, cookie.name, re.I)
                if is_from_server and not is_login:
                    initial_value = self._initial_values.get(_cookie_id(cookie))
                    values_by_function = _values_before_receipt.setdefault(cookie, {})
                    values_by_function.setdefault(self.function, initial_value)


def _cookies_to_hash(jar: Any, function: str) -> dict[_CookieId, str]:
    """Return the cookies in a jar that belong in the key of the cached function ``function``.

    Say that the function sends a request, and the server's response updates a cookie. If we hashed
    the new value, each call would change the key of the next one. So a cookie that this function
    has received is hashed with the value that it had before.
    """
    # Register the jar, so that `receiving_cookies` watches it while the function runs.
    scope = current_scope.get()
    if scope:
        scope.jars[id(jar)] = jar

    with jar._cookies_lock:
        # Another thread may be running the function, and may have received cookies already.
        for running in list(_jars_in_use):
            if running.jar is jar and running.function == function:
                running.record_received_cookies()
                break

        values = {}
        for cookie in jar:
            # If this function has received the cookie, take the value that it had before.
            earlier_value_by_function = _values_before_receipt.get(cookie, {})
            value = earlier_value_by_function.get(function, cookie.value)
            if value is None:
                continue  # the cookie did not exist before the function received it
            if _ROUTING_COOKIE().fullmatch(cookie.name):
                continue  # a load balancer or a CDN has set it
            values[_cookie_id(cookie)] = value
        return values


def _cookie_id(cookie: Any) -> _CookieId:
    return cookie.domain, cookie.path, cookie.name
