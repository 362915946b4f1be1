"""The project that a script or notebook belongs to, by a name that is the same in all checkouts.

See docs/decisions/0087-colleagues-and-laptops.md.
"""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

MAX_HOMES: Final = 256  # that are remembered
GIT_S: Final = 5.0

_PROJECT_FILES = (".git", "pyproject.toml", "setup.py")
_ORIGIN = re.compile(r'^\[remote "origin"\]\n(?:[^\[\n].*\n|\n)*?\s*url *= *(.+)', re.MULTILINE)


class Home(NamedTuple):
    """Where a script or a notebook is.

    Attributes:
        name: The name of its project and its path there. Outside any project, its whole path.
        checkout: The directory of that project with a final slash, or empty.
    """

    name: str = ""
    checkout: str = ""


@lru_cache(MAX_HOMES)
def home_at(path: str) -> Home:
    """``path``: the absolute one of a script, or of a notebook's working directory."""
    folders = [one for one in (Path(path), *Path(path).parents) if one.name and is_project(one)]
    # A pyproject.toml without a name mostly configures a tool for a part of a repository.
    for folder in folders:
        if name := _declared_name(folder) or _repository_name(folder):
            return _within(folder, name, path)
    return _within(folders[0], folders[0].name, path) if folders else Home(path)


def _within(folder: Path, name: str, path: str) -> Home:
    return Home(name + path.removeprefix(str(folder)), f"{folder}{os.sep}")


def is_project(folder: str | Path) -> bool:
    return any(os.path.exists(os.path.join(folder, name)) for name in _PROJECT_FILES)


def _declared_name(folder: Path) -> str:
    with suppress(tomllib.TOMLDecodeError):
        match tomllib.loads(_text_of(folder / "pyproject.toml")):
            case {"project": {"name": str(name)}} | {"tool": {"poetry": {"name": str(name)}}}:
                return name
    return ""


def _repository_name(folder: Path) -> str:
    """Only the end of the origin's URL counts: it is the same for SSH, HTTPS and forks."""
    if not os.path.exists(folder / ".git"):
        return ""
    repository = _repository_of(folder)
    found = _ORIGIN.search(_text_of(repository / "config"))
    origin = found[1].strip('" ').rstrip("/").removesuffix("/.git") if found else ""
    if origin and not os.path.exists(folder / origin / ".git"):  # else it is another checkout
        return re.split("[/:]", origin)[-1].removesuffix(".git").lower()
    if origin:
        repository = _repository_of(folder / origin)
    return _first_commit(repository) or repository.parent.name


def _repository_of(folder: Path) -> Path:
    """In a worktree, ``.git`` is a file that leads to the repository in two steps."""
    link = _text_of(folder / ".git").removeprefix("gitdir:").strip()
    own = folder / (link or ".git")
    return Path(os.path.normpath(own / _text_of(own / "commondir").strip()))


def _first_commit(repository: Path) -> str:
    """Empty if there is none yet, or no git."""
    command = ["git", f"--git-dir={repository}", "rev-list", "--max-parents=0", "HEAD", "--"]
    with suppress(OSError, subprocess.SubprocessError):
        found = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=GIT_S)
        return found.decode().strip().rpartition("\n")[2][:12]
    return ""


def _text_of(path: Path) -> str:
    """Empty unless it is a file that can be read."""
    with suppress(OSError, ValueError):
        return path.read_text("utf-8") if path.is_file() else ""
    return ""
