"""Recognizes passwords and API keys, and decides which of them a cache key may leave out.

The credential of the *program* must be left out, or rotating it would discard all results. The
credential of one of its *users* must be hashed, or that user would get the results of another. A
credential is the program's if it comes from an environment variable, whose name is then hashed in
its place. If a process puts further values into the same variable, those are hashed themselves.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import MAX_CLASSES

MAX_VARIABLES: Final = 1024  # the most variables whose first credential is remembered
MIN_RANDOM_CHARS: Final = 20  # a shorter credential is treated as guessable
MIN_EMBEDDED_CHARS: Final = 8  # a shorter secret may occur within other text by chance
MIN_KEY_CHARS: Final = 16  # letters and digits in a row; with fewer, S3_KEY holds no secret

# Patterns for names.
_SECRET_NAME = lazy_pattern(
    r"PASS(WORD|WD|PHRASE)|SECRET|CREDENTIAL|(API|ACCESS|PRIVATE|LICEN[CS]E|HMAC)_?KEY"
    r"|(TOKEN|(^|_)(PASS|PAT|JWT|AUTH|COOKIE))(_\d+)?$",
    re.I,
)
_TOKENIZER_SETTING = lazy_pattern(r"(^|_)(MAX|MIN|PAD|[BE]OS|UNK|SEP|STOP)_TOKEN$", re.I)
_AMBIGUOUS_NAME = lazy_pattern(r"(?<!API_)(?<!API)(?<!ACCESS_)(?<!SECRET_)(KEY|TOKEN|AUTH)$", re.I)
PAGE_TOKEN_NAME = lazy_pattern("(page|pagination|next|continuation|resumption|sync)_?token$")
NOT_THE_SECRET = ("_NAME", "_ID", "_ARN", "_FILE", "_PATH", "_DIR", "_URL")  # as in SECRET_NAME
LOGIN_COOKIE: Final = r"(?![^=]*[cx]srf)[^=;]*((sess|auth|token|jwt|login)[^=;]*|sid)"

# Patterns for values.
_LONG_ALPHANUMERIC = lazy_pattern(rf"[A-Za-z\d]{{{MIN_KEY_CHARS}}}")
_FLAG_OR_NUMBER = lazy_pattern(r"\d{1,2}(\.\d+)?|true|false|yes|no|on|off", re.I)  # for USE_AUTH
_WORDS_OR_NUMBER = lazy_pattern(r"[A-Za-z_-]+|\d+")
_BASE64_RUN = lazy_pattern(r"[A-Za-z\d+/]{12,}")
_GENERATED = lazy_pattern(r"(?=.*\d)(\d*\D){2}|.{30}")  # mixes digits with letters, or is very long
_ISSUED_TOKEN = lazy_pattern(rf"(?=.*[\d_-])[\w+=-]{{{MIN_KEY_CHARS},}}|[\w+/=.-]{{100,}}")

_RawEnvironment = tuple[tuple[Any, Any], ...]  # pairs of name and value, possibly as bytes

_firsts: dict[str, str] = {}  # the first credential in each environment variable


def is_secret(name: str, value: str | None) -> bool:
    """Return whether a named value, such as an environment variable, looks like a credential."""
    # If the variable is not set, the function may have used a fallback, which affects its result.
    if not value or _FLAG_OR_NUMBER().fullmatch(value):
        return False

    # A name such as STRIPE_KEY is ambiguous, so the value has to look like a generated key.
    if name.upper().endswith("KEY") and _LONG_ALPHANUMERIC().search(value) and not value.islower():
        return True
    return bool(_SECRET_NAME().search(name)) and not _TOKENIZER_SETTING().search(name)


@lru_cache(MAX_CLASSES)
def may_hold_secret(name: object) -> bool:
    """Return whether an attribute of this name is a usual place for a credential."""
    if type(name) is not str:
        return False
    if name.upper().endswith(NOT_THE_SECRET) or PAGE_TOKEN_NAME().search(name):
        return False  # such as ``secret_name`` or ``next_token``
    return name.endswith(("key", "headers")) or bool(_SECRET_NAME().search(name))


def is_random(name: str, value: str) -> bool:
    """Return whether a named credential looks machine-generated, and too long to guess."""
    if len(value) < MIN_RANDOM_CHARS or "PASS" in name.upper():  # people choose passwords
        return False
    return any(_GENERATED().match(run) for run in _BASE64_RUN().findall(value))


def is_first(variable: str, credential: str) -> bool:
    """Return whether this is the first credential that this process has seen in a variable."""
    if len(_firsts) < MAX_VARIABLES:
        _firsts.setdefault(variable, credential)
    return _firsts.get(variable) == credential


def credential_variables() -> Mapping[str, str]:
    """Return the name of each environment variable that holds a credential, by its value."""
    return _variable_names_by_credential(tuple(raw_environment().items()))


def reveals_secret(text: str) -> bool:
    """Return whether a text contains the value of a secret environment variable."""
    for secret in _secret_variables(tuple(raw_environment().items())).values():
        if secret == text or (len(secret) >= MIN_EMBEDDED_CHARS and secret in text):
            return True
    return False


def raw_environment() -> Mapping[Any, Any]:
    """Return a live view of the environment, whose names and values may be undecoded bytes."""
    # Hot path: decoding all variables for each key would take longer than a cache hit.
    return getattr(os.environ, "_data", os.environ)


@lru_cache(1)
def _secret_variables(environment: _RawEnvironment) -> Mapping[str, str]:
    decoded = ((os.fsdecode(name), os.fsdecode(value)) for name, value in environment)
    return {name: value for name, value in decoded if is_secret(name, value)}


@lru_cache(1)
def _variable_names_by_credential(environment: _RawEnvironment) -> Mapping[str, str]:
    secrets = _secret_variables(environment)
    # If two variables hold the same value, the one with the clearer name comes last, and wins.
    names = sorted(secrets, key=lambda name: (not _AMBIGUOUS_NAME().search(name), name))
    return {secrets[name]: name for name in names if _is_surely_credential(name, secrets[name])}


def _is_surely_credential(name: str, value: str) -> bool:
    """Return whether an environment variable holds a credential that cannot be ordinary data.

    Such a value is left out of cache keys wherever it occurs. That would be wrong for a password
    such as "postgres", because the same word may also be a table's name.
    """
    # Treat a name such as AWS_ACCESS_KEY_ID like that of the key itself.
    if not may_hold_secret(name.lower().replace("key_id", "key")):
        return False

    # A variable such as SORT_KEY or MASK_TOKEN may hold data, so its value must look like a token.
    if _AMBIGUOUS_NAME().search(name):
        return bool(_ISSUED_TOKEN().fullmatch(value)) and is_random(name, value)

    # A short word or number may be data too, unless it is an API key such as "sk-test".
    looks_like_api_key = name.upper().endswith("KEY") and not value.isalnum()
    is_short_word = len(value) < MIN_KEY_CHARS and bool(_WORDS_OR_NUMBER().fullmatch(value))
    if is_short_word and not looks_like_api_key:
        return False

    is_path_of_credentials = os_path.exists(value)
    return not is_path_of_credentials


def masked(text: str, variables: Mapping[str, str], left_out: dict[str, str]) -> str:
    """Replace a credential in a text by the name of the environment variable that it comes from.

    Args:
        text: Any string. A credential is found if it is the last word, as in "Bearer <token>".
        variables: The names of environment variables, by the credential that they hold.
        left_out: The credential is added to this dict, under the name of its variable.
    """
    prefix, space, last_word = text.rpartition(" ")
    name = variables.get(last_word)

    # Mask only the first value that the variable has had. A program that changes the variable may
    # be switching among its users' accounts, which must not share results.
    if name is None or not is_first(name, last_word):
        return text

    left_out[name] = last_word
    return f"{prefix}{space}\0secret {name}"


def masked_attributes(attrs: dict[str, Any], left_out: dict[str, str]) -> dict[str, Any]:
    """Return a copy of an object's attributes, in which the program's credentials are masked.

    Only attributes such as ``api_key`` and ``headers`` are examined. The credentials that were
    masked are added to ``left_out``.
    """
    variables = credential_variables()

    def mask(value: Any) -> Any:
        return masked(value, variables, left_out) if type(value) is str else value

    result = dict(attrs)
    for name, value in attrs.items():
        if may_hold_secret(name):
            result[name] = _masked_dict(value, mask) if type(value) is dict else mask(value)
    return result


def _masked_dict(headers: dict[Any, Any], mask: Callable[[Any], Any]) -> dict[Any, Any]:
    """Apply ``mask`` to a dict's values. Return the dict itself if that changes nothing.

    The hash records whether the same dict occurs twice in a value, which a copy would hide.
    """
    holds_credential = any(mask(item) is not item for item in headers.values())
    if not holds_credential:
        return headers
    return {header: mask(item) for header, item in headers.items()}
