"""The private directory in which a user's clients keep their files, safe from other users.

    DIRECTORY/tiercluster-UID/    only its user may enter
        store/, ...  the cache of `tiercluster.local` (`embedded/directory.py`), and local copies

Another user may be able to rename DIRECTORY or its entries, and so put another directory at this
path. Files are therefore used only through `LocalDirectory.open_pinned`, which checks the directory
that it has opened, and not its path. All methods that access the disk may raise OSError.
"""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from tiercluster.common.files import OpenFile
from tiercluster.errors import Unavailable
from tiercluster.platforms.files import LASTING_TEMP
from tiercluster.platforms.permissions import (
    is_open_to_group_only,
    is_own,
    is_private,
    lets_others_replace,
    revoke_group_access,
)
from tiercluster.platforms.portable import system
from tiercluster.platforms.proc import OWN_PROCESS, file_system_type

OLD_COPIES = "copies"  # the folder in which earlier releases keep their `disk_cache`
COPIES_STAMP = "copies-checked"  # see `embedded/copy_entries.py`
FALLBACK_PARENT = Path(LASTING_TEMP)
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "afs", "lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs"}
    | {"fuse.sshfs", "fuse.glusterfs", "fuse.ceph-fuse", "fuse.juicefs", "fuse.gcsfuse"}
)
SHORT_LIVED_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "overlay", "fuse.fuse-overlayfs", "aufs"})
# Version control and backup tools skip a directory that has these files.
TAGS = {".gitignore": "*\n", "CACHEDIR.TAG": "Signature: 8a477f597d28d172789f06886806bc55\n"}
_FOLDER_FLAGS = os.O_RDONLY | system.O_DIRECTORY | system.O_NOFOLLOW


class LocalDirectory:
    """The private subdirectory ``tiercluster-UID`` of a directory that the user has named.

    Attributes:
        parent: The directory that the user has named.
        name: The ordinary path of the subdirectory, for messages.
        path: The path through which its files are accessed; see `open_pinned`.
    """

    def __init__(self, parent: Path, path: Path | None = None) -> None:
        self.parent = parent
        self.name = parent / f"tiercluster-{system.geteuid()}"
        self.path = path or self.name
        self._folder: OpenFile | None = None  # keeps open the descriptor that ``path`` names

    def prepare(self) -> None:
        """Create the private directory and its parents, if they are missing.

        Raises:
            Unavailable: The location is not suitable for a cache.
        """
        file_system = network_file_system(self.parent)
        if file_system is not None:
            raise Unavailable(
                f"{self.parent} is on a network file system ({file_system}), but a local cache "
                "serves only one machine: choose a directory on a local disk, or run a cluster"
            )

        belongs_to_node = (self.parent / "lock").exists() and (self.parent / "cold").is_dir()
        if belongs_to_node:
            raise Unavailable(
                f"{self.parent} is the --data directory of `tiercluster start`: connect to that "
                "node with Client('HOST:PORT'), or choose another directory"
            )

        self.parent.mkdir(0o700, parents=True, exist_ok=True)
        is_new = not self.path.exists()
        self.path.mkdir(0o700, exist_ok=True)

        if is_new and not is_private(self.path.lstat()):
            # Remove the directory, or the next attempt would advise a chmod, which cannot help.
            with suppress(OSError):
                self.path.rmdir()
            raise Unavailable(
                f"{self.parent} is on a drive that ignores file permissions, so other users could "
                "read or change the cache: choose a directory on another drive"
            )

    def foreign_cache_warning(self) -> str | None:
        """Return a warning if this user has no cache in ``parent``, but another user id has one.

        That happens when a cache is restored under a different user id.
        """
        if os.path.lexists(self.name):
            return None

        other_names = set(glob.glob("tiercluster-[0-9]*", root_dir=self.parent))
        other_names.discard(self.name.name)  # Another process may just have created our cache.
        if not other_names:
            return None

        other_cache = self.parent / min(other_names)
        uid = system.geteuid()
        return (
            f"{other_cache} is the cache of another user id, and is not used; if it is yours, "
            f"rename it to {self.name} and run `chown -R {uid} {self.name}`"
        )

    def open_pinned(self) -> LocalDirectory:
        """Open this directory, and return a copy whose paths still lead to it after a rename.

        The copy's paths go through an open descriptor, so another user cannot redirect them. They
        stay valid for as long as the returned object exists.

        Raises:
            Unavailable: The directory is not private to this user.
        """
        # This first check only gives a better error than `open` would.
        self._check_private(self.name.lstat())

        folder = OpenFile(self.name, _FOLDER_FLAGS)
        status = folder.stat()
        self._check_private(status)

        pinned = self._pin_to_descriptor(folder.descriptor, status)
        pinned._folder = folder
        return pinned

    def is_short_lived(self) -> bool:
        """Return whether this directory is in memory, or in a container's own writable layer."""
        try:
            return file_system_type(_nearest_existing(self.name)) in SHORT_LIVED_FILE_SYSTEMS
        except OSError:
            return False

    def _pin_to_descriptor(self, descriptor: int, status: os.stat_result) -> LocalDirectory:
        """Return a copy of this directory whose path is the descriptor's link in /proc.

        That path leads to the open directory even if another user renames or replaces one of its
        ancestors. Where there are no such links, as on macOS, the copy has the ordinary path.

        Args:
            descriptor: The open directory.
            status: The result of ``fstat`` for that descriptor.

        Raises:
            Unavailable: The ordinary path is needed, but other users could redirect it.
        """
        link = OWN_PROCESS / "fd" / str(descriptor)
        with suppress(OSError):
            if os.path.samestat(link.stat(), status):
                return LocalDirectory(self.parent, path=link)

        # Fall back to the ordinary path, which is safe only if no other user can swap an ancestor.
        ordinary_path = self.name
        for folder in reversed(ordinary_path.parents):
            if lets_others_replace(folder.lstat()) or folder.is_symlink():
                raise Unavailable(
                    f"other users can replace the contents of {folder}: run `chmod +t {folder}` "
                    "if it is yours, or choose another directory"
                )
        self._check_private(ordinary_path.lstat())
        return LocalDirectory(self.parent)

    def _check_private(self, status: os.stat_result) -> None:
        """Raise Unavailable unless this is a directory that only the current user can access."""
        if not stat.S_ISDIR(status.st_mode):
            raise Unavailable(
                f"{self.name} is a link or a file: remove it, or choose another directory"
            )
        if not is_own(status):
            raise Unavailable(
                f"{self.name} belongs to another user: remove it, choose another directory, or "
                f"run `chown -R {system.geteuid()} {self.name}` if you trust that user"
            )
        if not is_private(status) and not self._restore_privacy(status):
            raise Unavailable(
                f"{self.name} is accessible to other users: remove it, or run `chmod -R go= "
                f"{self.name}` if you trust them"
            )

    def _restore_privacy(self, status: os.stat_result) -> bool:
        """Try to revoke the group's access to this directory. Return whether it is private now.

        Nothing is changed if the contents cannot be trusted: if users outside the group have access
        too, or another user owns anything inside.
        """
        if not is_open_to_group_only(status):
            return False

        with closing(OpenFile(self.name, _FOLDER_FLAGS)) as folder:
            is_same_folder = os.path.samestat(folder.stat(), status)
            if not is_same_folder or not _owns_contents(self.name):
                return False
            return revoke_group_access(folder.descriptor)


def _owns_contents(top: Path) -> bool:
    """Return whether everything in a folder, at any depth, belongs to this process's user."""
    for folder, subfolders, files in os.walk(top):
        for name in (*subfolders, *files):
            with suppress(FileNotFoundError):  # another process is already using the cache
                if not is_own(os.lstat(os.path.join(folder, name))):
                    return False
    return True


def default_parent(on_fallback: Callable[[str], None] = lambda why: None) -> Path:
    """Return the user's cache directory, or FALLBACK_PARENT if there is no usable local one.

    In the second case, ``on_fallback`` is called with the reason.
    """
    from platformdirs import user_cache_dir  # noqa: PLC0415 - most programs name a directory

    try:
        path = Path(os.environ.get("XDG_CACHE_HOME") or user_cache_dir())
    except RuntimeError:  # HOME is not set, and the user has no entry in /etc/passwd
        on_fallback("this user has no home directory")
        return FALLBACK_PARENT

    if not path.is_absolute():
        on_fallback(f"{path} is not an absolute path")
    elif not os.access(_nearest_existing(path), os.W_OK):
        on_fallback(f"{path} is not writable")
    elif file_system := network_file_system(path):
        on_fallback(f"{path} is on a network file system ({file_system})")
    else:
        return path
    return FALLBACK_PARENT


def network_file_system(path: Path) -> str | None:
    """Return the type of the network file system that a path is on, such as "nfs".

    The result is None if the file system is local, or unknown, as on macOS.
    """
    try:
        file_system = file_system_type(_nearest_existing(path))
    except OSError:
        return None
    return file_system if file_system in NETWORK_FILE_SYSTEMS else None


def _nearest_existing(path: Path) -> Path:
    """Return the path if it exists, and otherwise its nearest existing ancestor."""
    return next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))
