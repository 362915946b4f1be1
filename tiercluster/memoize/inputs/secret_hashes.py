"""Hashes the tokens and passwords that a result depends on, so that no reader can guess them.

A long random token gets a short hash with a public salt, which colleagues can compare. A password
could be guessed from such a hash, so it is hashed with a key that never leaves the user's home
directory. Nobody else can compare that hash, and a secret that cannot be compared counts as
changed.
"""

from __future__ import annotations

import hmac
from contextlib import suppress
from functools import cache
from typing import Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.errors import SerializationError
from tiercluster.memoize.hashing.secrets import is_random, is_secret
from tiercluster.platforms.paths import os_path

from . import environment

HASH_BYTES: Final = 8
PUBLIC_HASH_BYTES: Final = 3  # of a random secret; one difference in 16 million goes unnoticed
MAX_FILE_CHARS: Final = 2**20  # the most that is read of a file with secrets

_CREDENTIALS_FILE = lazy_pattern(r"[._](netrc|pgpass)|(\w+_)?(credentials|tokens?)(\.json)?")


def hash_secret(name: str, value: str | None, writer: bytes) -> bytes | None:
    """Return the hash that a result's writer stores for a secret, or None if we cannot compute it.

    Args:
        name: The name of the secret.
        value: Its value, or a URL that has it as its password; None if it is not set.
        writer: The `user_id` of whoever has written the result, or is about to write it.
    """
    if not value:
        return None
    if not is_secret(name, value):  # The rest of a URL is an ordinary input.
        value = environment.password_in(value) or value

    if is_random(name, value):
        salted_hash = hmac.digest(writer, ascii((name, value)).encode(), "sha256")
        return salted_hash[:PUBLIC_HASH_BYTES].ljust(HASH_BYTES, b"\0")

    if _private_key() and writer == user_id():
        return _private_hash(name, value)
    return None


def is_credentials_file(path: str) -> bool:
    """Return whether a file is one in which a library finds an account, such as ``~/.netrc``."""
    return bool(_CREDENTIALS_FILE().fullmatch(os_path.basename(path)))


def secrets_in_file(path: str) -> dict[str, str]:
    """Return the secrets of a ``.env`` file by name, or the whole text of a credentials file.

    The result is empty if the file cannot be read.
    """
    try:
        with open(path, encoding="latin-1") as file:
            text = file.read(MAX_FILE_CHARS)
    except OSError, ValueError:
        return {}

    if environment.is_dotenv(path):
        return environment.dotenv_secrets(text)
    return {"password": text}  # This name selects the private hash, since a person may choose it.


def user_id() -> bytes:
    """Return an opaque identifier for the current user on this machine."""
    return _private_hash()


def _private_hash(*texts: str) -> bytes:
    """Return a hash that only the current user can compute."""
    return hmac.digest(_private_key(), ascii(texts).encode(), "sha256")[:HASH_BYTES]


@cache
def _private_key() -> bytes:
    """Return a key that, unlike the one for pickles, is never shared; empty if none can be kept."""
    # Imported late: most clients need nothing of a local cache.
    from tiercluster.operations.local_directory import LocalDirectory, default_parent  # noqa: PLC0415
    from tiercluster.procedures.local_secret import LocalSecret  # noqa: PLC0415

    with suppress(SerializationError):
        return LocalSecret(LocalDirectory(default_parent()), "private_key").keys()[0]
    return b""
