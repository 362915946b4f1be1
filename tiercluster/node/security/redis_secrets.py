"""The secrets of the Redis port: a password, and a certificate for TLS.

    password           one line; Redis clients give it with AUTH
    tls.crt, tls.key   the certificate with its chain, and its key, in PEM

These are the names that Kubernetes gives to the files of a TLS secret.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from pathlib import Path

PASSWORD, CERTIFICATE, KEY = "password", "tls.crt", "tls.key"
MAX_PASSWORD_BYTES = 4096

Stamp = tuple[tuple[int, int], ...]  # of each file: when it changed, and its size


@dataclass(frozen=True, slots=True)
class RedisSecrets:
    """If ``tls`` is None, connections are not encrypted."""

    password: bytes = field(default=b"", repr=False)
    tls: ssl.SSLContext | None = None


def load_redis_secrets(directory: Path, *, needs_tls: bool) -> RedisSecrets:
    """ValueError names a missing or unusable file, but never quotes its content."""
    password = _password(directory / PASSWORD)
    certificate, key = directory / CERTIFICATE, directory / KEY
    if not needs_tls and not certificate.exists():
        return RedisSecrets(password)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        # With an empty password, an encrypted key fails instead of prompting at the terminal.
        context.load_cert_chain(certificate, key, password="")
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        why = error.strerror if isinstance(error, FileNotFoundError) else "not a key pair in PEM"
        raise ValueError(f"cannot use {certificate} with {key}: {why}") from None
    return RedisSecrets(password, context)


def stamp(directory: Path) -> Stamp:
    """Changes when one of the files does."""
    files = [directory / name for name in (PASSWORD, CERTIFICATE, KEY)]
    found = [file.stat() for file in files if file.exists()]
    return tuple((one.st_mtime_ns, one.st_size) for one in found)


def _password(file: Path) -> bytes:
    try:
        with file.open("rb") as stream:
            password = stream.read(MAX_PASSWORD_BYTES + 1).rstrip(b"\r\n")
    except OSError as error:
        raise ValueError(f"cannot read {file}: {error.strerror}") from None
    if not 0 < len(password) <= MAX_PASSWORD_BYTES:
        raise ValueError(f"{file} must contain a password of 1 to {MAX_PASSWORD_BYTES} bytes")
    return password
