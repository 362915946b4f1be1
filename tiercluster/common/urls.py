"""Removes the secrets from a URL before a message shows it."""

from __future__ import annotations

import re

HIDDEN = "***"


def redact(url: str) -> str:
    """Hide the user name, password and query of a URL. Text without ``://`` is unchanged.

    The URL is not parsed by the standard, because people leave "/", "?" and "@" in passwords
    unescaped. Everything before the last "@" and after the first "?" or "#" is hidden.
    """
    scheme, separator, rest = url.partition("://")
    start = rest.rfind("@") + 1
    end = len(re.split("[?#]", rest)[0])
    login = f"{HIDDEN}@" if start else ""
    query = f"?{HIDDEN}" if end < len(rest) else ""
    return scheme + separator + login + rest[start:end] + query


def redact_all(text: str) -> str:
    """Apply `redact` to each URL in a message."""
    return re.sub(r"://\S+", lambda found: redact(found[0]), text)
