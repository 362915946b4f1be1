"""Finds the credentials in a pickled result, which every reader of the cache could export.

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
from tiercluster.memoize.hashing.secrets import CURSOR, LOGIN_COOKIE, NOT_THE_SECRET, is_secret
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import attributes

from .pickling import Dump

MAX_NAME_CHARS: Final = 48
MAX_VALUE_CHARS: Final = 8192  # only this much of a value is searched
MAX_TOKENS: Final = 16  # with more different values, a name like "token" is a column of data

_PASSWORDS = (
    *("password", "passwd", "passphrase", "api_key", "apikey", "secret_key", "access_key"),
    *("private_key", "client_secret", "secret_value", "api_token", "auth_token", "access_token"),
    "refresh_token",
)
_HEADERS = ("authorization", "auth", "auth_header")
_KEYS = (*_PASSWORDS, *_HEADERS, "token", "secret", "hmac_key", "subscription_key")
_URLS = ("url", "uri", "dsn", "connection_string")
_NAMES = (*_KEYS, *_URLS, "cookie", "body")
# The last letters of all those names, which rule out most texts at little cost.
_ENDINGS = frozenset(
    ending
    for name in _NAMES
    for text in (name[-3:], name[-3:].upper(), name[-3:].title())
    for ending in (text, text.encode())
)

_LINE = lazy_pattern(rf"{PREFIX}[\w-]{{80}}".encode())
_KEY = lazy_pattern(r"(?=.*\d|.*[a-z][A-Z])(?=.*[A-Za-z])[\w+][\w+/=.:~-]{15,}", re.ASCII)
_IDENTIFIER = lazy_pattern(r"(0x)?[\da-fA-F-]+")  # data sets call their hashes and UUIDs "token"
_HEADER = lazy_pattern(r"(?i:bearer|basic|token|bot|(api-?)?key) \S+$|\S+ (\w+=|\S*\d\S{8})")
_LOGIN = lazy_pattern(
    r"://[^/:@]*:[^/@]+@|[?&;](api[_-]?key|access_token|password|pwd)=[^&;]", re.I
)
_LOGIN_FORM = lazy_pattern(
    rf'([^\s&=]+=[^\s&]*&)*({"|".join(_PASSWORDS)})=[^&\s]|{{.*"({"|".join(_PASSWORDS)})": ?"[^"]',
    re.I,
)
_SESSION_COOKIE = lazy_pattern(rf"(^|; ?){LOGIN_COOKIE}=[^;]{{16}}", re.I)
_STRONG_PASSWORD = lazy_pattern(r"(?=.*\d)(?=.*[A-Za-z])(?=.*[^a-z\d_./-])[^\s/.~]\S{11,}")
_LONG_RUN = lazy_pattern(r"[A-Za-z\d]{12,}")
_WORDS = lazy_pattern(r"([A-Z]?[a-z]++)([A-Z][a-z]++)*\d*")  # as in ``getElementsByTagName``
_PLAIN = frozenset((str, bytes, tuple, list, dict))


def credential_in(dump: Dump) -> str:
    """Describe a credential in the pickle, without its value; empty if there is none."""
    if PREFIX.encode() in dump.stream and _LINE().search(dump.stream):
        return "the credentials of a tiercluster client"
    for name, value in os.environ.items():
        if _is_secret_variable(name, value) and os.fsencode(value) in dump.stream:
            return f"the value of ${name}"
    if _has_session_in_jar(dump):
        return "the cookie of a session"
    name = _named_credential(dump)
    return name and f"a credential under the name {name!r}"


def _is_secret_variable(name: str, value: str) -> bool:
    """Return whether an environment variable is a secret distinctive enough to search for.

    A password like "postgres" is not, since a result may hold that word for other reasons.
    """
    if _LOGIN().search(value):
        return True
    is_distinctive = _KEY().fullmatch(value) or _STRONG_PASSWORD().fullmatch(value)
    if not is_distinctive or name.endswith(NOT_THE_SECRET):
        return False
    return is_secret(name, value) and not os_path.exists(value)


def _has_session_in_jar(dump: Dump) -> bool:
    """Return whether the pickle holds a session cookie in a cookie jar.

    The jar of a response is ignored: many public pages give each visitor a session.
    """
    jars = sys.modules.get("http.cookiejar")
    if jars is None or "http" not in dump.packages or b"set-cookie" in dump.stream:
        return False
    cookies = (item for item in dump.objects if type(item) is jars.Cookie)
    return any(_SESSION_COOKIE().match(f"{cookie.name}={cookie.value}") for cookie in cookies)


def _named_credential(dump: Dump) -> str:
    """Return the dict key or attribute name under which a pickle holds a credential, if any."""
    likely = {text for text in dump.texts if text[-3:] in _ENDINGS and len(text) <= MAX_NAME_CHARS}
    names = {text: name for text in likely if (name := _credential_name(text))}
    if not names:
        return ""
    tokens = defaultdict[str, set[str]](set)
    keys = {text for text, name in names.items() if name.endswith((*_KEYS, "cookie"))}
    for text, value in _entries(dump.objects, keys):
        if names[text].endswith("token") and not names[text].endswith(_PASSWORDS):
            tokens[_text(text)].add(_text(value))
        elif _has_form_of_credential(names[text], _text(value)):
            return _text(text)
    for name, values in tokens.items():
        if len(values) <= MAX_TOKENS and any(map(_is_random_token, values)):
            return name
    return _credential_attribute(dump.objects, names)


def _credential_name(text: str | bytes) -> str:
    """Return a name in lower case with underscores if it suggests a credential; else empty."""
    name = _text(text).lower().replace("-", "_")
    is_listed = name.isidentifier() and name.endswith(_NAMES)
    return name if is_listed and not CURSOR().search(name) else ""


def _entries(objects: Sequence[Any], names: Collection[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield each of these names with its value, from the dicts and pairs among the objects.

    A header may have two spellings of its name before the value.
    """
    if not names:
        return
    for item in objects:
        kind = type(item)
        if kind is tuple or kind is list:
            if 2 <= len(item) <= 3 and type(item[0]) in (str, bytes) and item[0] in names:
                yield item[0], item[-1]
        elif kind is not str and issubclass(kind, dict):
            for name in dict.keys(item) & names:
                yield name, dict.get(item, name)


def _has_form_of_credential(name: str, value: str) -> bool:
    if name.endswith(_HEADERS) and _HEADER().match(value):
        return True
    if name == "cookie":
        return bool(_SESSION_COOKIE().search(value))
    return name.endswith(_KEYS) and bool(_KEY().fullmatch(value))


def _is_random_token(value: str) -> bool:
    """Return whether a string looks like an access token, unlike a word, a name or a date.

    A tokenizer's output is also called "token", and must not be taken for a credential.
    """
    if not _KEY().fullmatch(value) or _IDENTIFIER().fullmatch(value):
        return False
    return not all(map(_WORDS().fullmatch, _LONG_RUN().findall(value)))


def _is_credential_as_attribute(name: str, value: object) -> bool:
    if name == "body":
        return bool(_LOGIN_FORM().match(_text(value)))
    if name.endswith(_URLS):
        return bool(_LOGIN().search(_text(value)))
    if name.endswith(_HEADERS):  # a user and a password
        return type(value) is tuple and [*map(type, value)] == [str, str]
    return name.endswith(_PASSWORDS) and bool(_text(value))


def _credential_attribute(objects: Sequence[Any], names: Mapping[Any, str]) -> str:
    """Return the name of an attribute that is a credential, unless its class has left it out."""
    suspects = {
        (text, id(value))
        for item in objects
        if type(item) not in _PLAIN and not issubclass(type(item), type)
        for text, value in attributes(item).items()
        if text in names and _is_credential_as_attribute(names[text], value)
    }
    pickled = _entries(objects, {text for text, _ in suspects})
    return next((text for text, value in pickled if (text, id(value)) in suspects), "")


def _text(value: object) -> str:
    if type(value) is bytes:
        return value[:MAX_VALUE_CHARS].decode("latin-1")
    return value[:MAX_VALUE_CHARS] if type(value) is str else ""
