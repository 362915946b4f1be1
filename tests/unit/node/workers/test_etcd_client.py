"""The client of etcd's gateway against a small HTTPS server: certificates, errors and logins."""

from __future__ import annotations

import json
import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certificates import certify
from tiercluster.node.workers.etcd_gateway import EtcdClient, EtcdLocation, load_secrets
from tiercluster.tiermap.etcd import EtcdError

needs_openssl = pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")


class Echo(BaseHTTPRequestHandler):
    """Answers with the status and the text that the request names."""

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(request["status"])
        self.end_headers()
        self.wfile.write(request["text"].encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def server() -> Iterator[HTTPServer]:
    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        server.timeout = 5
        yield server


def ask(server: HTTPServer, status: int, text: str, secrets: Path | None = None) -> dict[str, Any]:
    thread = threading.Thread(target=server.handle_request)
    thread.start()
    location = EtcdLocation((f"127.0.0.1:{server.server_port}",), "app")
    try:
        with closing(EtcdClient(location, secrets)) as client:
            return client.call("/v3/kv/range", {"status": status, "text": text})
    finally:
        thread.join()


@pytest.mark.parametrize(
    "text",
    [
        '{"error": "etcdserver: no leader", "code": 14}',
        '{"code": 14, "message": "etcdserver: no leader"}',
        "etcdserver: no leader\n",
    ],
    ids=["etcd 3.4", "etcd 3.6", "proxy"],
)
def test_an_error_names_the_reason_that_etcd_gave(server: HTTPServer, text: str) -> None:
    with pytest.raises(EtcdError, match=r"\d: etcdserver: no leader$"):
        ask(server, 503, text)


@pytest.fixture
def secrets(server: HTTPServer, tmp_path: Path) -> Path:
    """Trusts a CA as `openssl req -x509` makes it, which has signed the server's certificate."""
    certify(tmp_path, "authority")
    (tmp_path / "tls.crt").rename(tmp_path / "ca.crt")
    (tmp_path / "tls.key").rename(tmp_path / "ca.key")
    command = (
        "openssl req -x509 -CA ca.crt -CAkey ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 "
        "-nodes -subj /CN=e1 -addext subjectAltName=IP:127.0.0.1 -keyout e1.key -out e1.crt"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "e1.crt", tmp_path / "e1.key")
    server.socket = context.wrap_socket(server.socket, server_side=True)
    return tmp_path


@needs_openssl
def test_a_plain_openssl_authority_is_accepted(server: HTTPServer, secrets: Path) -> None:
    assert ask(server, 200, '{"count": "1"}', secrets) == {"count": "1"}


@needs_openssl
def test_a_server_of_another_authority_is_refused(server: HTTPServer, secrets: Path) -> None:
    certify(secrets, "another")
    (secrets / "tls.crt").replace(secrets / "ca.crt")
    with pytest.raises(EtcdError, match="certificate verify failed"):
        ask(server, 200, "{}", secrets)


def test_a_login_may_be_saved_by_a_windows_editor(tmp_path: Path) -> None:
    (tmp_path / "username").write_bytes("root\r\n".encode("utf-8-sig"))
    (tmp_path / "password").write_bytes("open sesame\r\n".encode("utf-8-sig"))
    secrets = load_secrets(tmp_path)
    assert (secrets.user, secrets.password) == ("root", "open sesame")


def test_the_list_of_members_may_have_spaces() -> None:
    assert EtcdLocation.parse("etcd://e1, e2:1/app").endpoints == ("e1:2379", "e2:1")
