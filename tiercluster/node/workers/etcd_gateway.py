"""The connection to etcd's JSON gateway: where etcd is, a node's credentials, and the requests."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from tiercluster.common.addresses import join, split
from tiercluster.common.clock import monotonic
from tiercluster.tiermap.etcd import EtcdError, b64, range_end

CALL_S = 0.8  # timeout for each read, and for a complete response
MAX_ANSWER_BYTES = 64 * 2**20
CHUNK_BYTES = 65536
MAX_REASON_CHARS = 200
SCHEME = "etcd://"
PORT = 2379
MAX_NAME_BYTES = 128
MAX_SECRET_BYTES = 4096
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
USER = "username"
PASSWORD = "password"


@dataclass(frozen=True, slots=True)
class EtcdLocation:
    """The addresses of etcd's members, and the prefix of the tier map's keys."""

    endpoints: tuple[str, ...]
    name: str

    @classmethod
    def parse(cls, text: str) -> EtcdLocation:
        """Parse ``etcd://HOST:2379,HOST:2379/NAME``; ValueError says what is wrong."""
        hosts, _, name = text.removeprefix(SCHEME).partition("/")
        is_name = name.isprintable() and " " not in name and 0 < len(name.encode()) < MAX_NAME_BYTES
        if not text.startswith(SCHEME) or not hosts or not is_name or name.endswith("/"):
            raise ValueError(f"{text!r} is not a map location: expected {SCHEME}HOST:{PORT}/NAME")
        return cls(tuple(join(*split(host, PORT)) for host in hosts.split(",")), name)


@dataclass(frozen=True, slots=True)
class EtcdSecrets:
    """The login and the TLS context for etcd. Without the latter, nothing is encrypted."""

    user: str = ""
    password: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = None


def load_secrets(directory: Path | None) -> EtcdSecrets:
    """Read the credentials for etcd.

    Args:
        directory: Has ``ca.crt`` for TLS, perhaps with a client certificate (``tls.crt`` and
            ``tls.key``), or a login (``username`` and ``password``), or both. None for neither.

    Raises:
        ValueError: A file is missing or unusable. The message names it.
    """
    if directory is None:
        return EtcdSecrets()
    if not any((directory / name).exists() for name in (AUTHORITY, USER)):
        raise ValueError(f"{directory} has neither {AUTHORITY}, for TLS, nor {USER} and {PASSWORD}")
    user = _text(directory / USER) if (directory / USER).exists() else ""
    password = _text(directory / PASSWORD) if user else ""
    return EtcdSecrets(user, password, _tls(directory))


def _tls(directory: Path) -> ssl.SSLContext | None:
    authority = directory / AUTHORITY
    certificate = directory / CERTIFICATE
    if not authority.exists():
        return None
    try:
        context = ssl.create_default_context(cafile=authority)
        if certificate.exists():
            # With an empty password, an encrypted key fails instead of prompting at the terminal.
            context.load_cert_chain(certificate, directory / KEY, password="")
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        names = f"{AUTHORITY}, {CERTIFICATE} and {KEY}"
        raise ValueError(f"cannot use {names} in {directory}: {error}") from None
    return context


def _text(file: Path) -> str:
    try:
        with file.open("rb") as stream:
            text = stream.read(MAX_SECRET_BYTES + 1).decode().rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(f"cannot read {file}: {error}") from None
    if not 0 < len(text) <= MAX_SECRET_BYTES:
        raise ValueError(f"{file} must contain a line of 1 to {MAX_SECRET_BYTES} characters")
    return text


class EtcdClient:
    """An HTTP client for etcd that uses one member, and moves to the next after a failure.

    Only one thread may use it. Every call ends within a few times CALL_S. The directory ``secrets``
    is read again for every connection, so that renewed files are used.
    """

    def __init__(self, location: EtcdLocation, secrets: Path | None = None) -> None:
        self._location = location
        self._secrets = secrets
        self._failures = 0
        self._token = ""
        self._problems: dict[str, str] = {}  # since the last success, by member
        self._connection: HTTPConnection | None = None
        self.watch: socket.socket | None = None  # readable once something has changed

    @property
    def endpoint(self) -> str:
        return self._location.endpoints[self._failures % len(self._location.endpoints)]

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a request and return the response. After an EtcdError its outcome is unknown."""
        with self._failing_over():
            answer = self._request(self._logged_in(), path, body)
            self._problems.clear()
            return answer

    def check(self) -> None:
        """Test the connection to etcd.

        Raises:
            EtcdError: etcd is unreachable, has no quorum, or does not let this node read its map.
        """
        self.call("/v3/kv/range", {"key": b64(f"{self._location.name}/state"), "count_only": True})

    @contextmanager
    def _failing_over(self) -> Iterator[None]:
        """On an error, switch to the next member and raise with each member's last error."""
        try:
            yield
        except (OSError, HTTPException, ValueError, LookupError) as error:
            why = getattr(error, "strerror", None) or str(error) or type(error).__name__
            self._problems[self.endpoint] = why
            self.close()
            self._failures += 1
            text = "; ".join(f"{where}: {why}" for where, why in self._problems.items())
            raise EtcdError(f"etcd cannot be used: {text}") from error

    def close(self) -> None:
        """Close all connections; the next call reconnects."""
        self.close_watch()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # --- the watch ------------------------------------------------------------------------------

    def poll_watch(self) -> bool:
        """Return whether etcd's watch suggests that the tier map has changed since the last call.

        If no watch is open, this opens one and returns True.
        """
        with self._failing_over():
            if self.watch is not None:
                return self._has_fired(self.watch)
            self._logged_in()  # the watch needs the token
            self.watch = self._open_watch()
            return True

    def close_watch(self) -> None:
        """Close the watch; `poll_watch` opens a new one."""
        if self.watch is not None:
            self.watch.close()
            self.watch = None

    def _open_watch(self) -> socket.socket:
        connection = self._connect()
        try:
            name = f"{self._location.name}/"
            body = {"create_request": {"key": b64(name), "range_end": b64(range_end(name))}}
            connection.request("POST", "/v3/watch", json.dumps(body), self._headers())
            watch: socket.socket = connection.sock
            connection.getresponse()
        except BaseException:
            connection.close()
            raise
        watch.setblocking(False)  # noqa: FBT003 - positional only
        return watch

    def _has_fired(self, watch: socket.socket) -> bool:
        """Return whether etcd has sent change notifications on the watch's socket.

        Their content is discarded, because the caller fetches the changes with a separate request.
        """
        has_fired = False
        try:
            while watch.recv(CHUNK_BYTES):
                has_fired = True
        except (BlockingIOError, ssl.SSLWantReadError):
            return has_fired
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
            secrets = load_secrets(self._secrets)
            self._connection = self._connect()
            self._token = ""
            if secrets.user:
                who = {"name": secrets.user, "password": secrets.password}
                answer = self._request(self._connection, "/v3/auth/authenticate", who)
                self._token = str(answer["token"])
        return self._connection

    def _headers(self) -> dict[str, str]:
        return {"Authorization": self._token} if self._token else {}

    def _request(
        self, connection: HTTPConnection, path: str, body: dict[str, Any]
    ) -> dict[str, Any]:
        until = monotonic() + CALL_S
        connection.request("POST", path, json.dumps(body), self._headers())
        response = connection.getresponse()
        chunks: list[bytes] = []
        size = 0
        while chunk := response.read1(CHUNK_BYTES):
            chunks.append(chunk)
            size += len(chunk)
            if size > MAX_ANSWER_BYTES or monotonic() > until:
                raise ValueError(f"no complete answer within {CALL_S} s, after {size} bytes")
        response.read()  # read1 does not close a response that has a Content-Length
        raw = b"".join(chunks)
        if response.status != 200:
            raise ValueError(_reason(raw) or f"HTTP status {response.status}")
        answer = json.loads(raw)
        if not isinstance(answer, dict):
            raise ValueError("not an etcd response")
        return answer


def _reason(raw: bytes) -> str:
    """Extract the error message from a failed response's body, which may not come from etcd."""
    text = raw.decode(errors="replace")
    try:
        return str(json.loads(text)["error"])
    except (ValueError, LookupError, TypeError):
        return text.strip()[:MAX_REASON_CHARS]
