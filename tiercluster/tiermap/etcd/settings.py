"""The location of the map in etcd, and a node's credentials."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from pathlib import Path

from tiercluster.addresses import join, split

SCHEME, PORT = "etcd://", 2379
MAX_NAME_BYTES = 128
MAX_SECRET_BYTES = 4096
AUTHORITY, CERTIFICATE, KEY = "ca.crt", "tls.crt", "tls.key"
USER, PASSWORD = "username", "password"


@dataclass(frozen=True, slots=True)
class EtcdPlace:
    """The addresses of etcd's members, and the prefix of the map's keys."""

    endpoints: tuple[str, ...]
    name: str

    @classmethod
    def parse(cls, text: str) -> EtcdPlace:
        """Parse ``etcd://HOST:2379,HOST:2379/NAME``; ValueError says what is wrong."""
        hosts, _, name = text.removeprefix(SCHEME).partition("/")
        is_name = name.isprintable() and " " not in name and 0 < len(name.encode()) < MAX_NAME_BYTES
        if not text.startswith(SCHEME) or not hosts or not is_name or name.endswith("/"):
            raise ValueError(f"{text!r} is not a map location: write {SCHEME}HOST:{PORT}/NAME")
        return cls(tuple(join(*split(host, PORT)) for host in hosts.split(",")), name)


@dataclass(frozen=True, slots=True)
class EtcdSecrets:
    """If ``tls`` is None, connections are not encrypted."""

    user: str = ""
    password: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = None


def load_secrets(directory: Path | None) -> EtcdSecrets:
    """Read ``ca.crt`` for TLS and, if present, the client certificate (``tls.crt``, ``tls.key``)
    and the login (``username``, ``password``). ValueError names a missing or unusable file."""
    if directory is None:
        return EtcdSecrets()
    if not any((directory / name).exists() for name in (AUTHORITY, USER)):
        raise ValueError(f"{directory} has neither {AUTHORITY}, for TLS, nor {USER} and {PASSWORD}")
    user = _text(directory / USER) if (directory / USER).exists() else ""
    password = _text(directory / PASSWORD) if user else ""
    return EtcdSecrets(user, password, _tls(directory))


def _tls(directory: Path) -> ssl.SSLContext | None:
    authority, certificate = directory / AUTHORITY, directory / CERTIFICATE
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
