"""The certificate of the direct port: made by the node, for itself, and kept only in memory."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tiercluster.cluster.net.tls import fingerprint_of, restrict

# Clients compare the fingerprint and read nothing else, so no clock can make it invalid.
_NAME = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "tiercluster")])
_SINCE, _UNTIL = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)


def new_certificate() -> tuple[ssl.SSLContext, bytes]:
    """A server's context with a new key, and the fingerprint of its certificate. OSError if the
    process is out of file descriptors, or there is no /dev/fd."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = x509.CertificateBuilder(
        _NAME, _NAME, key.public_key(), x509.random_serial_number(), _SINCE, _UNTIL
    ).sign(key, SHA256())
    context = restrict(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    context.num_tickets = 0  # no session is ever resumed
    with (
        _as_file(certificate.public_bytes(Encoding.PEM)) as public,
        _as_file(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())) as secret,
    ):
        context.load_cert_chain(public, secret)
    return context, fingerprint_of(certificate.public_bytes(Encoding.DER))


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """The path of a pipe that holds these few bytes: `ssl` loads keys only from files."""
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as pipe:
            pipe.write(content)
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)
