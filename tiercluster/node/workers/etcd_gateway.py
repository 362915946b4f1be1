"""The connection to etcd's JSON gateway: where etcd is, a node's credentials, and the requests."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from tiercluster.cluster.net.tls import IsolatedSocket
from tiercluster.common.addresses import join, split
from tiercluster.common.clock import monotonic
from tiercluster.common.setting_text import read_secret_file, split_items
from tiercluster.tiermap.etcd import EtcdError, b64, range_end

CALL_TIMEOUT_S = 0.8  # timeout for each read, and for a complete response
MAX_ANSWER_BYTES = 64 * 2**20
CHUNK_BYTES = 65536
MAX_REASON_CHARS = 200
SCHEME = "etcd://"
PORT = 2379
MAX_NAME_BYTES = 128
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
        """Parse ``etcd://HOST:2379,HOST:2379/NAME``, and raise `ValueError` if it is malformed."""
        hosts, _, name = text.removeprefix(SCHEME).partition("/")
        is_valid_name = (
            name.isprintable()
            and " " not in name
            and 0 < len(name.encode()) < MAX_NAME_BYTES
            and not name.endswith("/")
        )
        if not text.startswith(SCHEME) or not hosts or not is_valid_name:
            raise ValueError(f"{text!r} is not a map location: expected {SCHEME}HOST:{PORT}/NAME")

        endpoints = []
        for address in split_items(hosts):
            host, port = split(address, PORT)
            endpoints.append(join(host, port))
        return cls(tuple(endpoints), name)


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

    has_authority = (directory / AUTHORITY).exists()
    has_login = (directory / USER).exists()
    if not has_authority and not has_login:
        raise ValueError(f"{directory} has neither {AUTHORITY}, for TLS, nor {USER} and {PASSWORD}")

    user = password = ""
    if has_login:
        user = _read_secret(directory / USER)
        password = _read_secret(directory / PASSWORD)
    return EtcdSecrets(user, password, tls=_load_tls_context(directory))


def _load_tls_context(directory: Path) -> ssl.SSLContext | None:
    """Build a TLS context from the files in a directory; None if it has no CA certificate."""
    authority = directory / AUTHORITY
    certificate = directory / CERTIFICATE
    if not authority.exists():
        return None

    try:
        context = ssl.create_default_context(cafile=authority)
        context.sslsocket_class = IsolatedSocket
        # Strict checking refuses a CA without a key usage, which `openssl req -x509` creates
        # and etcd accepts. The chain, the dates and the host name are still checked.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if certificate.exists():
            # With an empty password, an encrypted key fails instead of prompting at the terminal.
            context.load_cert_chain(certificate, directory / KEY, password="")
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        names = f"{AUTHORITY}, {CERTIFICATE} and {KEY}"
        raise ValueError(f"cannot use {names} in {directory}: {error}") from None
    return context


def _read_secret(file: Path) -> str:
    """Return a user name or password from a file, and raise `ValueError` if it is unusable."""
    text = read_secret_file(file)
    if not text:
        raise ValueError(f"{file} is empty: it must contain one line")
    return text


class EtcdClient:
    """An HTTP client for etcd that uses one member, and moves to the next after a failure.

    Only one thread may use it. Every call ends within a few times CALL_TIMEOUT_S. The directory
    ``secrets`` is read again for every connection, so that renewed files are used.
    """

    def __init__(self, location: EtcdLocation, secrets: Path | None = None) -> None:
        self._location = location
        self._secrets_directory = secrets
        self._failures = 0
        self._token = ""
        self._last_errors: dict[str, str] = {}  # since the last success, by member
        self._connection: HTTPConnection | None = None
        self.watch: socket.socket | None = None  # readable once something has changed

    @property
    def endpoint(self) -> str:
        """The address of the etcd member in use. Each failure moves on to the next member."""
        endpoints = self._location.endpoints
        return endpoints[self._failures % len(endpoints)]

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a request and return the response. After an EtcdError its outcome is unknown."""
        with self._fail_over_on_error():
            answer = self._request(self._ensure_logged_in(), path, body)
            self._last_errors.clear()
            return answer

    def check(self) -> None:
        """Test the connection to etcd.

        Raises:
            EtcdError: etcd is unreachable, has no quorum, or does not let this node read its map.
        """
        self.call("/v3/kv/range", {"key": b64(f"{self._location.name}/state"), "count_only": True})

    @contextmanager
    def _fail_over_on_error(self) -> Iterator[None]:
        """On an error in the block, switch to the next etcd member and raise `EtcdError`.

        The message lists the last error of each member that has failed since the last success.
        """
        try:
            yield
        except (OSError, HTTPException, ValueError, LookupError) as error:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            self._last_errors[self.endpoint] = reason
            self.close()
            self._failures += 1  # `self.endpoint` depends on this count, and so moves to the next.

            summary = "; ".join(
                f"{endpoint}: {message}" for endpoint, message in self._last_errors.items()
            )
            raise EtcdError(f"etcd cannot be used: {summary}") from error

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
        with self._fail_over_on_error():
            if self.watch is not None:
                return self._drain_watch(self.watch)
            self._ensure_logged_in()  # the watch needs the token
            self.watch = self._open_watch()
            return True

    def close_watch(self) -> None:
        """Close the watch; `poll_watch` opens a new one."""
        if self.watch is not None:
            self.watch.close()
            self.watch = None

    def _open_watch(self) -> socket.socket:
        """Ask etcd to watch the tier map's keys; return the socket on which it reports changes."""
        connection = self._connect()
        try:
            prefix = f"{self._location.name}/"
            # Watch all keys with this prefix. etcd takes that as a range of base64-encoded keys.
            body = {"create_request": {"key": b64(prefix), "range_end": b64(range_end(prefix))}}
            connection.request("POST", "/v3/watch", json.dumps(body), self._headers())
            watch: socket.socket = connection.sock
            connection.getresponse()  # Read only the headers. The body is an endless stream.
        except BaseException:
            connection.close()
            raise

        watch.setblocking(False)  # noqa: FBT003 - positional only
        return watch

    def _drain_watch(self, watch: socket.socket) -> bool:
        """Empty the watch's socket, and return whether etcd had sent any change notifications.

        Their content is discarded, because the caller fetches the changes with a separate request.
        """
        has_notifications = False
        try:
            while watch.recv(CHUNK_BYTES):
                has_notifications = True
        except BlockingIOError, ssl.SSLWantReadError:  # Nothing more has arrived.
            return has_notifications

        # An empty read means that etcd has closed the connection.
        raise ConnectionError("the watch has ended")

    # --- one request ----------------------------------------------------------------------------

    def _connect(self) -> HTTPConnection:
        """Create a connection to the current etcd member, with TLS if there is a CA certificate."""
        host, port = split(self.endpoint)
        tls = load_secrets(self._secrets_directory).tls
        if tls is None:
            return HTTPConnection(host, port, timeout=CALL_TIMEOUT_S)
        return HTTPSConnection(host, port, timeout=CALL_TIMEOUT_S, context=tls)

    def _ensure_logged_in(self) -> HTTPConnection:
        """Return the connection to etcd, after connecting and logging in if there is none yet."""
        if self._connection is not None:
            return self._connection

        secrets = load_secrets(self._secrets_directory)
        self._connection = self._connect()
        self._token = ""
        if secrets.user:
            login = {"name": secrets.user, "password": secrets.password}
            answer = self._request(self._connection, "/v3/auth/authenticate", login)
            self._token = str(answer["token"])
        return self._connection

    def _headers(self) -> dict[str, str]:
        return {"Authorization": self._token} if self._token else {}

    def _request(
        self, connection: HTTPConnection, path: str, body: dict[str, Any]
    ) -> dict[str, Any]:
        """Post a JSON request to etcd, and return the decoded response.

        Raises:
            ValueError: The response is an error, or is malformed, too large or too slow.
        """
        deadline = monotonic() + CALL_TIMEOUT_S
        connection.request("POST", path, json.dumps(body), self._headers())
        response = connection.getresponse()

        content = bytearray()
        while chunk := response.read1(CHUNK_BYTES):
            content += chunk
            if len(content) > MAX_ANSWER_BYTES or monotonic() > deadline:
                raise ValueError(
                    f"no complete answer within {CALL_TIMEOUT_S} s, after {len(content)} bytes"
                )
        response.read()  # read1 does not close a response that has a Content-Length

        if response.status != HTTPStatus.OK:
            raise ValueError(_extract_error(bytes(content)) or f"HTTP status {response.status}")

        answer = json.loads(content)
        if not isinstance(answer, dict):
            raise ValueError("not an etcd response")
        return answer


def _extract_error(raw: bytes) -> str:
    """Extract the error message from a failed response's body, which may not come from etcd."""
    text = raw.decode(errors="replace")
    try:
        answer = json.loads(text)
        return str(answer.get("message") or answer["error"])  # etcd 3.6 has only the former
    except ValueError, LookupError, AttributeError:
        return text.strip()[:MAX_REASON_CHARS]
