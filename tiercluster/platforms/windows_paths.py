"""The functions of `os.path`, with results that are spelled like ``C:/data/sales.csv``.

Other packages reach this module as `paths.os_path`.
"""

from __future__ import annotations

import ntpath
import os
import re
from collections.abc import Callable

_DRIVE = re.compile(r"(?:/|//\?/)?([A-Za-z]:/)")  # also as in a file:// URL, or in a long path


def slashed(path: str | os.PathLike[str]) -> str:
    """Return the path with forward slashes, and with its drive in upper case."""
    text = os.fspath(path).replace("\\", "/")
    drive = _DRIVE.match(text)
    return drive[1].upper() + text[drive.end() :] if drive else text


def _slashing(function: Callable[..., str]) -> Callable[..., str]:
    return lambda *paths: slashed(function(*paths))


basename = ntpath.basename
exists = ntpath.exists
getctime = ntpath.getctime
isdir = ntpath.isdir
isfile = ntpath.isfile
islink = ntpath.islink
lexists = ntpath.lexists
samestat = ntpath.samestat
splitext = ntpath.splitext
abspath = _slashing(ntpath.abspath)
dirname = _slashing(ntpath.dirname)
expanduser = _slashing(ntpath.expanduser)
join = _slashing(ntpath.join)
normpath = _slashing(ntpath.normpath)
realpath = _slashing(ntpath.realpath)


def split(path: str) -> tuple[str, str]:
    """Return the directory and the last name."""
    return ntpath.split(slashed(path))


def isabs(path: str) -> bool:
    """Return whether the path begins at a root. Unlike `ntpath.isabs`, this needs no drive."""
    return slashed(path).startswith("/") or ntpath.isabs(path)


def relpath(path: str, start: str) -> str:
    """Return the path from ``start``, or the absolute one if that is on another drive."""
    try:
        return slashed(ntpath.relpath(path, start))
    except ValueError:
        return abspath(path)
