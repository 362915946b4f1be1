"""Names a script's location (its *home*), in a way that is the same in all checkouts of a project.

All scripts are called ``__main__``, so keys tell them apart by their homes, such as
"shop/jobs/train.py". Outside any project, the user's home directory takes the place of the
checkout, as in "~/train.py". Git's files are only read: the program ``git`` would run commands that
a repository's settings name.

See docs/design/keys.md#scripts.
"""

from __future__ import annotations

import logging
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
_REFLOG_ENTRY = re.compile(r"[0-9a-f]+ ([0-9a-f]+) ")  # the commits before and after

_log = logging.getLogger("tiercluster")


class Home(NamedTuple):
    """The location of a script or a notebook. Pickles of cached functions contain this class.

    Attributes:
        name: The name of its project and its path there. Outside any project, "~" and its path in
            the user's home directory, or else its whole path.
        checkout: The directory of that project, or the user's home directory, with a final slash.
            Empty if the script is in neither.
        path: Its absolute path; empty in the `possible_homes`.
        module: Its name as a module, if ``python -m`` has run it. ``name`` and ``path`` are then
            empty, as for an imported module.
    """

    name: str = ""
    checkout: str = ""
    path: str = ""
    module: str = ""


@lru_cache(MAX_HOMES)
def home_at(path: str) -> Home:
    """Find the project that contains the script or notebook directory at this absolute path."""
    best = next(possible_homes(path))
    return best._replace(path=path)


def possible_homes(path: str) -> Iterator[Home]:
    """Yield the names by which a script may be known in cache keys, the best first.

    A name consists of the script's project and its path there, such as "shop/jobs/train.py". New
    results are stored under the first name. Older results may have one of the others, for example
    if they date from before the project got a pyproject.toml or a Git remote.
    """
    ancestors = [folder for folder in (Path(path), *Path(path).parents) if folder.name]
    projects = [folder for folder in ancestors if is_project(folder, path)]

    # The best names for a project are those that its pyproject.toml and its Git repository give.
    for folder in projects:
        for project_name in _project_names(folder, path):
            yield _home_in_project(path, folder, project_name)

    # Fall back to the names of the folders. They come later because a pyproject.toml that declares
    # no name often only configures a tool for a subfolder of the real project.
    for folder in projects:
        yield _home_in_project(path, folder, project_name=folder.name)

    # Outside any project, the user's home directory takes the place of the checkout.
    for prefix in user_home_prefixes():
        if f"{path}/".startswith(prefix):
            yield _home_in_project(path, Path(prefix), project_name="~")
            return
    yield Home(name=path)


def user_home_prefixes() -> tuple[str, ...]:
    """Return the user's home directory with a final slash, and its real path if that differs.

    The result is empty if the user has no home directory, as with ``HOME=/`` in a container.
    """
    return _prefixes_of(os_path.expanduser("~"))


@lru_cache(MAX_HOMES)
def _prefixes_of(directory: str) -> tuple[str, ...]:
    if not os_path.isabs(directory):
        return ()
    spellings = dict.fromkeys([os_path.normpath(directory), os_path.realpath(directory)])
    is_file_system_root = any(spelling.endswith("/") for spelling in spellings)
    return () if is_file_system_root else tuple(f"{spelling}/" for spelling in spellings)


def _project_names(folder: Path, script_path: str) -> Iterator[str]:
    """Yield the names that a project's pyproject.toml and Git repository give it, in that order."""
    if _is_trusted(folder / "pyproject.toml", script_path):
        declared_name = _name_in_pyproject(folder)
        if declared_name:
            yield declared_name

    if _is_trusted(folder / ".git", script_path):
        yield from (name for name in _repository_names(folder) if name)


def _home_in_project(script_path: str, folder: Path, project_name: str) -> Home:
    root = slashed(folder)
    return Home(name=project_name + script_path.removeprefix(root), checkout=f"{root}/")


def is_project(folder: str | Path, code_path: str) -> bool:
    """Return whether a folder is a project to which the code at ``code_path`` may belong."""
    return any(_is_trusted(Path(folder, name), code_path) for name in _PROJECT_FILES)


def _is_trusted(project_file: Path, code_path: str) -> bool:
    """Return whether a file such as ``.git`` exists, and has an owner who could edit the code.

    In a shared folder such as /tmp, anybody can put a ``.git`` above the scripts of others.
    """
    try:
        file_status = os.lstat(project_file)
        if file_status.st_uid in (0, system.geteuid()):  # root, or the current user
            return True
        code_status = os.lstat(os_path.realpath(code_path))
    except OSError, ValueError:
        return False

    has_same_owner = file_status.st_uid == code_status.st_uid
    has_same_group = file_status.st_gid == code_status.st_gid
    group_may_edit_code = bool(code_status.st_mode & stat.S_IWGRP)
    return has_same_owner or (has_same_group and group_may_edit_code)


def _name_in_pyproject(folder: Path) -> str | None:
    """Return the project name that a folder's pyproject.toml declares, if any."""
    file = folder / "pyproject.toml"
    text = _read_text_or_empty(file)
    if not text:
        return None

    import tomllib  # noqa: PLC0415 - slow to import, and many scripts have no such file

    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # Includes huge numbers and very deep nesting.
        _warn_of_invalid_toml(file, str(error))
        return None

    match document:
        case {"project": {"name": str(name)}} | {"tool": {"poetry": {"name": str(name)}}}:
            return name
    return None


@lru_cache(MAX_HOMES)  # so that each problem is logged once
def _warn_of_invalid_toml(file: Path, problem: str) -> None:
    _log.warning(
        "%s is not valid TOML: %s. The project's name cannot be read, so its scripts may not find "
        "their stored results. Fix the file, and start the program again.",
        file,
        problem,
    )


def _repository_names(checkout: Path) -> Iterator[str]:
    """Yield possible names for a Git repository, starting with one that all its clones share."""
    git_directory, origin_url = _follow_local_clones(checkout)
    if origin_url:
        # "git@host:acme/shop.git" gives "shop". That is the same for SSH, HTTPS and forks.
        last_segment = re.split("[/:]", slashed(origin_url))[-1]
        yield last_segment.removesuffix(".git").lower()

    # The other names do not depend on a remote, and the most stable comes first.
    # The oldest commit in the reflog stays the same when the repository is moved.
    oldest_entry = _REFLOG_ENTRY.match(_read_text_or_empty(git_directory / "logs/HEAD"))
    if oldest_entry:
        yield oldest_entry[1][:NAME_CHARS]

    is_in_use = any(os_path.exists(git_directory / name) for name in ("index", "packed-refs"))
    if is_in_use:
        location = os.fsencode(os_path.realpath(git_directory))
        yield sha256(location).hexdigest()[:NAME_CHARS]

    yield git_directory.parent.name


def _follow_local_clones(checkout: Path) -> tuple[Path, str | None]:
    """Return the Git directory and remote URL (if any) of the original checkout on this disk.

    A checkout's remote may be another local checkout, which may be a local clone in turn.
    """
    for _ in range(MAX_CLONES):
        git_directory = _git_directory_of(checkout)
        origin_url = _origin_url(git_directory)
        if not origin_url:
            return git_directory, None

        is_origin_local = os_path.exists(checkout / origin_url / ".git")
        if not is_origin_local:
            return git_directory, origin_url
        checkout = checkout / origin_url
    return git_directory, None


def _origin_url(git_directory: Path) -> str | None:
    """Return the URL of the remote "origin", or else of the first remote, if there is any."""
    config = _read_text_or_empty(git_directory / "config")
    urls_by_remote: dict[str, str] = dict(_REMOTE.findall(config))
    if not urls_by_remote:
        return None

    url = urls_by_remote.get("origin") or next(iter(urls_by_remote.values()))
    return url.strip('" ').rstrip("/").removesuffix("/.git")


def _git_directory_of(checkout: Path) -> Path:
    """Return the directory in which Git keeps a checkout's repository, usually ``.git``.

    In a worktree, ``.git`` is a file that names another directory. The file ``commondir`` in there
    then leads to the repository.
    """
    worktree_link = _read_text_or_empty(checkout / ".git").removeprefix("gitdir:").strip()
    directory = checkout / (worktree_link or ".git")
    common_directory = _read_text_or_empty(directory / "commondir").strip()
    return Path(os_path.normpath(directory / common_directory))


def _read_text_or_empty(path: Path) -> str:
    """Return the text of a file; empty if the path is not a readable file."""
    with suppress(OSError, ValueError):
        return path.read_text("utf-8-sig", "replace") if path.is_file() else ""
    return ""
