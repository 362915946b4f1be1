"""The certificate of the direct port: made by the node, for itself, and kept only in memory."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tiercluster.cluster.net.tls import fingerprint_of

# Clients compare the fingerprint and read nothing else, so no clock can make it invalid.
_NAME = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "tiercluster")])
_SINCE = datetime(2000, 1, 1, tzinfo=UTC)
_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


def new_certificate() -> tuple[bytes, bytes]:
    """Create a self-signed certificate with a new key.

    Returns:
        The certificate and its private key as PEM, for `server_context`, and its fingerprint.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = x509.CertificateBuilder(
        _NAME, _NAME, key.public_key(), x509.random_serial_number(), _SINCE, _UNTIL
    ).sign(key, SHA256())
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    identity = certificate.public_bytes(Encoding.PEM) + secret
    return identity, fingerprint_of(certificate.public_bytes(Encoding.DER))
