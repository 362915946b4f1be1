"""A node's secrets: its CURVE keys, the tokens that stand for them, and those of its Redis port.

The directory of keys, which `tiercluster keygen` makes:

    cluster.key, .key_secret        the server key that every node presents
    client.key, .key_secret         the operator's: may do everything
    clients/NAME/client.key, ...    one application's, with its rights; a directory to hand over
    nodes/ID.key, .key_secret       one node's, for connecting to other nodes

A node needs cluster.*, its own nodes/ID.key_secret and the .key files of all others. Each of these
folders may hold ``next/`` and ``old/`` with files of the same names, for a key rotation. Their
public keys are accepted only beside the current one that they were made for, so deleting or
replacing that revokes all three.
A node itself uses only its current keys.

The directory of the Redis port, with the names that Kubernetes gives to the files of a TLS secret:

    password                        one line; Redis clients give it with AUTH
    rights                          optional: the namespaces that they may read and write
    tls.crt, tls.key                the certificate with its chain, and its key, in PEM
"""

from __future__ import annotations

import hmac
import os
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from tiercluster.cluster.net.curve_keys import (
    CLIENT,
    KEY_CHARACTERS,
    OLD,
    SERVER,
    CurveKeys,
    check_directory,
    files_in,
    is_in_rotation,
    is_present,
    read_generations,
    read_pair,
    server_keys,
)
from tiercluster.cluster.protocol.messages import Role
from tiercluster.values.keys import SCRIPTS, namespace_of
from tiercluster.values.labels import printable

from .check import ANYBODY, Credential
from .rights import UNRESTRICTED, Rights, format_rights, parse_rights

NODES = "nodes"
CLIENTS = "clients"
PUBLIC = ".key"
SECRET = ".key_secret"
MAX_KEYS = 10_000  # per folder
OPERATOR = Credential("(operator)", Role.ADMIN)
# The last section of an application's public file. In a file of their own, rights could be left
# out of a copy, and the key would then admit to everything.
_RIGHTS_SECTION = re.compile(rb"^rights\b", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A CURVE key pair in Z85."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"KeyPair(public={self.public.decode()})"


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """The keys that a node presents and accepts. ``servers``: the public keys that other nodes may
    present, the current one first. ``nodes``: (id, public key) of all nodes including this one,
    sorted by id. During a rotation a node has several, the current one first.
    ``old_folders``: the ``old/`` folders that admit somebody until a rotation's last step, relative
    to the directory of the keys."""

    server: KeyPair
    own: KeyPair
    servers: tuple[bytes, ...]
    nodes: tuple[tuple[str, bytes], ...]
    clients: Mapping[bytes, Credential]
    admins: frozenset[bytes]
    old_folders: tuple[str, ...] = ()

    @property
    def known(self) -> frozenset[bytes]:
        """Every public key that is accepted."""
        return frozenset(self.credentials)

    @property
    def credentials(self) -> Mapping[bytes, Credential]:
        """Whose each public key is."""
        nodes = {public: Credential(f"(node {node})", Role.NODE) for node, public in self.nodes}
        found = {**self.clients, **dict.fromkeys(self.admins, OPERATOR), **nodes}
        return {key: replace(one, public_key=key) for key, one in found.items()}

    @property
    def restrictions(self) -> Mapping[str, Rights]:
        """The rights of the applications that may not do everything, by name."""
        return {one.name: one.rights for one in self.clients.values() if one.rights.is_restricted}

    @property
    def for_links(self) -> CurveKeys:
        """The keys with which this node connects to others as their client."""
        return CurveKeys(self.own.public, self.own.secret, self.servers[0], self.servers[1:])


def load_node_keys(directory: Path, node: str) -> NodeKeys:
    """Load the keys of this node; ValueError says which file is missing or unusable."""
    check_directory(directory)
    nodes = sorted(key_files(directory, directory / NODES), key=lambda file: file.stem)
    applications = application_folders(directory)
    clients = list(filter(is_present, map(_client, applications)))
    olds = (folder / OLD for folder in (directory, directory / NODES, *applications))
    old = [one for one in olds if any(map(is_in_rotation, key_files(directory, one)))]
    return NodeKeys(
        server=KeyPair(*read_pair(directory / f"{SERVER}{SECRET}")),
        own=KeyPair(*read_pair(directory / NODES / f"{node}{SECRET}")),
        servers=server_keys(directory),
        nodes=tuple((file.stem, key) for file in nodes for key in read_generations(file)),
        clients=_applications(clients),
        admins=frozenset(read_generations(_client(directory))),
        old_folders=tuple(str(one.relative_to(directory)) for one in old),
    )


def _applications(files: list[Path]) -> dict[bytes, Credential]:
    found: dict[bytes, Credential] = {}
    for file in files:
        for key in read_generations(file):
            its = Credential(printable(os.fsencode(file.parent.name)), Role.CLIENT, rights_in(file))
            if found.setdefault(key, its).rights != its.rights:
                raise ValueError(
                    f"{file} has the key of {found[key].name}, but other rights: delete one"
                )
    return found


def rights_in(file: Path) -> Rights:
    """Those in a public key's file; ValueError if they are unreadable."""
    with _reading_rights(file):
        _, *section = _RIGHTS_SECTION.split(file.read_bytes(), 1)
        return parse_rights(section[0]) if section else UNRESTRICTED


def with_rights(text: bytes, rights: Rights) -> bytes:
    """The text of a public key's file, with these rights in place of its own."""
    key = _RIGHTS_SECTION.split(text, 1)[0].rstrip() + b"\n"
    return key + b"rights\n" + format_rights(rights) if rights.is_restricted else key


@contextmanager
def _reading_rights(file: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"cannot use the rights in {file}: {error}") from None


def application_folders(directory: Path) -> list[Path]:
    return _at_most([one for one in files_in(directory / CLIENTS) if key_files(directory, one)])


def key_folders(directory: Path) -> list[Path]:
    """All that hold current keys."""
    return [directory, directory / NODES, *application_folders(directory)]


def key_files(directory: Path, folder: Path) -> list[Path]:
    """The public keys in one folder of the directory; ValueError if it is unreadable. Only the
    folders of the nodes are listed: any other may be execute-only, or hold another program's
    ``tls.key``."""
    if folder.is_relative_to(directory / NODES):
        return _at_most([file for file in files_in(folder) if file.suffix == PUBLIC])
    return list(filter(is_present, (_client(folder), folder / f"{SERVER}{PUBLIC}")))


def _client(folder: Path) -> Path:
    return folder / f"{CLIENT}{PUBLIC}"


def _at_most(files: list[Path]) -> list[Path]:
    if len(files) > MAX_KEYS:
        raise ValueError(f"{files[0].parent} has more than {MAX_KEYS} keys")
    return files


# --- the direct port ------------------------------------------------------------------------------


class Tokens:
    """A token proves that its bearer has shown a key to this process. It is that public key with a
    signature, so none has to be stored, and it is worth exactly what the key is worth now."""

    def __init__(self) -> None:
        self._secret = os.urandom(32)

    def issue(self, public: bytes) -> bytes:
        return public + hmac.digest(self._secret, public, "sha256")

    def key_of(self, token: bytes) -> bytes:
        """The public key that it stands for; empty if it was not issued here."""
        public = token[:KEY_CHARACTERS]
        return public if hmac.compare_digest(token, self.issue(public)) else b""


# --- the Redis port -------------------------------------------------------------------------------

PASSWORD = "password"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
RIGHTS = "rights"
MAX_PASSWORD_BYTES = 4096

Stamp = tuple[tuple[int, int], ...]  # of each file: when it changed, and its size


@dataclass(frozen=True, slots=True)
class RedisSecrets:
    """If ``tls`` is None, connections are not encrypted."""

    password: bytes = field(default=b"", repr=False)
    tls: ssl.SSLContext | None = None
    credential: Credential = ANYBODY


def load_redis_secrets(directory: Path, *, needs_tls: bool) -> RedisSecrets:
    """ValueError names a missing or unusable file, but never quotes its content."""
    password = _password(directory / PASSWORD)
    credential = _redis_credential(directory / RIGHTS)
    certificate = directory / CERTIFICATE
    key = directory / KEY
    if not needs_tls and not certificate.exists():
        return RedisSecrets(password, None, credential)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        # With an empty password, an encrypted key fails instead of prompting at the terminal.
        context.load_cert_chain(certificate, key, password="")
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        why = error.strerror if isinstance(error, FileNotFoundError) else "not a key pair in PEM"
        raise ValueError(f"cannot use {certificate} with {key}: {why}") from None
    return RedisSecrets(password, context, credential)


def _redis_credential(file: Path) -> Credential:
    """It has the role of a node, because the port itself makes the requests. The sources of scripts
    are the port's own, whatever databases its clients may use."""
    with _reading_rights(file):
        given = parse_rights(file.read_bytes()) if os.path.lexists(file) else UNRESTRICTED
        rights = Rights(given.read, (*given.write, namespace_of(SCRIPTS).decode()))
    return Credential("(redis)", Role.NODE, rights)


def stamp(directory: Path) -> Stamp:
    """Changes when one of the files does."""
    files = [directory / name for name in (PASSWORD, CERTIFICATE, KEY, RIGHTS)]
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
