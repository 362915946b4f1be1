"""Creates and reads the CURVE encryption keys, which are stored as ZeroMQ certificate files.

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
    secret_file = folder / f"{name}.key_secret"
    public_file = folder / f"{name}.key"
    if secret_file.exists():
        raise FileExistsError(f"{secret_file} exists; remove it first to create a new key")

    files = secret_file, public_file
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
    return public_file


def check_directory(directory: str | os.PathLike[str]) -> None:
    """Raise ValueError if a key or a credential string was given instead of a directory.

    The message does not quote the argument, which may be a secret.
    """
    text = os.fspath(directory)
    if is_line(text):
        raise ValueError("a node needs a credentials directory, but this is a client's token")
    if _is_key(text.encode(errors="replace")) and not os.path.exists(text):
        raise ValueError(
            "expected a credentials directory, but got what looks like the text of a key"
        )


def load_client_keys(credentials: str | os.PathLike[str]) -> CurveKeys:
    """Load a client's key pair and the cluster's public keys.

    Args:
        credentials: A key directory, or a one-line credential string.

    Raises:
        ValueError: The string is invalid, or a file is missing or invalid.
    """
    text = os.fspath(credentials)
    if is_line(text):
        return _keys_from_line(parse_line(text))

    check_directory(text)
    directory = os.path.expanduser(text)
    secret_file = Path(directory) / f"{CLIENT}.key_secret"
    if not is_present(secret_file):
        raise ValueError(
            f"cannot read {secret_file}: no such file; ask the cluster's operator for the token "
            f"that {HOW_TO_GET} prints, or for a copy of the directory clients/NAME from the "
            "cluster's credentials"
        )

    public, secret = read_pair(secret_file)
    current_server_key, *other_server_keys = server_keys(Path(directory))
    absolute_directory = os.path.abspath(directory)
    return CurveKeys(
        public=public,
        secret=secret,
        server=current_server_key,
        others=tuple(other_server_keys),
        directory=absolute_directory,
        reload=partial(load_client_keys, absolute_directory),
    )


def _keys_from_line(line: Line) -> CurveKeys:
    """Convert the raw keys of a one-line credential string to ZeroMQ's Z85 encoding."""
    secret = z85.encode(line.secret)
    server, *others = [z85.encode(key) for key in line.servers]
    return CurveKeys(zmq.curve_public(secret), secret, server, tuple(others))


def line_of(keys: CurveKeys, hmac_key: bytes = b"") -> str:
    """Encode the keys as a one-line credential string, which must be kept secret."""
    secret = z85.decode(keys.secret)
    servers = tuple(z85.decode(key) for key in (keys.server, *keys.others))
    return format_line(Line(secret, servers, hmac_key))


def renewed(keys: CurveKeys) -> CurveKeys:
    """Reload the keys from their directory.

    Returns:
        The new keys. ``keys`` itself if they are unchanged, are unreadable (a rotation may be under
        way), or did not come from a directory.
    """
    if keys.reload is None:
        return keys
    try:
        reloaded = keys.reload()
    except ValueError:
        return keys
    return keys if reloaded == keys else reloaded


def server_keys(directory: Path) -> tuple[bytes, ...]:
    """Return the public keys that members may present, the current key first."""
    return read_generations(directory / f"{SERVER}.key")


def read_generations(file: Path) -> tuple[bytes, ...]:
    """Read the public key in this file, and then its next and previous keys in a rotation."""
    files = [file]
    for generation in (NEXT, OLD):
        rotation_file = file.parent / generation / file.name
        if is_in_rotation(rotation_file):
            files.append(rotation_file)
    return tuple(read_public(path) for path in files)


def is_in_rotation(file: Path) -> bool:
    """Return whether this public key file in ``next/`` or ``old/`` exists and is valid.

    The file is valid only if it was written for the current key of the same name.

    Raises:
        ValueError: This file or the current key's file is unreadable.
    """
    current_file = file.parent.parent / file.name
    if not is_present(file) or not is_present(current_file):
        return False

    expected_text = _rotation_text(read_public(file), read_public(current_file))
    with _ignore_missing_file(file):
        return file.read_bytes().split() == expected_text.split()  # whitespace may differ
    return False  # the file has just been removed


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
    with _ignore_missing_file(path):
        path.stat()
        return True
    return False


def files_in(folder: Path) -> list[Path]:
    """List a folder's files in sorted order. A missing folder counts as empty.

    Hidden files are left out, such as the ``._NAME`` that the tar of macOS adds for each file.

    Raises:
        ValueError: The folder is unreadable, which `glob` would mistake for empty.
    """
    with _ignore_missing_file(folder):
        return sorted(file for file in folder.iterdir() if not file.name.startswith("."))
    return []


@contextmanager
def _ignore_missing_file(path: Path) -> Iterator[None]:
    """Leave the block silently if the path is missing, and turn other OSErrors into ValueError."""
    try:
        yield
    except FileNotFoundError, NotADirectoryError:
        pass
    except OSError as error:
        raise _describe_unreadable(path, error) from None


def _describe_unreadable(path: Path, error: OSError) -> ValueError:
    """Return the error to raise for a key file that cannot be read."""
    if isinstance(error, PermissionError):
        return ValueError(f"cannot read {path}: permission denied; check its owner")
    why = error.strerror or "no such file"  # zmq calls a missing file invalid
    return ValueError(
        f"cannot read {path}: {why}; check the path, or create credentials with `tiercluster "
        "keygen`"
    )


def read_pair(path: Path) -> tuple[bytes, bytes]:
    """Read the public and the secret key; ValueError if one is missing or they do not match."""
    public, secret = _read_certificate(path)
    if secret is None:
        raise ValueError(f"{path} holds no secret key")
    if zmq.curve_public(secret) != public:
        raise ValueError(f"{path}: its public key does not match its secret key")
    return public, secret


def read_public(path: Path) -> bytes:
    """Read the public key in a file; ValueError if the file is unreadable or invalid."""
    public, _ = _read_certificate(path)
    return public


def _read_certificate(path: Path) -> tuple[bytes, bytes | None]:
    """Read a certificate, and return its public key and its secret key, if it has one.

    Error messages of other libraries are not passed on, because they may quote the file.
    """
    try:
        # Read only small, regular files, because a device would never end.
        if path.stat().st_size <= MAX_FILE_BYTES and path.is_file():
            public, secret = zmq.auth.load_certificate(path)
        else:
            public = b""  # refused below
            secret = None
    except OSError as error:
        raise _describe_unreadable(path, error) from None
    except ValueError, IndexError:
        raise ValueError(
            f"{path} is not a key file: use a file that `tiercluster keygen` has created"
        ) from None

    if not all(_is_key(key) for key in (public, secret) if key is not None):
        raise ValueError(
            f"{path} is not a key file: a key has {KEY_CHARACTERS} characters in the Z85 encoding. "
            "Use a file that `tiercluster keygen` has created"
        )
    return public, secret


def _is_key(text: bytes) -> bool:
    try:
        return len(text) == KEY_CHARACTERS and len(z85.decode(text)) == KEY_BYTES
    except KeyError, struct.error:  # not a Z85 character, or a group of five exceeds 32 bits
        return False
