"""Asks a web server for the version of a URL's content, without downloading the content."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime
from email.message import Message
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import (
    HTTPBasicAuthHandler,
    HTTPPasswordMgrWithPriorAuth,
    Request,
    build_opener,
    urlopen,
)

TIMEOUT_S: Final = 10.0
RECENT_S: Final = 2.0  # content may change again within this time, and keep its Last-Modified

# An ETag of this form is a hash of the content, as in S3. nginx and Apache use the time and size.
_CONTENT_HASH = re.compile(r"[0-9A-Za-z+/]{27}")
_SIGNED_QUERY = re.compile(r"(?i)(sig|signature|token|jwt|expires)=")


class UnknownVersion(Exception):
    """A server has not told the version of its content. The message says why, without the URL."""


def fetch_version(url: str) -> str:
    """Return a text that changes whenever the content of a URL does. This blocks.

    Raises:
        UnknownVersion: The server cannot be reached, or its headers would not show a change.
    """
    problem = "it has neither an ETag nor a Last-Modified header"
    # A signed URL allows only GET, so try that, too. The body is never read.
    for method in ("HEAD", "GET"):
        try:
            version = _request_version(url, method)
            if version is not None:
                return version
        except HTTPError as error:
            error.close()
            problem = f"HTTP status {error.code}"
        except (OSError, HTTPException, ValueError) as error:
            problem = str(getattr(error, "reason", type(error).__name__))
            break  # The server is unreachable, so another method would not help.
    raise UnknownVersion(problem)


def _request_version(url: str, method: str) -> str | None:
    """Send one request for a URL's version. None if the answer has no ETag or Last-Modified."""
    with _open(url, method) as response:
        validator = _validator_in(response.headers)
        if validator is None:
            return None
        return " ".join([validator, *_identify_resource(url, response.url)])


def _open(url: str, method: str) -> Any:
    """Send an HTTP request, with basic authentication if the URL has a user and a password."""
    parts = urlsplit(url)
    request = Request(_without_login(url), method=method)
    if parts.username is None:
        return urlopen(request, timeout=TIMEOUT_S)

    server = f"{parts.scheme}://{urlsplit(request.full_url).netloc}/"
    user = unquote(parts.username)
    password = unquote(parts.password or "")

    # The login goes to this server only, even if the server redirects.
    logins = HTTPPasswordMgrWithPriorAuth()
    logins.add_password(None, server, user, password, is_authenticated=True)
    opener = build_opener(HTTPBasicAuthHandler(logins))
    return opener.open(request, timeout=TIMEOUT_S)


def _without_login(url: str) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], fragment="").geturl()


def _validator_in(headers: Message) -> str | None:
    """Return the ETag or else the Last-Modified header, if there is one.

    Raises:
        UnknownVersion: The content could change again and keep both headers.
    """
    etag = headers["ETag"]
    if _has_just_changed(headers) and not _CONTENT_HASH.search(etag or ""):
        raise UnknownVersion("it has only just changed, so its headers may not show another change")
    return etag or headers["Last-Modified"] or None


def _has_just_changed(headers: Message) -> bool:
    modified_at = _parse_time(headers["Last-Modified"])
    if modified_at is None:
        return False
    now = _parse_time(headers["Date"]) or datetime.now(UTC)
    return abs((now - modified_at).total_seconds()) < RECENT_S


def _parse_time(header: str | None) -> datetime | None:
    with suppress(ValueError):
        parsed = parsedate_to_datetime(header or "")
        return parsed.replace(tzinfo=parsed.tzinfo or UTC)
    return None


def _identify_resource(url: str, final_url: str) -> list[str]:
    """Return the user, and the target of any redirect: a validator holds for one resource only."""
    user = urlsplit(url).username
    identity = [] if user is None else [user]

    target = _without_login(final_url)
    if target != _without_login(url):
        address, _, query = target.partition("?")
        is_signed = _SIGNED_QUERY.search(query)  # such a query is new each time
        identity.append(address if is_signed else target)
    return identity
