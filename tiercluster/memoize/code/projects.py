"""The project that a script or notebook belongs to, by a name that is the same in all checkouts.

Git's files are only read. The program ``git`` would run commands that a repository's settings name.

See docs/design/keys.md#scripts.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from tiercluster.platforms.paths import os_path, slashed
from tiercluster.platforms.portable import system

MAX_HOMES: Final = 256  # paths whose `Home` is cached
MAX_CLONES: Final = 8  # links that are followed in a chain of local clones
NAME_CHARS: Final = 12  # the length of a hash that names a repository

_PROJECT_FILES = (".git", "pyproject.toml", "setup.py")
_REMOTE = re.compile(r'^\[remote "(.+)"\]\n(?:[^\[\n].*\n|\n)*?\s*url *= *(.+)', re.MULTILINE)
_LOG_ENTRY = re.compile(r"[0-9a-f]+ ([0-9a-f]+) ")  # the commits before and after


class Home(NamedTuple):
    """Where a script or a notebook is.

    Attributes:
        name: The name of its project and its path there. Outside any project, its whole path.
        checkout: The directory of that project with a final slash, or empty.
        path: Its absolute path; empty in the `possible_homes`.
    """

    name: str = ""
    checkout: str = ""
    path: str = ""


@lru_cache(MAX_HOMES)
def home_at(path: str) -> Home:
    """Find the project that contains the script or notebook directory at this absolute path."""
    return next(possible_homes(path))._replace(path=path)


def possible_homes(path: str) -> Iterator[Home]:
    """Yield a script's home, and then those that it had while its project was less complete."""
    above = [folder for folder in (Path(path), *Path(path).parents) if folder.name]
    folders = [folder for folder in above if is_project(folder, path)]
    # A pyproject.toml without a name mostly configures a tool for a part of a repository.
    for folder in folders:
        if _is_trusted(folder / "pyproject.toml", path) and (name := _declared_name(folder)):
            yield _within(folder, name, path)
        if _is_trusted(folder / ".git", path):
            yield from (_within(folder, name, path) for name in _repository_names(folder) if name)
    yield from (_within(folder, folder.name, path) for folder in folders)
    yield Home(path)


def _within(folder: Path, name: str, path: str) -> Home:
    return Home(name + path.removeprefix(slashed(folder)), f"{slashed(folder)}/")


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


def _declared_name(folder: Path) -> str:
    if not (text := _text_of(folder / "pyproject.toml")):
        return ""
    import tomllib  # noqa: PLC0415 - slow to import, and many scripts have no such file

    with suppress(tomllib.TOMLDecodeError):
        match tomllib.loads(text):
            case {"project": {"name": str(name)}} | {"tool": {"poetry": {"name": str(name)}}}:
                return name
    return ""


def _repository_names(folder: Path) -> Iterator[str]:
    """Yield the names of a Git repository. The first is the same in all its clones.

    Only the last segment of the origin's URL is used: it is the same for SSH, HTTPS and forks.
    """
    for _ in range(MAX_CLONES):
        repository = _repository_of(folder)
        if not (origin := _origin_of(repository)):
            break
        folder /= origin
        if not os_path.exists(folder / ".git"):  # else it is another checkout
            yield re.split("[/:]", slashed(origin))[-1].removesuffix(".git").lower()
            break
    yield from _names_without_origin(repository)


def _origin_of(repository: Path) -> str:
    """Return the URL of the remote "origin", or else of the first remote; empty if none."""
    urls: dict[str, str] = dict(_REMOTE.findall(_text_of(repository / "config")))
    url = urls.get("origin") or next(iter(urls.values()), "")
    return url.strip('" ').rstrip("/").removesuffix("/.git")


def _repository_of(folder: Path) -> Path:
    """Return the Git directory of a checkout.

    In a worktree, ``.git`` is a file that leads to the repository in two steps.
    """
    link = _text_of(folder / ".git").removeprefix("gitdir:").strip()
    own = folder / (link or ".git")
    return Path(os_path.normpath(own / _text_of(own / "commondir").strip()))


def _names_without_origin(repository: Path) -> Iterator[str]:
    """Yield the names of a repository that need no remote, the best first.

    They are the oldest commit in the reflog, a hash of the location, and the name of the folder.
    """
    if oldest := _LOG_ENTRY.match(_text_of(repository / "logs/HEAD")):
        yield oldest[1][:NAME_CHARS]
    if any(os_path.exists(repository / name) for name in ("index", "packed-refs")):
        yield sha256(os.fsencode(os_path.realpath(repository))).hexdigest()[:NAME_CHARS]
    yield repository.parent.name


def _text_of(path: Path) -> str:
    """Return the text of a file; empty if the path is not a readable file."""
    with suppress(OSError, ValueError):
        return path.read_text("utf-8", "replace") if path.is_file() else ""
    return ""
