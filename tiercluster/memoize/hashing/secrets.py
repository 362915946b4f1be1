"""Recognizes secrets, and decides which of them a key may leave out.

The credential of the *program* must not count, or a rotation would discard all results. The
credential of one of its *users* must count, or that user would get the results of another. A
credential is the program's if it comes from an environment variable, whose name then counts in
its place. If a process puts further values into the same variable, those count themselves.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import MAX_CLASSES

MAX_VARIABLES: Final = 1024  # whose first credential is remembered; in others, all values count
MIN_RANDOM_CHARS: Final = 20  # a shorter credential is treated as guessable
MIN_EMBEDDED_CHARS: Final = 8  # a shorter secret may occur within other text by chance
MIN_KEY_CHARS: Final = 16  # letters and digits in a row; with fewer, S3_KEY holds no secret

_SECRET_NAME = lazy_pattern(
    r"PASS(WORD|WD|PHRASE)|SECRET|CREDENTIAL|(API|ACCESS|PRIVATE|LICEN[CS]E|HMAC)_?KEY"
    r"|(TOKEN|(^|_)(PASS|PAT|JWT|AUTH|COOKIE))(_\d+)?$",
    re.I,
)
_SPECIAL_TOKEN = lazy_pattern(r"(^|_)(MAX|MIN|PAD|[BE]OS|UNK|SEP|STOP)_TOKEN$", re.I)
_RANDOM = lazy_pattern(rf"[A-Za-z\d]{{{MIN_KEY_CHARS}}}")
_SETTING = lazy_pattern(r"\d{1,2}(\.\d+)?|true|false|yes|no|on|off", re.I)  # as of USE_AUTH
CURSOR = lazy_pattern("(page|pagination|next|continuation|resumption|sync)_?token$")
NOT_THE_SECRET = ("_NAME", "_ID", "_ARN", "_FILE", "_PATH", "_DIR", "_URL")  # as in SECRET_NAME
LOGIN_COOKIE: Final = r"(?![^=]*[cx]srf)[^=;]*((sess|auth|token|jwt|login)[^=;]*|sid)"  # its name
_AMBIGUOUS_NAME = lazy_pattern(r"(?<!API_)(?<!API)(?<!ACCESS_)(?<!SECRET_)(KEY|TOKEN|AUTH)$", re.I)
_WORDS = lazy_pattern(r"[A-Za-z_-]+|\d+")
_UNBROKEN = lazy_pattern(r"[A-Za-z\d+/]{12,}")
_GENERATED = lazy_pattern(r"(?=.*\d)(\d*\D){2}|.{30}")  # mixes digits with letters, or is very long
_ISSUED = lazy_pattern(rf"(?=.*[\d_-])[\w+=-]{{{MIN_KEY_CHARS},}}|[\w+/=.-]{{100,}}")

_firsts: dict[str, str] = {}  # the first credential in each environment variable


def is_secret(name: str, value: str | None) -> bool:
    """Return whether a named value looks like a credential.

    A variable that is not set is no credential: the function may have used a fallback instead.
    """
    if not value or _SETTING().fullmatch(value):
        return False
    if name.upper().endswith("KEY") and _RANDOM().search(value) and not value.islower():
        return True
    return bool(_SECRET_NAME().search(name)) and not _SPECIAL_TOKEN().search(name)


@lru_cache(MAX_CLASSES)
def may_hold_secret(name: object) -> bool:
    """Return whether an attribute of this name is a usual place for a credential."""
    if type(name) is not str or name.upper().endswith(NOT_THE_SECRET) or CURSOR().search(name):
        return False
    return name.endswith(("key", "headers")) or bool(_SECRET_NAME().search(name))


def is_random(name: str, value: str) -> bool:
    """Return whether a named credential looks machine-generated, and too long to guess."""
    if len(value) < MIN_RANDOM_CHARS or "PASS" in name.upper():  # people choose passwords
        return False
    return any(map(_GENERATED().match, _UNBROKEN().findall(value)))


def is_first(variable: str, credential: str) -> bool:
    """Return whether this is the first credential that this process has seen in a variable."""
    if len(_firsts) < MAX_VARIABLES:
        _firsts.setdefault(variable, credential)
    return _firsts.get(variable) == credential


def of_environment() -> Mapping[str, str]:
    """Return the name of each environment variable that holds a credential, by its value."""
    return _credentials_among(_undecoded_variables())


def reveals_secret(text: str) -> bool:
    """Return whether a text contains the value of a secret environment variable."""
    for secret in _secrets_among(_undecoded_variables()).values():
        if secret == text or (len(secret) >= MIN_EMBEDDED_CHARS and secret in text):
            return True
    return False


def _undecoded_variables() -> tuple[tuple[Any, Any], ...]:
    # Decoding all variables for each key would take longer than a hit.
    return tuple(getattr(os.environ, "_data", os.environ).items())


@lru_cache(1)
def _secrets_among(variables: tuple[tuple[Any, Any], ...]) -> Mapping[str, str]:
    decoded = ((os.fsdecode(name), os.fsdecode(value)) for name, value in variables)
    return {name: value for name, value in decoded if is_secret(name, value)}


@lru_cache(1)
def _credentials_among(variables: tuple[tuple[Any, Any], ...]) -> Mapping[str, str]:
    decoded = sorted(_secrets_among(variables).items())
    # If two variables hold the same value, the one with the clearer name comes last, and wins.
    decoded.sort(key=lambda variable: not _AMBIGUOUS_NAME().search(variable[0]))
    return {value: name for name, value in decoded if _is_unmistakable(name, value)}


def _is_unmistakable(name: str, value: str) -> bool:
    """Return whether the value of a secret variable can mean nothing else in a program."""
    if not may_hold_secret(name.lower().replace("key_id", "key")):
        return False
    if _AMBIGUOUS_NAME().search(name):  # such as SORT_KEY or MASK_TOKEN
        return bool(_ISSUED().fullmatch(value)) and is_random(name, value)
    is_prefixed_key = name.upper().endswith("KEY") and not value.isalnum()  # such as ``sk-test``
    is_word = len(value) < MIN_KEY_CHARS and _WORDS().fullmatch(value) and not is_prefixed_key
    return not is_word and not os_path.exists(value)


def masked(text: str, variables: Mapping[str, str], left_out: dict[str, str]) -> str:
    """Replace a credential of the program by the name of its environment variable.

    Args:
        text: Any string. A credential is found if it is the last word, as in ``Bearer ...``.
        variables: The result of `of_environment`.
        left_out: Receives the credential, under the name of its variable.
    """
    scheme, space, secret = text.rpartition(" ")
    name = variables.get(secret)
    if name is None or not is_first(name, secret):
        return text
    left_out[name] = secret
    return f"{scheme}{space}\0secret {name}"


def masked_attributes(held: dict[str, Any], left_out: dict[str, str]) -> dict[str, Any]:
    """Apply `masked` to the attributes that `may_hold_secret`, and to the headers in them."""
    variables = of_environment()

    def mask(value: Any) -> Any:
        return masked(value, variables, left_out) if type(value) is str else value

    found = dict(held)
    for name in filter(may_hold_secret, held):
        value = held[name]
        found[name] = mask(value)
        if type(value) is dict and any(mask(item) is not item for item in value.values()):
            found[name] = {header: mask(item) for header, item in value.items()}
    return found
