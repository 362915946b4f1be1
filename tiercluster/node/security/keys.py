"""The keys of a node, from the directory that `tiercluster keygen` makes.

    cluster.key, .key_secret        the server key that every node presents
    client.key, .key_secret         the operator's: may do everything
    clients/NAME/client.key, ...    one application's: may read and write; a directory to hand over
    nodes/ID.key, .key_secret       one node's, for connecting to other nodes

A node needs cluster.*, its own nodes/ID.key_secret and the .key files of all others. Each of these
folders may hold ``next/`` and ``old/`` with files of the same names, for a key rotation. Their
public keys are accepted like the others, but a node itself uses only its current keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tiercluster.cluster.session.curve_keys import (
    CLIENT,
    GENERATIONS,
    SERVER,
    check_directory,
    read_pair,
    read_public,
    server_keys,
)

NODES, CLIENTS = "nodes", "clients"
PUBLIC, SECRET = ".key", ".key_secret"
MAX_KEYS = 10_000  # per folder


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
    sorted by id. During a rotation a node has several, the current one first."""

    server: KeyPair
    own: KeyPair
    servers: tuple[bytes, ...]
    nodes: tuple[tuple[str, bytes], ...]
    clients: frozenset[bytes]
    admins: frozenset[bytes]

    @property
    def known(self) -> frozenset[bytes]:
        """Every public key that is accepted."""
        return self.clients | self.admins | {public for _, public in self.nodes}


def load_node_keys(directory: Path, node: str) -> NodeKeys:
    """Load the keys of this node; ValueError says which file is missing or malformed."""
    check_directory(directory)
    clients = _at_most(sorted((directory / CLIENTS).glob("*")))
    return NodeKeys(
        server=KeyPair(*read_pair(directory / f"{SERVER}{SECRET}")),
        own=KeyPair(*read_pair(directory / NODES / f"{node}{SECRET}")),
        servers=server_keys(directory),
        nodes=tuple(sorted(_nodes(directory / NODES), key=lambda known: known[0])),
        clients=frozenset(key for folder in clients for key in _client_keys(folder)),
        admins=frozenset(_client_keys(directory)) or frozenset({read_public(_client(directory))}),
    )


def _nodes(folder: Path) -> Iterator[tuple[str, bytes]]:
    for generation in GENERATIONS:
        for file in _at_most(list((folder / generation).glob(f"*{PUBLIC}"))):
            yield file.name.removesuffix(PUBLIC), read_public(file)


def _client_keys(folder: Path) -> Iterator[bytes]:
    for generation in GENERATIONS:
        file = _client(folder / generation)
        if file.exists():
            yield read_public(file)


def _client(folder: Path) -> Path:
    return folder / f"{CLIENT}{PUBLIC}"


def _at_most(files: list[Path]) -> list[Path]:
    if len(files) > MAX_KEYS:
        raise ValueError(f"{files[0].parent} has more than {MAX_KEYS} keys")
    return files
