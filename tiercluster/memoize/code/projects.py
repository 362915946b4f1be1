"""The directory of the project that a script or notebook belongs to.

See docs/decisions/0087-colleagues-and-laptops.md.
"""

from __future__ import annotations

import os
import stat
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from tiercluster.platforms.paths import os_path, slashed
from tiercluster.platforms.portable import system

MAX_HOMES: Final = 256  # paths whose `Home` is cached

_PROJECT_FILES = (".git", "pyproject.toml", "setup.py")


class Home(NamedTuple):
    """Where a script or a notebook is.

    Attributes:
        name: The script's file name, or the name of the notebook's directory.
        checkout: The directory of its project, or else its own, with a final slash.
        folder: Its own directory.
    """

    name: str = ""
    checkout: str = ""
    folder: str = ""


@lru_cache(MAX_HOMES)
def home_at(path: str, directory: str) -> Home:
    """Locate a script or a notebook's directory. ``directory`` stands in for a missing project."""
    above = [folder for folder in (Path(directory), *Path(directory).parents) if folder.name]
    folders = [folder for folder in above if is_project(folder, path)] or above
    return Home(os_path.basename(path), f"{slashed(folders[0])}/" if folders else "", directory)


def is_project(folder: str | Path, code: str) -> bool:
    """Whether the folder is a project to which the file or directory ``code`` may belong."""
    return any(_is_trusted(Path(folder, name), code) for name in _PROJECT_FILES)


def _is_trusted(file: Path, code: str) -> bool:
    """Whether the file exists, and has an owner who could edit the code anyway.

    In a shared folder such as /tmp, anybody can put a ``.git`` above the scripts of others.
    """
    try:
        status = os.lstat(file)
        if status.st_uid in (0, system.geteuid()):
            return True
        of_code = os.lstat(os_path.realpath(code))
    except (OSError, ValueError):
        return False
    is_of_group = status.st_gid == of_code.st_gid and bool(of_code.st_mode & stat.S_IWGRP)
    return status.st_uid == of_code.st_uid or is_of_group
