"""Tells URLs from paths, and removes their secrets before a message shows them."""

from __future__ import annotations

import os
import re

HIDDEN = "***"


def refuse_url(path: str | os.PathLike[str], remedy: str = "pass a path on this machine") -> None:
    """Raise ValueError if a path is a URL, which would make a directory named ``s3:`` or so."""
    # `Path` keeps only one of the two slashes. A single letter is a drive on Windows.
    if url := re.match(r"([A-Za-z][A-Za-z0-9+.:-]+):[/\\]", os.fsdecode(path)):
        raise ValueError(f"{url[1]}://... is a URL: {remedy}")


def redact(url: str) -> str:
    """Hide the user name, password and query of a URL. Text without ``://`` is unchanged.

    The URL is not parsed by the standard, because people leave "/", "?" and "@" in passwords
    unescaped. Everything before the last "@" and after the first "?" or "#" is hidden.
    """
    scheme, separator, rest = url.partition("://")
    visible_start = rest.rfind("@") + 1
    query_mark = re.search("[?#]", rest)
    visible_end = query_mark.start() if query_mark else len(rest)

    login = f"{HIDDEN}@" if "@" in rest else ""
    query = f"?{HIDDEN}" if query_mark else ""
    return scheme + separator + login + rest[visible_start:visible_end] + query


def redact_all(text: str) -> str:
    """Apply `redact` to each URL in a message."""
    return re.sub(r"://\S+", lambda found: redact(found[0]), text)
