"""What a peer can make a TLS stream hold, and what its hanging up does to other connections."""

from __future__ import annotations

import hmac
import itertools
import socket
import ssl
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tiercluster.cluster.net.tls import TlsStream, client_context, server_context
from tiercluster.node.workers.certificate import new_certificate

HANDSHAKE = b"\x16\x03\x03"  # how such a record begins
EMPTY_HELLO = b"\x01\0\0\0"


def shake_hands(peer: socket.socket, stream: TlsStream, log: Path) -> bytes:
    """In TLS 1.2, in which alerts are easy to provoke. Returns the keys: RFC 5246, 6.3."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version, context.keylog_filename = ssl.TLSVersion.TLSv1_2, str(log)
    context.set_ciphers("ECDHE-ECDSA-AES128-GCM-SHA256")
    incoming, outgoing, answers = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    tls = context.wrap_bio(incoming, outgoing)
    for _ in range(2):
        with suppress(ssl.SSLWantReadError):
            tls.do_handshake()
        peer.sendall(outgoing.read())
        stream.receive(None)
        incoming.write(answer := peer.recv(9999))
        answers += answer
    ours, secret = map(bytes.fromhex, log.read_text().split()[-2:])
    link = seed = b"key expansion" + answers[11:43] + ours
    links = [link := hmac.digest(secret, link, "sha256") for _ in range(2)]
    return b"".join(hmac.digest(secret, link + seed, "sha256") for link in links)


def records(keys: bytes, content: bytes) -> Iterator[bytes]:
    for number in itertools.count(1):
        nonce, size = struct.pack(">Q", number), struct.pack(">H", len(content))
        sealed = AESGCM(keys[:16]).encrypt(keys[32:36] + nonce, content, nonce + HANDSHAKE + size)
        yield HANDSHAKE + struct.pack(">H", len(nonce + sealed)) + nonce + sealed


def test_a_peer_that_provokes_alerts_and_reads_none_is_hung_up_on(tmp_path: Path) -> None:
    """OpenSSL refuses each request to renegotiate with one, and goes on."""
    context = server_context(new_certificate()[0])
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    ours, peer = socket.socketpair()
    with ours, peer:
        ours.setblocking(False)  # as every connection that a node accepts
        stream = TlsStream(ours, context)
        requests = records(shake_hands(peer, stream, tmp_path / "keys"), EMPTY_HELLO * 400)

        def flood() -> None:
            for record in itertools.islice(requests, 100):
                peer.sendall(record)
                stream.receive(None)

        with pytest.raises(ConnectionError, match="is not reading"):
            flood()


@contextmanager
def connected_pair() -> Iterator[tuple[ssl.SSLSocket, ssl.SSLSocket]]:
    """The client's end and the server's."""
    left, right = socket.socketpair()
    context = server_context(new_certificate()[0])
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(context.wrap_socket, right, server_side=True)
        with client_context().wrap_socket(left) as client, accepted.result() as server:
            yield client, server


@pytest.mark.parametrize("side", [0, 1], ids=["client", "server"])
@pytest.mark.parametrize("call", ["recv_into", "sendall"])
def test_a_broken_connection_does_not_break_the_next_read_of_a_healthy_one(
    side: int, call: str
) -> None:
    with connected_pair() as broken, connected_pair() as (healthy, _):
        broken[1 - side].close()
        with suppress(OSError):
            getattr(broken[side], call)(bytearray(1))

        healthy.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)
