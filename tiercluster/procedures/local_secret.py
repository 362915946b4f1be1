"""The secret with which local clients sign pickles, kept in a per-user file outside any cache.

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

from tiercluster.common.credentials import HMAC_KEY_FILE
from tiercluster.common.files import state_directory
from tiercluster.common.setting_text import read_secret_file
from tiercluster.errors import SerializationError
from tiercluster.operations.local_directory import LocalDirectory, default_parent
from tiercluster.platforms.files import sync_file
from tiercluster.platforms.permissions import revoke_group_access
from tiercluster.platforms.portable import system
from tiercluster.values.signed import Secret, checked_secrets

SECRET_BYTES: Final = 32  # stored in hexadecimal, so that it can be copied into a variable


class LocalSecret(Secret):
    """The user's signing secret, whose file is read or created when it is first needed."""

    def __init__(self, directory: LocalDirectory, name: str = HMAC_KEY_FILE) -> None:
        super().__init__()
        self._name = name
        self._directory = directory

    def keys(self) -> tuple[bytes, ...]:
        """Return the signing keys. The first call reads their file, or creates it.

        Raises:
            SerializationError: The file is unreadable, invalid, or in an unsafe location.
        """
        if self._keys:
            return self._keys

        path = secret_path().with_name(self._name)
        try:
            _check_outside_caches(path, self._directory)
            self._keys = checked_secrets(read_or_create(path), "its content")
        except (OSError, ValueError) as error:
            raise SerializationError(f"the secret file {path} cannot be used: {error}") from None
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the secret out: a copy reads the file of its own machine."""
        return LocalSecret, (self._directory, self._name)


def existing_keys(directory: LocalDirectory | None) -> tuple[bytes, ...]:
    """Return the user's signing keys if a usable secret exists, without creating one.

    Args:
        directory: The cache that is in use, or None for the default cache. A secret inside it is
            not usable.
    """
    if not os.path.lexists(secret_path()):
        return ()

    if directory is None:
        directory = LocalDirectory(default_parent())
    try:
        return LocalSecret(directory).keys()
    except SerializationError:
        return ()


def secret_path() -> Path:
    return state_directory() / HMAC_KEY_FILE


def _check_outside_caches(path: Path, directory: LocalDirectory) -> None:
    """Raise ValueError if the secret's path is inside ``directory`` or the user's cache folder.

    Caches get archived and shared, and whoever has the secret can forge pickles.
    """
    if not path.is_absolute():  # "~" could not be expanded.
        raise ValueError("this user has no home directory")

    home = _resolve("~")
    real_path = _resolve(path)
    locations = ["~/.cache", os.environ.get("XDG_CACHE_HOME"), directory.parent, directory.path]
    caches = [_resolve(location) for location in locations if location]

    for cache in caches:
        # A folder that contains the whole home is exempt: nobody restores that from a stranger.
        if real_path.is_relative_to(cache) and not home.is_relative_to(cache):
            raise ValueError(
                f"it is inside the cache directory {cache}, so anyone with a copy of the cache "
                "would have the secret; set XDG_STATE_HOME to a directory outside the cache"
            )


def _resolve(path: str | Path) -> Path:
    return Path(os.path.realpath(os.path.expanduser(path)))


def read_or_create(path: Path) -> str:
    """Return the secret in a file. If the file is missing, create it with a random secret.

    Raises:
        ValueError: The path is not a regular text file, or other users can access it.
    """
    if not os.path.lexists(path):
        _create_secret(path)
    return read_secret_file(path, opener=_open_private_file)


def _open_private_file(path: str, flags: int) -> int:
    """Open a file, or raise ValueError unless it is a regular one that only the user can access."""
    # Without O_NONBLOCK, opening a named pipe would hang.
    descriptor = system.open(path, flags | system.O_NONBLOCK)
    is_regular_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
    if not is_regular_file or not revoke_group_access(descriptor):
        os.close(descriptor)
        raise ValueError(
            "it must be a regular file that only you can access; delete it to get a new secret"
        )
    return descriptor


def _create_secret(path: Path) -> None:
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
