"""The secret with which local clients sign pickles: one file for each user, apart from any cache.

A cache's directory gets archived, restored and shared. Whoever can plant a pickle there must not be
able to read the secret, or to plant one beside it.
"""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tiercluster.errors import SerializationError
from tiercluster.operations.local_directory import LocalDirectory, default_parent
from tiercluster.platforms.files import sync_file
from tiercluster.platforms.permissions import revoke_group_access
from tiercluster.platforms.portable import system
from tiercluster.values.signed import Secret, checked_secrets

SECRET_BYTES: Final = 32  # stored in hexadecimal, so that it can be copied into a variable
MAX_FILE_BYTES: Final = 4096

_FOR_PICKLES = "hmac_key"  # the file name of the secret that signs pickles


class LocalSecret(Secret):
    """The user's signing secret, whose file is read or created when it is first needed."""

    def __init__(self, directory: LocalDirectory, name: str = _FOR_PICKLES) -> None:
        super().__init__()
        self._name = name
        self._directory = directory

    def keys(self) -> tuple[bytes, ...]:
        if not self._keys:
            path = secret_path().with_name(self._name)
            try:
                _check_place(path, self._directory)
                self._keys = checked_secrets(read_or_create(path), "its content")
            except (OSError, ValueError) as error:
                raise SerializationError(f"the secret {path} cannot be used: {error}") from None
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the secret out: a copy reads the file of its own machine."""
        return LocalSecret, (self._directory, self._name)


def existing_keys(directory: LocalDirectory | None) -> tuple[bytes, ...]:
    """Return the user's signing keys if a usable secret exists, without creating one.

    Args:
        directory: A cache that is in use. A secret inside it is not usable.
    """
    with suppress(SerializationError):
        if os.path.lexists(secret_path()):
            return LocalSecret(directory or LocalDirectory(default_parent())).keys()
    return ()


def secret_path() -> Path:
    """Return the secret's path. It avoids ``~/.config``, which people often publish."""
    state = os.environ.get("XDG_STATE_HOME", "")
    parent = state if os.path.isabs(state) else os.path.expanduser("~/.local/state")
    return Path(parent, "tiercluster", _FOR_PICKLES)


def _check_place(path: Path, directory: LocalDirectory) -> None:
    """Raise ValueError if the secret would be inside a cache directory.

    A directory that contains the whole home is exempt: nobody restores that from a stranger.
    """
    if not path.is_absolute():
        raise ValueError("this user has no home directory")
    home = _real("~")
    caches = ["~/.cache", os.environ.get("XDG_CACHE_HOME"), directory.parent, directory.path]
    for cache in map(_real, filter(None, caches)):
        if _real(path).is_relative_to(cache) and not home.is_relative_to(cache):
            raise ValueError(f"it would be restored together with the cache in {cache}")


def _real(path: str | Path) -> Path:
    return Path(os.path.realpath(os.path.expanduser(path)))


def read_or_create(path: Path) -> bytes:
    if not os.path.lexists(path):
        _create(path)
    descriptor = system.open(path, os.O_RDONLY | system.O_NONBLOCK)  # a pipe must not block
    with open(descriptor, "rb") as file:
        status = os.fstat(file.fileno())
        if not (stat.S_ISREG(status.st_mode) and revoke_group_access(file.fileno())):
            raise ValueError("it is not a file that only you can access; remove it")
        return file.read(MAX_FILE_BYTES).strip()


def _create(path: Path) -> None:
    """Write a new random secret, unless another process does so first.

    The file is complete before it is linked to its name. Only the first link succeeds, so all
    processes read the same secret.
    """
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as file:  # with the mode 0600
        file.write(f"{os.urandom(SECRET_BYTES).hex()}\n")
        file.flush()
        sync_file(file.fileno())
        with suppress(FileExistsError):
            os.link(file.name, path)
