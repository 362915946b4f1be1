"""A node's secrets: its CURVE keys, and the tokens that stand for them.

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
"""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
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
from tiercluster.values.labels import printable

from .check import Credential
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
    """The CURVE keys that a node presents and accepts.

    Attributes:
        server: The cluster's key pair, which this node presents as a server.
        own: The key pair with which this node connects to other nodes.
        servers: The public keys that other nodes may present, the current one first.
        nodes: (id, public key) of all nodes including this one, sorted by id. During a rotation a
            node has several keys, the current one first.
        clients: The applications' credentials, by public key.
        admins: The operator's public keys.
        old_folders: The ``old/`` folders whose keys are accepted until a rotation's last step,
            relative to the directory of the keys.
    """

    server: KeyPair
    own: KeyPair
    servers: tuple[bytes, ...]
    nodes: tuple[tuple[str, bytes], ...]
    clients: Mapping[bytes, Credential]
    admins: frozenset[bytes]
    old_folders: tuple[str, ...] = ()

    @property
    def credentials(self) -> Mapping[bytes, Credential]:
        """The credential of every accepted public key."""
        nodes = {public: Credential(f"(node {node})", Role.NODE) for node, public in self.nodes}
        found = {**self.clients, **dict.fromkeys(self.admins, OPERATOR), **nodes}
        return {key: replace(credential, public_key=key) for key, credential in found.items()}

    @property
    def restrictions(self) -> Mapping[str, Rights]:
        """The rights of the applications that may not do everything, by name."""
        return {
            client.name: client.rights
            for client in self.clients.values()
            if client.rights.is_restricted
        }

    @property
    def for_links(self) -> CurveKeys:
        """The keys with which this node connects to others as their client."""
        return CurveKeys(self.own.public, self.own.secret, self.servers[0], self.servers[1:])


def load_node_keys(directory: Path, node: str) -> NodeKeys:
    """Load a node's keys from a directory that `tiercluster keygen` has made.

    Raises:
        ValueError: A file is missing or unusable; the message names it.
    """
    check_directory(directory)
    nodes = sorted(key_files(directory, directory / NODES), key=lambda file: file.stem)
    applications = application_folders(directory)
    clients = list(filter(is_present, map(_client, applications)))
    olds = (folder / OLD for folder in (directory, directory / NODES, *applications))
    old = [path for path in olds if any(map(is_in_rotation, key_files(directory, path)))]
    return NodeKeys(
        server=KeyPair(*read_pair(directory / f"{SERVER}{SECRET}")),
        own=KeyPair(*read_pair(directory / NODES / f"{node}{SECRET}")),
        servers=server_keys(directory),
        nodes=tuple((file.stem, key) for file in nodes for key in read_generations(file)),
        clients=_applications(clients),
        admins=frozenset(read_generations(_client(directory))),
        old_folders=tuple(str(path.relative_to(directory)) for path in old),
    )


def _applications(files: list[Path]) -> dict[bytes, Credential]:
    found: dict[bytes, Credential] = {}
    for file in files:
        for key in read_generations(file):
            credential = Credential(
                printable(os.fsencode(file.parent.name)), Role.CLIENT, rights_in(file)
            )
            if found.setdefault(key, credential).rights != credential.rights:
                raise ValueError(
                    f"{file} has the key of {found[key].name}, but other rights: delete one"
                )
    return found


def rights_in(file: Path) -> Rights:
    """Read the rights from a public key's file. A file without that section is unrestricted.

    Raises:
        ValueError: The file is unreadable, or its rights are invalid.
    """
    try:
        _, *section = _RIGHTS_SECTION.split(file.read_bytes(), 1)
        return parse_rights(section[0]) if section else UNRESTRICTED
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"cannot use the rights in {file}: {error}") from None


def with_rights(text: bytes, rights: Rights) -> bytes:
    """Return the text of a public key's file, with its rights section replaced."""
    key = _RIGHTS_SECTION.split(text, 1)[0].rstrip() + b"\n"
    return key + b"rights\n" + format_rights(rights) if rights.is_restricted else key


def application_folders(directory: Path) -> list[Path]:
    return _at_most(
        [folder for folder in files_in(directory / CLIENTS) if key_files(directory, folder)]
    )


def key_folders(directory: Path) -> list[Path]:
    """Return all folders that hold current keys, as opposed to ``old/`` and ``next/``."""
    return [directory, directory / NODES, *application_folders(directory)]


def key_files(directory: Path, folder: Path) -> list[Path]:
    """Return the public key files in one folder of the credentials directory.

    Only the nodes' folders are listed. In other folders the known names are looked up, because such
    a folder may be execute-only, or hold another program's ``tls.key``.

    Raises:
        ValueError: The folder is unreadable, or has more than MAX_KEYS keys.
    """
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
    """Issues and verifies tokens that prove that a client has authenticated to this process.

    A token is the client's public key with a signature. So no token has to be stored, and a token
    grants exactly the rights that its key has now.
    """

    def __init__(self) -> None:
        self._secret = os.urandom(32)

    def issue(self, public: bytes) -> bytes:
        return public + hmac.digest(self._secret, public, "sha256")

    def key_of(self, token: bytes) -> bytes:
        """Verify a token and return its public key; empty if this process did not issue it."""
        public = token[:KEY_CHARACTERS]
        return public if hmac.compare_digest(token, self.issue(public)) else b""
