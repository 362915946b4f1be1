"""CURVE key pairs, stored as ZeroMQ certificates (``zmq.auth``).

A directory made by ``tiercluster keygen`` holds

    cluster.key_secret   the nodes' secret key (on nodes only)
    cluster.key          the nodes' public key
    client.key_secret    a client's secret key
    client.key           its public key

During a rotation ``next/`` and ``old/`` hold the same files for the next and the previous keys.
Each of their public files names the current key that it belongs to, and is accepted only beside
that key. So a file that is left behind does not become valid again when its name is reused.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import zmq
import zmq.auth
from zmq.utils import z85

from tiercluster.common.credentials import (
    HOW_TO_GET,
    KEY_BYTES,
    Line,
    format_line,
    is_line,
    parse_line,
)
from tiercluster.common.files import replace_file
from tiercluster.platforms.files import sync_file

SERVER = "cluster"
CLIENT = "client"
NEXT = "next"
OLD = "old"
GENERATIONS = ("", NEXT, OLD)  # subfolders of a key directory, the current one first
MAX_FILE_BYTES = 64 * 1024
KEY_CHARACTERS = 40


@dataclass(frozen=True, slots=True)
class CurveKeys:
    """A client's key pair and the cluster's public key, all in Z85 encoding.

    Attributes:
        server: The cluster's current public key.
        others: Further public keys that a member may present during a key rotation.
        directory: Where the keys were read; empty if they came from a credential string.
        reload: Reads the keys from that directory again, or raises ValueError.
    """

    public: bytes
    secret: bytes = field(repr=False)
    server: bytes
    others: tuple[bytes, ...] = ()
    directory: str = ""
    reload: Callable[[], CurveKeys] | None = field(default=None, repr=False, compare=False)


def make_keys(directory: str | os.PathLike[str], name: str) -> Path:
    """Create a key pair in the files ``name.key`` and ``name.key_secret``, with mode 0600.

    Returns:
        The path of the public key's file.

    Raises:
        FileExistsError: The pair exists already.
    """
    folder = Path(directory)
    folder.mkdir(parents=True, exist_ok=True)
    secret = folder / f"{name}.key_secret"
    if secret.exists():
        raise FileExistsError(f"{secret} exists; remove it first to create a new key")
    files = secret, folder / f"{name}.key"
    for file in files:  # set the mode without changing the umask, which all threads share
        file.touch(0o600)
    try:
        zmq.auth.create_certificates(str(folder), name)
        for file in files:
            with file.open("r+b") as written:
                sync_file(written.fileno())
    except BaseException:
        for file in files:
            file.unlink()
        raise
    return files[1]


def check_directory(directory: str | os.PathLike[str]) -> None:
    """Raise ValueError if a key or a credential string was given instead of a directory.

    The message does not quote the argument, which may be a secret.
    """
    text = os.fspath(directory)
    if is_line(text):
        raise ValueError("a node needs a credentials directory, but this is a client's token")
    if _is_key(text.encode(errors="replace")) and not os.path.exists(text):
        raise ValueError("expected a credentials directory, but this looks like a key")


def load_client_keys(credentials: str | os.PathLike[str]) -> CurveKeys:
    """Load a client's key pair and the cluster's public keys.

    Args:
        credentials: A key directory, or a one-line credential string.

    Raises:
        ValueError: The string is invalid, or a file is missing or invalid.
    """
    if is_line(text := os.fspath(credentials)):
        return _keys_of(parse_line(text))
    check_directory(text)
    directory = os.path.expanduser(text)
    if not is_present(own := Path(directory) / f"{CLIENT}.key_secret"):
        raise ValueError(
            f"cannot read {own}: no such file; ask the cluster's operator for the token that "
            f"{HOW_TO_GET} prints, or for that client's directory"
        )
    public, secret = read_pair(own)
    server, *others = server_keys(Path(directory))
    absolute = os.path.abspath(directory)
    reload = partial(load_client_keys, absolute)
    return CurveKeys(public, secret, server, tuple(others), absolute, reload)


def _keys_of(line: Line) -> CurveKeys:
    secret, server, *others = map(z85.encode, (line.secret, *line.servers))
    return CurveKeys(zmq.curve_public(secret), secret, server, tuple(others))


def line_of(keys: CurveKeys, hmac_key: bytes = b"") -> str:
    """Encode the keys as a one-line credential string, which must be kept secret."""
    secret, *servers = map(z85.decode, (keys.secret, keys.server, *keys.others))
    return format_line(Line(secret, tuple(servers), hmac_key))


def renewed(keys: CurveKeys) -> CurveKeys:
    """Reload the keys from their directory.

    Returns:
        The new keys. ``keys`` itself if they are unchanged, are unreadable (a rotation may be under
        way), or did not come from a directory.
    """
    if keys.reload is None:
        return keys
    try:
        found = keys.reload()
    except ValueError:
        return keys
    return keys if found == keys else found


def server_keys(directory: Path) -> tuple[bytes, ...]:
    """Return the public keys that members may present, the current key first."""
    return read_generations(directory / f"{SERVER}.key")


def read_generations(file: Path) -> tuple[bytes, ...]:
    """Read the public key in this file, and then its next and previous keys in a rotation."""
    others = (file.parent / generation / file.name for generation in (NEXT, OLD))
    return tuple(map(read_public, (file, *filter(is_in_rotation, others))))


def is_in_rotation(file: Path) -> bool:
    """Return whether this public key file in ``next/`` or ``old/`` exists and is valid.

    The file is valid only if it was written for the current key of the same name.

    Raises:
        ValueError: This file or the current key's file is unreadable.
    """
    current = file.parents[1] / file.name
    if not (is_present(file) and is_present(current)):
        return False
    text = _rotation_text(read_public(file), read_public(current))
    with _unless_absent(file):
        return file.read_bytes().split() == text.split()
    return False


def write_for_rotation(file: Path, public: bytes, current: bytes) -> None:
    """Write the file of the next or the previous public key in a key rotation.

    The file names the key ``current``, and is accepted only while that is the current key.
    """
    replace_file(file, _rotation_text(public, current))


def _rotation_text(public: bytes, current: bytes) -> bytes:
    return b'metadata\n    valid-beside = "%b"\ncurve\n    public-key = "%b"\n' % (current, public)


def is_present(path: Path) -> bool:
    """Return whether the path exists.

    Raises:
        ValueError: Its directory is unreadable, for example because another user owns it.
    """
    with _unless_absent(path):
        path.stat()
        return True
    return False


def files_in(folder: Path) -> list[Path]:
    """List a folder's files in sorted order. A missing folder counts as empty.

    Raises:
        ValueError: The folder is unreadable, which `glob` would mistake for empty.
    """
    with _unless_absent(folder):
        return sorted(folder.iterdir())
    return []


@contextmanager
def _unless_absent(path: Path) -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, NotADirectoryError):
        pass
    except OSError as error:
        raise _unreadable(path, error) from None


def _unreadable(path: Path, error: OSError) -> ValueError:
    if isinstance(error, PermissionError):
        return ValueError(f"cannot read {path}: permission denied; check its owner")
    why = error.strerror or "no such file"  # zmq calls a missing file invalid
    return ValueError(f"cannot read {path}: {why}; run tiercluster keygen")


def read_pair(path: Path) -> tuple[bytes, bytes]:
    """Read the public and the secret key; ValueError if one is missing or they do not match."""
    public, secret = _read(path)
    if secret is None:
        raise ValueError(f"{path} holds no secret key")
    if zmq.curve_public(secret) != public:
        raise ValueError(f"{path}: its public key does not match its secret key")
    return public, secret


def read_public(path: Path) -> bytes:
    """Read the public key in a file; ValueError if the file is unreadable or invalid."""
    return _read(path)[0]


def _read(path: Path) -> tuple[bytes, bytes | None]:
    """Read a certificate, and return its public key and its secret key, if it has one.

    Error messages of other libraries are not passed on, because they may quote the file.
    """
    try:
        is_small = path.stat().st_size <= MAX_FILE_BYTES and path.is_file()  # devices never end
        public, secret = zmq.auth.load_certificate(path) if is_small else (b"", None)
    except OSError as error:
        raise _unreadable(path, error) from None
    except (ValueError, IndexError):
        raise ValueError(f"{path} is not a key file; run tiercluster keygen") from None
    if not all(_is_key(key) for key in (public, secret) if key is not None):
        raise ValueError(f"{path} is not a key file: a key has {KEY_CHARACTERS} characters of Z85")
    return public, secret


def _is_key(text: bytes) -> bool:
    try:
        return len(text) == KEY_CHARACTERS and len(z85.decode(text)) == KEY_BYTES
    except (KeyError, struct.error):  # not a Z85 character, or a group of five exceeds 32 bits
        return False
