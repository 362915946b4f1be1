"""Requests to etcd's JSON gateway. Uses one etcd member, and moves to the next after a failure.

For use by one thread. Every call ends within a few times CALL_S.
"""

from __future__ import annotations

import json
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from tiercluster.addresses import split

from .settings import EtcdPlace, load_secrets

CALL_S = 0.8  # timeout for each read, and for a complete response
MAX_ANSWER_BYTES = 64 * 2**20
CHUNK_BYTES = 65536
MAX_REASON_CHARS = 200

Call = Callable[[str, dict[str, Any]], dict[str, Any]]


class EtcdError(Exception):
    """An etcd request failed; the message names the member and the reason."""


class Gateway:
    """``secrets`` is read again for every connection, so that new files are used."""

    def __init__(self, place: EtcdPlace, secrets: Path | None = None) -> None:
        self._place = place
        self._secrets = secrets
        self._turn = 0
        self._token = ""
        self._problems: dict[str, str] = {}  # since the last success, by member
        self._connection: HTTPConnection | None = None
        self.bell: socket.socket | None = None  # readable once something has changed

    @property
    def endpoint(self) -> str:
        return self._place.endpoints[self._turn % len(self._place.endpoints)]

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a request and return the response. After an EtcdError its outcome is unknown."""
        with self._blamed():
            answer = self._ask(self._logged_in(), path, body)
            self._problems.clear()
            return answer

    def check(self) -> None:
        """EtcdError unless etcd has a quorum and lets this node read its map."""
        self.call("/v3/kv/range", {"key": b64(f"{self._place.name}/state"), "count_only": True})

    @contextmanager
    def _blamed(self) -> Iterator[None]:
        """On an error, switch to the next member and raise with each member's last error."""
        try:
            yield
        except (OSError, HTTPException, ValueError, LookupError) as error:
            why = getattr(error, "strerror", None) or str(error) or type(error).__name__
            self._problems[self.endpoint] = why
            self.close()
            self._turn += 1
            text = "; ".join(f"{where}: {why}" for where, why in self._problems.items())
            raise EtcdError(f"etcd cannot be used: {text}") from error

    def close(self) -> None:
        """Close all connections; the next call reconnects."""
        self.hang_up()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # --- the watch ------------------------------------------------------------------------------

    def listen(self) -> bool:
        """Whether something may have changed under the map's name since the last call."""
        with self._blamed():
            if self.bell is not None:
                return self._has_rung(self.bell)
            self._logged_in()  # the watch needs the token
            self.bell = self._watch()
            return True

    def hang_up(self) -> None:
        """Close the watch; `listen` opens a new one."""
        if self.bell is not None:
            self.bell.close()
            self.bell = None

    def _watch(self) -> socket.socket:
        connection = self._connect()
        try:
            name = f"{self._place.name}/"
            body = {"create_request": {"key": b64(name), "range_end": b64(after(name))}}
            connection.request("POST", "/v3/watch", json.dumps(body), self._headers())
            bell: socket.socket = connection.sock
            connection.getresponse()
        except BaseException:
            connection.close()
            raise
        bell.setblocking(False)
        return bell

    def _has_rung(self, bell: socket.socket) -> bool:
        """Whether the watch has fired. Its events are discarded: the caller reads the log."""
        has_rung = False
        try:
            while bell.recv(CHUNK_BYTES):
                has_rung = True
        except (BlockingIOError, ssl.SSLWantReadError):
            return has_rung
        raise ConnectionError("the watch has ended")

    # --- one request ----------------------------------------------------------------------------

    def _connect(self) -> HTTPConnection:
        host, port = split(self.endpoint)
        tls = load_secrets(self._secrets).tls
        if tls is None:
            return HTTPConnection(host, port, timeout=CALL_S)
        return HTTPSConnection(host, port, timeout=CALL_S, context=tls)

    def _logged_in(self) -> HTTPConnection:
        if self._connection is None:
            self._connection, secrets, self._token = (
                self._connect(),
                load_secrets(self._secrets),
                "",
            )
            if secrets.user:
                who = {"name": secrets.user, "password": secrets.password}
                answer = self._ask(self._connection, "/v3/auth/authenticate", who)
                self._token = str(answer["token"])
        return self._connection

    def _headers(self) -> dict[str, str]:
        return {"Authorization": self._token} if self._token else {}

    def _ask(self, connection: HTTPConnection, path: str, body: dict[str, Any]) -> dict[str, Any]:
        until = time.monotonic() + CALL_S
        connection.request("POST", path, json.dumps(body), self._headers())
        response = connection.getresponse()
        parts, size = list[bytes](), 0
        while part := response.read1(CHUNK_BYTES):
            parts.append(part)
            size += len(part)
            if size > MAX_ANSWER_BYTES or time.monotonic() > until:
                raise ValueError(f"no complete answer within {CALL_S} s, after {size} bytes")
        response.read()  # read1 does not close a response that has a Content-Length
        raw = b"".join(parts)
        if response.status != 200:
            raise ValueError(_reason(raw) or f"HTTP status {response.status}")
        answer = json.loads(raw)
        if not isinstance(answer, dict):
            raise ValueError("not an etcd response")
        return answer


def _reason(raw: bytes) -> str:
    """The error message in the body of a failed response, which may not come from etcd."""
    text = raw.decode(errors="replace")
    try:
        return str(json.loads(text)["error"])
    except (ValueError, LookupError, TypeError):
        return text.strip()[:MAX_REASON_CHARS]


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def after(prefix: str) -> str:
    """The end of the range of all keys that begin with ``prefix``, which ends in a slash."""
    return prefix[:-1] + "0"  # the character after the slash
