"""Loads the key pairs with which nodes and clients authenticate, and issues tokens for them.

Each application has a folder of its own. During a key rotation, several generations of a key are
accepted.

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
from contextlib import suppress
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
_RIGHTS_HEADING = re.compile(r"^[^\S\n]*rights[^\S\n]*(#.*)?$", re.MULTILINE)
# The lines that may come before that section.
_KEY_LINE = re.compile(r"|#.*|metadata|curve|(?P<field>public-key|valid-beside)\s*=\s*\S+")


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
        credentials = dict(self.clients)
        for public_key in self.admins:
            credentials[public_key] = OPERATOR
        for node, public_key in self.nodes:
            credentials[public_key] = Credential(f"(node {node})", Role.NODE)

        return {
            public_key: replace(credential, public_key=public_key)
            for public_key, credential in credentials.items()
        }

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
        current_server_key = self.servers[0]
        other_server_keys = self.servers[1:]
        return CurveKeys(self.own.public, self.own.secret, current_server_key, other_server_keys)


def load_node_keys(directory: Path, node: str) -> NodeKeys:
    """Load a node's keys from a directory that `tiercluster keygen` has made.

    These are the two key pairs that the node itself uses, and the public keys that it accepts from
    servers, nodes, applications and operators.

    Raises:
        ValueError: A file is missing or unusable; the message names it.
    """
    check_directory(directory)
    node_files = sorted(key_files(directory, directory / NODES), key=lambda file: file.stem)
    applications = application_folders(directory)
    expected_client_files = [_client_key_file(folder) for folder in applications]
    client_files = [file for file in expected_client_files if is_present(file)]
    old_folders = _old_folders_in_rotation(directory, applications)

    # The client key at the top of the directory, outside the applications' folders, is the
    # operator's.
    operator_key_file = _client_key_file(directory)

    # During a key rotation, `read_generations` returns both the old and the new key for a file.
    keys = NodeKeys(
        server=KeyPair(*read_pair(directory / f"{SERVER}{SECRET}")),
        own=KeyPair(*read_pair(directory / NODES / f"{node}{SECRET}")),
        servers=server_keys(directory),
        nodes=tuple((file.stem, key) for file in node_files for key in read_generations(file)),
        clients=_load_applications(client_files),
        admins=frozenset(read_generations(operator_key_file)),
        old_folders=old_folders,
    )

    # Operators and nodes have all rights. Refuse a file that pretends to restrict them.
    for file in (operator_key_file, *node_files):
        if rights_in(file).is_restricted:
            raise ValueError(
                f"{file} has restricted rights, but a key in that place may do everything: an "
                f"application's key belongs in {directory / CLIENTS}/NAME"
            )
    return keys


def find_new_application(
    directory: Path, public_key: bytes, known: Mapping[bytes, Credential]
) -> dict[bytes, Credential]:
    """Look for an application that was added to the directory since the keys were loaded.

    This lets a new application connect without a reload. Only folders with new names are searched,
    because replacing an existing application's key must wait for a reload.

    Args:
        directory: The directory of the keys.
        public_key: The key that a client has presented.
        known: The credentials that the node accepts now.

    Returns:
        The application's credential under each of its keys; empty if no application has that key.

    Raises:
        ValueError: The application's file has invalid rights, or ``clients/`` is unreadable.
    """
    known_names = {credential.name for credential in known.values()}
    new_files = [
        _client_key_file(folder)
        for folder in files_in(directory / CLIENTS)
        if _application_name(folder) not in known_names
    ]

    files_with_key = []
    for file in new_files[:MAX_KEYS]:
        with suppress(ValueError):  # Skip a file that is still being copied.
            if public_key in read_generations(file):  # A file has several keys during a rotation.
                files_with_key.append(file)
    return _load_applications(files_with_key)


def _application_name(folder: Path) -> str:
    return printable(os.fsencode(folder.name))


def _old_folders_in_rotation(directory: Path, applications: list[Path]) -> tuple[str, ...]:
    """Return the ``old/`` folders whose keys are still accepted, relative to ``directory``."""
    old_folders = []
    for folder in (directory, directory / NODES, *applications):
        old_folder = folder / OLD
        if any(is_in_rotation(file) for file in key_files(directory, old_folder)):
            old_folders.append(str(old_folder.relative_to(directory)))
    return tuple(old_folders)


def _load_applications(files: list[Path]) -> dict[bytes, Credential]:
    """Read the applications' public key files, and return their credentials by public key.

    An application is named after the folder of its file.

    Raises:
        ValueError: Two files have the same key, but different rights.
    """
    credentials: dict[bytes, Credential] = {}
    for file in files:
        for public_key in read_generations(file):  # A file has several keys during a rotation.
            credential = Credential(_application_name(file.parent), Role.CLIENT, rights_in(file))

            first_with_key = credentials.setdefault(public_key, credential)
            if first_with_key.rights != credential.rights:
                raise ValueError(
                    f"{file} has the same key as the credential {first_with_key.name}, but "
                    "different rights: delete one of the two credentials"
                )

    return credentials


def rights_in(file: Path) -> Rights:
    """Read the rights from a public key's file. A file without that section is unrestricted.

    Raises:
        ValueError: The file is unreadable, or any of its lines is not understood.
    """
    try:
        text = file.read_text(encoding="utf-8-sig")
        heading = _RIGHTS_HEADING.search(text)
        if heading is None:
            _check_key_section(text)
            return UNRESTRICTED

        # The file has the key first, then the heading, and then the rights.
        _check_key_section(text[: heading.start()])
        return parse_rights(text[heading.end() :].encode())
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"cannot use the rights in {file}: {error}") from None


def _check_key_section(text: str) -> None:
    """Raise ValueError for a line that does not belong before the rights in a public key's file.

    Such a line may have been meant to restrict the key. It is not quoted, as it may be a secret.
    """
    seen_fields = set()
    for number, line in enumerate(text.splitlines(), start=1):
        match = _KEY_LINE.fullmatch(line.strip())
        if match is None or match["field"] in seen_fields:
            raise ValueError(
                f"line {number} is not understood. Restore the file that `tiercluster keygen` has "
                "created, and set rights with its options --read and --write"
            )
        if match["field"]:
            seen_fields.add(match["field"])


def public_key_text(public_key: bytes, rights: Rights) -> bytes:
    """Return the text of a file with this public key and these rights."""
    key_section = b'metadata\ncurve\n    public-key = "%b"\n' % public_key
    if not rights.is_restricted:
        return key_section
    return key_section + b"rights\n" + format_rights(rights)


def application_folders(directory: Path) -> list[Path]:
    """Return the folders below ``clients/`` that contain a public key."""
    folders = [folder for folder in files_in(directory / CLIENTS) if key_files(directory, folder)]
    _check_key_count(folders)
    return folders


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
        node_files = [file for file in files_in(folder) if file.suffix == PUBLIC]
        _check_key_count(node_files)
        return node_files

    known_files = [_client_key_file(folder), folder / f"{SERVER}{PUBLIC}"]
    return [file for file in known_files if is_present(file)]


def _client_key_file(folder: Path) -> Path:
    return folder / f"{CLIENT}{PUBLIC}"


def _check_key_count(paths: list[Path]) -> None:
    """Raise ValueError if a folder has more than MAX_KEYS keys, which ``paths`` lists."""
    if len(paths) > MAX_KEYS:
        raise ValueError(f"{paths[0].parent} has more than {MAX_KEYS} keys")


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
