"""Searches a pickled result for credentials, which would be exposed to every reader of the cache.

    anywhere              a client token, or the value of a secret environment variable
    in a dict or a pair   a credential's name, with a value in the form of a key or a header
    in an attribute       also any text under a name like ``password``, a URL or form with a login
    in a cookie           the ID of a session, if it was sent, or is kept to be sent

Data needs both name and form, because a vocabulary or a translation has the word "password", too.
"""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from tiercluster.common.credentials import PREFIX
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.hashing.secrets import (
    LOGIN_COOKIE,
    NOT_THE_SECRET,
    PAGE_TOKEN_NAME,
    is_secret,
)
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import attributes

from .pickling import Dump

MAX_NAME_CHARS: Final = 48
MAX_VALUE_CHARS: Final = 8192  # only this much of a value is searched
MAX_TOKENS: Final = 16  # with more different values, a name like "token" is a column of data

_PASSWORD_NAMES = (
    "password",
    "passwd",
    "passphrase",
    "api_key",
    "apikey",
    "secret_key",
    "access_key",
    "private_key",
    "client_secret",
    "secret_value",
    "api_token",
    "auth_token",
    "access_token",
    "refresh_token",
)
_HEADER_NAMES = ("authorization", "auth", "auth_header")
_KEY_NAMES = (*_PASSWORD_NAMES, *_HEADER_NAMES, "token", "secret", "hmac_key", "subscription_key")
_URL_NAMES = ("url", "uri", "dsn", "connection_string")
_CREDENTIAL_NAME_SUFFIXES = (*_KEY_NAMES, *_URL_NAMES, "cookie", "body")
# The last letters of all those names, which rule out most texts at little cost.
_NAME_ENDINGS = frozenset(
    ending
    for name in _CREDENTIAL_NAME_SUFFIXES
    for ending in (name[-3:], name[-3:].upper(), name[-3:].title())
)
# No set or dict may mix bytes with strings, since comparing them raises under ``python -bb``.
_BYTES_ENDINGS = frozenset(ending.encode() for ending in _NAME_ENDINGS)

_CLIENT_TOKEN = lazy_pattern(rf"{PREFIX}[\w-]{{80}}".encode())
_KEY_FORMAT = lazy_pattern(r"(?=.*\d|.*[a-z][A-Z])(?=.*[A-Za-z])[\w+][\w+/=.:~-]{15,}", re.ASCII)
_HEX_OR_UUID = lazy_pattern(r"(0x)?[\da-fA-F-]+")  # data sets call their hashes and UUIDs "token"
_AUTHORIZATION_VALUE = lazy_pattern(
    r"(?i:bearer|basic|token|bot|(api-?)?key) \S+$|\S+ (\w+=|\S*\d\S{8})"
)
_URL_WITH_LOGIN = lazy_pattern(
    r"://[^/:@]*:[^/@]+@|[?&;](api[_-]?key|access_token|password|pwd)=[^&;]", re.I
)
_ANY_PASSWORD_NAME = "|".join(_PASSWORD_NAMES)
_LOGIN_FORM = lazy_pattern(
    rf"([^\s&=]+=[^\s&]*&)*({_ANY_PASSWORD_NAME})=[^&\s]"  # URL-encoded
    rf'|{{.*"({_ANY_PASSWORD_NAME})": ?"[^"]',  # JSON
    re.I,
)
_SESSION_COOKIE = lazy_pattern(rf"(^|; ?){LOGIN_COOKIE}=[^;]{{16}}", re.I)
_STRONG_PASSWORD = lazy_pattern(r"(?=.*\d)(?=.*[A-Za-z])(?=.*[^a-z\d_./-])[^\s/.~]\S{11,}")
_ALPHANUMERIC_RUN = lazy_pattern(r"[A-Za-z\d]{12,}")
_CAMEL_CASE = lazy_pattern(r"([A-Z]?[a-z]++)([A-Z][a-z]++)*\d*")  # as in ``getElementsByTagName``
_BUILT_IN_TYPES = frozenset((str, bytes, tuple, list, dict))


def find_credential(dump: Dump) -> str | None:
    """Describe a credential in a pickle for an error message, without its value; None if none."""
    # Searching for the prefix of a client's token is much quicker than matching its pattern.
    if PREFIX.encode() in dump.stream and _CLIENT_TOKEN().search(dump.stream):
        return "the credentials of a tiercluster client"

    for name, value in os.environ.items():
        if _is_secret_variable(name, value) and os.fsencode(value) in dump.stream:
            return f"the value of ${name}"

    if _has_session_in_jar(dump):
        return "the cookie of a session"

    # Look for a credential under a dict key, and then in an attribute.
    suspicious_names = _find_suspicious_names(dump.texts)
    if not suspicious_names:
        return None
    key = _find_credential_in_containers(dump.objects, suspicious_names)
    credential_name = key or _find_credential_attribute(dump.objects, suspicious_names)
    if credential_name is not None:
        return f"a credential under the name {credential_name!r}"
    return None


def _is_secret_variable(name: str, value: str) -> bool:
    """Return whether an environment variable is a secret distinctive enough to search for.

    A password like "postgres" is not, since a result may hold that word for other reasons.
    """
    if _URL_WITH_LOGIN().search(value):
        return True

    is_distinctive = _KEY_FORMAT().fullmatch(value) or _STRONG_PASSWORD().fullmatch(value)
    if not is_distinctive or name.endswith(NOT_THE_SECRET):
        return False
    # The variable may only name a file with credentials.
    return is_secret(name, value) and not os_path.exists(value)


def _has_session_in_jar(dump: Dump) -> bool:
    """Return whether a pickle holds a session cookie in a cookie jar."""
    cookiejar = sys.modules.get("http.cookiejar")
    if cookiejar is None or "http" not in dump.packages:
        return False

    # The cookies that a response sets are harmless: many public pages give each visitor a session.
    if b"set-cookie" in dump.stream:
        return False

    cookies = (item for item in dump.objects if type(item) is cookiejar.Cookie)
    return any(_SESSION_COOKIE().match(f"{cookie.name}={cookie.value}") for cookie in cookies)


def _find_suspicious_names(texts: Sequence[str | bytes]) -> dict[str, str]:
    """Return the texts that may name a credential, each with its spelling in snake case.

    An example is ``{"X-Api-Key": "x_api_key"}``. Bytes are decoded.
    """
    # Hot path: a pickle may have millions of strings, and their last letters rule out most of them.
    candidates = {
        _as_text(text)
        for text in texts
        if text[-3:] in (_BYTES_ENDINGS if type(text) is bytes else _NAME_ENDINGS)
        and len(text) <= MAX_NAME_CHARS
    }
    spellings = {text: text.lower().replace("-", "_") for text in candidates}
    return {text: name for text, name in spellings.items() if _is_credential_name(name)}


def _is_credential_name(name: str) -> bool:
    """Return whether a snake-case name is like "api_key", but not like "next_page_token"."""
    is_page_token = PAGE_TOKEN_NAME().search(name)
    return name.isidentifier() and name.endswith(_CREDENTIAL_NAME_SUFFIXES) and not is_page_token


def _find_credential_in_containers(
    objects: Sequence[Any], suspicious_names: Mapping[str, str]
) -> str | None:
    """Return a key, such as "api_key", whose value in a dict or a pair looks like a credential.

    Args:
        objects: All objects in a pickle.
        suspicious_names: The keys to look for, each with its spelling in snake case.
    """
    keys = {key for key, name in suspicious_names.items() if name.endswith((*_KEY_NAMES, "cookie"))}
    ambiguous_keys = {key for key in keys if _is_ambiguous_name(suspicious_names[key])}

    values_by_ambiguous_key = defaultdict[str, set[str]](set)
    for key, value in _find_entries(objects, keys):
        if key in ambiguous_keys:
            values_by_ambiguous_key[key].add(_as_text(value))
        elif _looks_like_credential(suspicious_names[key], _as_text(value)):
            return key

    for key, values in values_by_ambiguous_key.items():
        is_column_of_data = len(values) > MAX_TOKENS  # such as a tokenizer's output
        if not is_column_of_data and any(_is_random_token(value) for value in values):
            return key
    return None


def _is_ambiguous_name(name: str) -> bool:
    """Return whether a name may stand for data too, so that its values must be judged together.

    A name such as "api_token" clearly means a secret. But "token" may hold the words of a text.
    """
    return name.endswith("token") and not name.endswith(_PASSWORD_NAMES)


def _find_entries(objects: Sequence[Any], keys: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yield each of these keys with its value, from the dicts and pairs among the objects."""
    if not keys:
        return

    for item in objects:
        cls = type(item)
        if cls is tuple or cls is list:
            # Besides ``(name, value)``, an HTTP header may be ``(name, lowercase_name, value)``.
            is_pair_or_header = 2 <= len(item) <= 3 and type(item[0]) in (str, bytes)
            if is_pair_or_header and _as_text(item[0]) in keys:
                yield _as_text(item[0]), item[-1]  # the name and the value
        elif cls is not str and issubclass(cls, dict):  # The first test only saves time.
            # Call the methods of `dict` itself, since a subclass may override them.
            for key, value in dict.items(item):
                name = _as_text(key) if type(key) is bytes else key
                if name in keys:
                    yield name, value


def _looks_like_credential(name: str, value: str) -> bool:
    """Return whether a value has the format that a credential of this name would have."""
    if name.endswith(_HEADER_NAMES) and _AUTHORIZATION_VALUE().match(value):
        return True
    if name == "cookie":
        return bool(_SESSION_COOKIE().search(value))
    return name.endswith(_KEY_NAMES) and bool(_KEY_FORMAT().fullmatch(value))


def _is_random_token(value: str) -> bool:
    """Return whether a string looks like an access token, unlike a word, a name or a date.

    A tokenizer's output is also called "token", and must not be taken for a credential.
    """
    if not _KEY_FORMAT().fullmatch(value) or _HEX_OR_UUID().fullmatch(value):
        return False

    # A token has a long run of letters and digits that is not made of words.
    long_runs = _ALPHANUMERIC_RUN().findall(value)
    return any(not _CAMEL_CASE().fullmatch(run) for run in long_runs)


def _find_credential_attribute(
    objects: Sequence[Any], suspicious_names: Mapping[str, str]
) -> str | None:
    """Return the name of an object's attribute that holds a credential and has been pickled.

    Args:
        objects: All objects in a pickle.
        suspicious_names: The attribute names to look for, each with its spelling in snake case.
    """
    credential_ids_by_name = defaultdict[str, set[int]](set)
    for item in objects:
        if type(item) in _BUILT_IN_TYPES or issubclass(type(item), type):
            continue  # Plain values have no attributes, and a class is pickled only by its name.

        for name, value in attributes(item).items():
            if name in suspicious_names and _is_credential_attribute(suspicious_names[name], value):
                credential_ids_by_name[name].add(id(value))

    # A class may leave its credential out of the pickle, as by ``__getstate__``. A pickled object's
    # state is a dict, so report the credential only if one of the pickled dicts holds it.
    for name, value in _find_entries(objects, set(credential_ids_by_name)):
        if id(value) in credential_ids_by_name[name]:
            return str(name)
    return None


def _is_credential_attribute(name: str, value: object) -> bool:
    """Return whether an object's attribute, such as ``password`` or ``url``, holds a credential."""
    if name == "body":  # of an HTTP request
        return bool(_LOGIN_FORM().match(_as_text(value)))
    if name.endswith(_URL_NAMES):
        return bool(_URL_WITH_LOGIN().search(_as_text(value)))
    if name.endswith(_HEADER_NAMES):  # such as ``auth=("user", "password")``
        return type(value) is tuple and [type(part) for part in value] == [str, str]
    return name.endswith(_PASSWORD_NAMES) and bool(_as_text(value))


def _as_text(value: object) -> str:
    """Return the beginning of a str or bytes value as text; empty for any other value."""
    if type(value) is bytes:
        return value[:MAX_VALUE_CHARS].decode("latin-1")
    return value[:MAX_VALUE_CHARS] if type(value) is str else ""
