"""What a user without credentials gets from a node on the same machine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import python_output
from tiercluster import Client

pytestmark = pytest.mark.slow

STRANGER = """
import os, socket, ssl, sys, tempfile, encodings.idna
from pathlib import Path
from tiercluster import Client, errors
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.framing import TOKEN_BYTES, joined
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Get, Hello, Kind, Request
from tiercluster.values.keys import Space

home, pid, address = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
server_key = (home / "cluster.key").read_text()
sockets = {os.readlink(fd) for fd in Path(f"/proc/{pid}/fd").iterdir() if fd.is_symlink()}
rows = [line.split() for line in open("/proc/net/tcp")]
listening = [r[1].split(":") for r in rows if r[3] == "0A" and f"socket:[{r[9]}]" in sockets]
assert len(listening) == 3 and {host for host, _ in listening} == {"0100007F"}
with Client(address, credentials=home, timeout=60) as owner:
    assert owner.set("mine", "a secret")

def refused(attempt, *kinds):
    try:
        attempt()
    except kinds:
        return
    sys.exit("a stranger got in")

with tempfile.TemporaryDirectory() as keys:
    make_keys(keys, "client")
    Path(keys, "cluster.key").write_text(server_key)
    for given in (None, keys):
        with Client(address, credentials=given, timeout=60) as client:
            refused(lambda: client.get("mine"), errors.Unavailable, errors.Unauthorized)
asked = (Kind.HELLO, Hello()), (Kind.GET, Get((Space(b"").encode_key("mine"),)))
ours = [Request(kind, 1, 0, 0, bytes(CLIENT_ID_BYTES), False, what) for kind, what in asked]
texts = b"GET / HTTP/1.0\\r\\n\\r\\n", b"GET mine\\r\\n", *(joined(encode_request(r)) for r in ours)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

def answer(port, text, has_tls):
    try:
        with socket.create_connection(("127.0.0.1", int(port, 16)), 5) as plain:
            if not has_tls:
                plain.sendall(text), plain.shutdown(socket.SHUT_WR)
                return plain.recv(4096)
            with tls.wrap_socket(plain) as wrapped:
                wrapped.sendall(bytes(TOKEN_BYTES) + text)
                return wrapped.recv(4096)
    except OSError:
        return b""

for _, port in listening:
    for text in texts:
        assert answer(port, text, False)[:1] in (b"", b"\\xff", b"\\x15")  # a greeting, an alert
        assert answer(port, text, True) == b""
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("node")
    keys = str(directory / "keys")
    made = ClusterUnderTest(
        directory, nodes=1, flags=["--http="], env={"TIERCLUSTER_CREDENTIALS": keys}
    )
    assert made.cli("keygen", "--out", keys, "--client", "web").code == 0
    with made:
        yield made


@pytest.mark.linux
def test_no_port_answers_a_stranger(node: ClusterUnderTest) -> None:
    keys = node.directory / "keys/clients/web"
    python_output("-c", STRANGER, keys, str(node.processes["n1"].pid), node.addresses)


def test_functions_run_without_a_node_that_needs_credentials(
    node: ClusterUnderTest, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(node.addresses, timeout=3600.0) as stranger:
        assert [stranger.get_or_set("k", n) for n in range(3)] == [0, 1, 2]
    [warning] = caplog.messages
    assert "requires credentials" in warning
