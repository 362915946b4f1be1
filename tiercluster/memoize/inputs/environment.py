"""Decides which environment variables are inputs, and hashes them without their secrets."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from typing import Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.paths import os_path

ENVIRONMENT_ACCESSORS: Final = frozenset(("environ", "getenv"))

_LOGIN = lazy_pattern(r"@|(password|pwd|secret|token|key)=", re.I)
_BASE64 = lazy_pattern(r"(?=.*[a-z])(?=.*[A-Z])[A-Za-z\d+/]{20,}=*")
_CREDENTIALS_IN_URL = lazy_pattern(r"(?<=://)(?P<user>[^/:@]*):(?P<password>[^/@]*)@")
_ASSIGNMENT = lazy_pattern(r"\s*(?:export\s+)?(?P<name>\w+)\s*=(?P<value>.*)")
_SERVICE_VARIABLE = lazy_pattern(
    r"(?!.*(PROXY|OTEL_|METADATA))(\w+_)?((BASE|API|SERVER)_(URL|BASE|HOST|VERSION)|(?<=_)HOST"
    r"|ENDPOINT(_URL\w*)?|REGION(_NAME)?|CLOUD_(LOCATION|PROJECT)|(MODEL|DEPLOYMENT)(_NAME|_ID)?"
    r"|(CUSTOM|DEFAULT)_(HEADERS|QUERY)|(?<=_)(PROJECT|ORG|ORGANIZATION)(_ID)?)",
    re.I,
)
# These differ among shells and users, and have names that programs also use for other things.
_SESSION_VARIABLES = frozenset(
    (
        *("PATH", "HOME", "USER", "USERNAME", "LOGNAME", "HOSTNAME", "HOST", "NAME", "PWD"),
        *("SHELL", "TERM", "LANG", "LANGUAGE", "DISPLAY", "EDITOR", "MAIL", "TMP", "TEMP", "CI"),
        *("TMPDIR", "LINES", "COLUMNS", "_"),
        *("OS", "USERPROFILE", "COMPUTERNAME", "PROMPT", "PUBLIC"),
    )
)
# The standard library reads these for the user's code.
READ_BY_PYTHON: Final = lazy_pattern(
    r"HOME|PATH|TZ|LANG(UAGE)?|LC_\w+|COLUMNS|LINES|SSLKEYLOGFILE|REQUEST_METHOD|_?PYTHON\w+"
    r"|SOURCE_DATE_EPOCH|USERPROFILE|PATHEXT|ComSpec"
)
# `tempfile` reads these for the user's code, and a scheduler sets them anew for each job.
READ_BY_TEMPFILE: Final = ("TMPDIR", "TEMP", "TMP")


def may_be_credential(text: str) -> bool:
    """Return whether a string looks like an email address, a connection string or an API key."""
    return bool(_LOGIN().search(text) or _BASE64().fullmatch(text))


def value_digest(value: str | None) -> bytes:
    """Hash a variable's value, without the `password_in` it, which is an input of its own."""
    if value:
        value = _CREDENTIALS_IN_URL().sub(r"\g<user>:***@", value)
    return digest_of(value)


def password_in(value: str | None) -> str | None:
    """Return the passwords of the URLs in a variable's value, or None if it has none."""
    logins = _CREDENTIALS_IN_URL().finditer(value or "")
    return "@".join(login["password"] for login in logins) or None


def settings_digest(settings: Mapping[str, str]) -> bytes:
    """Hash the names and values of several environment variables."""
    return digest_of(sorted((name, value_digest(value)) for name, value in settings.items()))


def selects_service(name: str) -> bool:
    """Return whether an environment variable's name suggests an API endpoint, region or model."""
    return bool(_SERVICE_VARIABLE().fullmatch(name))


def may_be_setting(name: str) -> bool:
    """Return whether this name in a program probably means the environment variable.

    Names of the shell's session, such as ``PATH`` or ``USER``, often mean something else.
    """
    return name not in _SESSION_VARIABLES


def named_settings(identifiers: Collection[str], strings: Collection[str]) -> dict[str, str]:
    """Return the variables that some code may take from a copy of the whole environment.

    For example, ``APP_PORT`` is returned if the code has the string ``"APP_PORT"``, a field called
    ``app_port``, or the prefix ``"app_"``. Secrets are never returned.

    Args:
        identifiers: The names of the attributes and globals that the code reads.
        strings: The strings in the code and its variables.
    """
    prefixes = tuple(text.upper() for text in strings if text.endswith("_") and text[0].isalpha())

    settings = {}
    for name, value in os.environ.items():
        is_identifier = name in identifiers or name.lower() in identifiers
        is_mentioned = is_identifier or name in strings or name.startswith(prefixes)
        if is_mentioned and may_be_setting(name) and not is_secret(name, value):
            settings[name] = value
    return settings


def is_dotenv(path: str) -> bool:
    name = os_path.basename(path)
    return name.endswith(".env") or name.startswith(".env.")


def dotenv_digest(text: str) -> bytes:
    """Hash the text of a ``.env`` file without the values of its secrets."""
    described_lines: list[str | bytes] = []
    for line in text.splitlines():
        assignment = _ASSIGNMENT().fullmatch(line)
        if assignment and is_secret(assignment["name"], assignment["value"]):
            described_lines.append(assignment["name"])
        else:
            described_lines.append(value_digest(line))
    return digest_of(described_lines)


def dotenv_secrets(text: str) -> dict[str, str]:
    """Return the secrets that `dotenv_digest` leaves out, by name."""
    assignments = filter(None, map(_ASSIGNMENT().fullmatch, text.splitlines()))
    return {
        assignment["name"]: assignment["value"].strip(" \t'\"")
        for assignment in assignments
        if is_secret(assignment["name"], assignment["value"]) or password_in(assignment["value"])
    }
