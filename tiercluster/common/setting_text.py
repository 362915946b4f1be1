"""Reads settings and secrets as people type and save them: with stray spaces, BOMs and commas."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from io import BufferedReader, FileIO

VARIABLE_PREFIX = "TIERCLUSTER_"
MAX_SETTINGS_BYTES = 2**20
MAX_SECRET_BYTES = 4096
FLAG_WORDS = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}


def split_items(text: str) -> list[str]:
    """Split a comma-separated list, trim each item, and leave out the empty ones."""
    items = (item.strip() for item in text.split(","))
    return [item for item in items if item]


def read_variable(environ: Mapping[str, str], name: str) -> str:
    """Return an environment variable without the white space around it; empty if it is unset.

    A value that comes from a file, such as a Kubernetes secret, often ends in a line break, and
    may begin with the file's byte order mark.
    """
    return environ.get(name, "").removeprefix("\ufeff").strip()


def read_settings_file(
    path: str | os.PathLike[str],
    max_bytes: int = MAX_SETTINGS_BYTES,
    opener: Callable[[str, int], int] | None = None,
) -> str:
    """Return the text of a UTF-8 file, without its byte order mark.

    Args:
        path: The file, which may also be a pipe.
        max_bytes: The limit on its size, because the path could be an endless device.
        opener: As for `open`.

    Raises:
        ValueError: The file is unreadable, too long, or not UTF-8. The message does not quote it.
    """
    try:
        # A test may have mocked the built-in `open`.
        with BufferedReader(FileIO(path, opener=opener)) as file:
            content = file.read(max_bytes + 1)
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None

    if len(content) > max_bytes:
        raise ValueError(f"{path} exceeds the limit of {max_bytes} bytes")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError(f"{path} is not UTF-8 text: save it as UTF-8") from None


def read_secret_file(
    path: str | os.PathLike[str], opener: Callable[[str, int], int] | None = None
) -> str:
    """Return a password or a key from a file, trimmed as `read_variable` would trim it.

    Raises:
        ValueError: As for `read_settings_file`.
    """
    return read_settings_file(path, MAX_SECRET_BYTES, opener).strip()
