"""The TLS certificate of the direct port, which a node signs itself and keeps only in memory."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tiercluster.cluster.net.tls import fingerprint_of

# Clients compare the fingerprint and read nothing else, so a wrong clock cannot invalidate it.
_NAME = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "tiercluster")])
_VALID_FROM = datetime(2000, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


def new_certificate() -> tuple[bytes, bytes]:
    """Create a self-signed certificate with a new key.

    Returns:
        The certificate and its private key as PEM, for `server_context`, and its fingerprint.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    builder = x509.CertificateBuilder(
        issuer_name=_NAME,
        subject_name=_NAME,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=_VALID_FROM,
        not_valid_after=_VALID_UNTIL,
    )
    certificate = builder.sign(key, SHA256())

    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    certificate_pem = certificate.public_bytes(Encoding.PEM)
    fingerprint = fingerprint_of(certificate.public_bytes(Encoding.DER))
    return certificate_pem + key_pem, fingerprint
