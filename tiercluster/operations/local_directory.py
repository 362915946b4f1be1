"""The private directory in which one user's clients keep their files.

    DIRECTORY/tiercluster-UID/    only its user may enter
        store/, ...  the cache of `tiercluster.local` (`embedded/directory.py`)
        copies/      the `disk_cache` of clients, if they name this DIRECTORY

Another user may be able to rename DIRECTORY or its entries, and so put another directory at this
path. Files are therefore used only through `LocalDirectory.held`, which checks the directory that
it has opened, and not its path. What touches the disk raises OSError.
"""

from __future__ import annotations

import errno
import glob
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tiercluster.common.files import OpenFile
from tiercluster.common.links import cut_off, is_hard_link, ways_out
from tiercluster.errors import Unavailable
from tiercluster.platforms import file_locks
from tiercluster.platforms.files import HAS_DIR_FD, LASTING_TEMP
from tiercluster.platforms.permissions import (
    is_open_to_group_only,
    is_own,
    is_private,
    lets_others_replace,
    revoke_group_access,
)
from tiercluster.platforms.portable import system
from tiercluster.platforms.proc import OWN_PROCESS, file_system_type

COPIES = "copies"
SPARE_PARENT = Path(LASTING_TEMP)
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "afs", "lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs"}
    | {"fuse.sshfs", "fuse.glusterfs", "fuse.ceph-fuse", "fuse.juicefs", "fuse.gcsfuse"}
)
# Version control and backup tools pass over a directory that has these.
TAGS = {".gitignore": "*\n", "CACHEDIR.TAG": "Signature: 8a477f597d28d172789f06886806bc55\n"}
_FOLDER = os.O_RDONLY | system.O_DIRECTORY | system.O_NOFOLLOW


class LockFile(OpenFile):
    """An open file or folder that can be locked with flock(2). Forked children share the lock."""

    def take(self, mode: int) -> bool:
        """Try to take the lock, SHARED or EXCLUSIVE, without waiting. Return whether it worked."""
        try:
            file_locks.take(self.descriptor, mode)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Unlock the file. Unlike `close`, this also unlocks it for forked children."""
        file_locks.release(self.descriptor)

    @contextmanager
    def taken(self, mode: int) -> Iterator[bool]:
        """Try to take the lock for a ``with`` block, and yield whether it was taken."""
        try:
            yield self.take(mode)
        finally:
            self.release()

    @property
    def is_held(self) -> bool:
        """Whether somebody else has the exclusive lock."""
        with self.taken(file_locks.SHARED) as is_free:
            return not is_free


class LocalDirectory:
    """The private subdirectory ``tiercluster-UID`` of a directory that the user has named.

    Attributes:
        parent: The directory that the user has named.
        name: The ordinary path of the subdirectory, for messages.
        path: The path through which its files are accessed; see `held`.
        copies: The folder of the client's ``disk_cache``.
    """

    def __init__(self, parent: Path, path: Path | None = None) -> None:
        self.parent = parent
        self.name = parent / f"tiercluster-{system.geteuid()}"
        self.path = path or self.name
        self.copies = self.path / COPIES
        self._folder: OpenFile | None = None  # keeps open the descriptor that ``path`` names

    def prepare(self) -> None:
        """Create the missing directories. Raise Unavailable if the place is unfit for a cache."""
        if kind := network_file_system(self.parent):
            raise Unavailable(
                f"{self.parent} is on a network file system ({kind}), but a local cache serves "
                "only one machine: choose a directory on a local disk, or run a cluster"
            )
        if (self.parent / "lock").exists() and (self.parent / "cold").is_dir():
            raise Unavailable(
                f"{self.parent} is the --data of `tiercluster start`: connect to that node with "
                "Client('HOST:PORT'), or choose another directory"
            )
        self.parent.mkdir(0o700, parents=True, exist_ok=True)
        is_new = not self.path.exists()
        self.path.mkdir(0o700, exist_ok=True)
        if is_new and not is_private(self.path.lstat()):
            with suppress(OSError):
                self.path.rmdir()  # or the next attempt would advise chmod, which cannot help
            raise Unavailable(
                f"{self.parent} is on a drive that ignores file permissions, so other users could "
                "read or change the cache: choose a directory on another drive"
            )

    def foreign_cache(self) -> str:
        """Return a warning if ``parent`` has only another user id's cache, and otherwise "".

        That happens when a cache is restored under a different user id.
        """
        if os.path.lexists(self.name):
            return ""
        others = set(glob.glob("tiercluster-[0-9]*", root_dir=self.parent))
        others.discard(self.name.name)  # which another process may just have created
        if not others:
            return ""
        other = self.parent / min(others)
        uid = system.geteuid()
        return (
            f"{other} is the cache of another user id, and is not used; if it is yours, move it in "
            f"place of {self.name} and run `chown -R {uid} {self.name}`"
        )

    def held(self) -> LocalDirectory:
        """Open this directory, and return a copy whose paths are immune to renames.

        The paths stay valid for as long as the returned object exists.

        Raises:
            Unavailable: The directory is not private to this user.
        """
        self._check_private(self.name.lstat())  # for a better error than that of `open`
        folder = OpenFile(self.name, _FOLDER)
        self._check_private(found := folder.stat())
        directory = self._by_link(OWN_PROCESS / "fd" / str(folder.descriptor), found)
        directory._folder = folder
        return directory

    @contextmanager
    def opened_copies(self) -> Iterator[Path]:
        """Yield a rename-proof path to the disk cache's folder, after removing unsafe links.

        A restored archive may have brought such links; see `common/links.py`.
        """
        try:
            directory = self.held()
            directory._contain_copies()
            yield directory.copies
        except OSError as error:
            if isinstance(error.filename, str) and error.filename.startswith(str(OWN_PROCESS)):
                error.filename = str(self.name.joinpath(*Path(error.filename).parts[5:]))
            raise

    def _contain_copies(self) -> None:
        """Remove symbolic links and special files from the disk cache, and copy hard-linked files.

        The search is repeated under a lock. Otherwise one client could replace a file after another
        client has replaced and locked it.
        """

        def found() -> list[Path]:
            is_folder = self.copies.is_dir() and not self.copies.is_symlink()
            if os.path.lexists(self.copies) and not is_folder and not is_hard_link(self.copies):
                return [self.copies]
            return list(ways_out(self.copies))

        if found():
            with closing(LockFile(*file_locks.for_folder(self.path))) as lock:
                file_locks.wait_for(lock.descriptor, file_locks.EXCLUSIVE)
                try:
                    for path in found():
                        cut_off(path)
                finally:
                    lock.release()

    def open_file(self, relative: str, flags: int) -> int:
        """Open the file of a large value without following links, and return its descriptor.

        This is as safe as `held`, and much quicker.

        Raises:
            FileNotFoundError: The file is missing, or its path contains a link or a pipe.
        """
        if not HAS_DIR_FD:
            return system.open(self.name / relative, flags | system.O_NOFOLLOW)
        *folders, name = relative.split("/")
        opened = [os.open(self.name, _FOLDER)]
        try:
            self._check_private(os.fstat(opened[0]))
            for folder in folders:
                opened.append(_open_own(opened[-1], folder, _FOLDER, stat.S_IFDIR))
            return _open_own(opened[-1], name, flags, stat.S_IFREG)
        finally:
            for descriptor in opened:
                os.close(descriptor)

    def _by_link(self, link: Path, found: os.stat_result) -> LocalDirectory:
        """Return this directory as reached through its descriptor's link in /proc.

        Without such links, as on macOS, use the ordinary path, but raise Unavailable if other users
        could redirect that path.
        """
        with suppress(OSError):
            if os.path.samestat(link.stat(), found):
                return LocalDirectory(self.parent, link)
        for folder in reversed(self.name.parents):
            if lets_others_replace(folder.lstat()) or folder.is_symlink():
                raise Unavailable(
                    f"other users can replace the contents of {folder}: run `chmod +t {folder}` "
                    "if it is yours, or choose another directory"
                )
        self._check_private(self.name.lstat())
        return LocalDirectory(self.parent)

    def _check_private(self, found: os.stat_result) -> None:
        if not stat.S_ISDIR(found.st_mode):
            raise Unavailable(
                f"{self.name} is a link or a file: remove it, or choose another directory"
            )
        if not is_own(found):
            raise Unavailable(
                f"{self.name} belongs to another user: remove it, choose another directory, or "
                f"run `chown -R {system.geteuid()} {self.name}` if you trust that user"
            )
        if not is_private(found) and not self._restore_privacy(found):
            raise Unavailable(
                f"{self.name} is accessible to other users: remove it, or run `chmod -R go= "
                f"{self.name}` if you trust them"
            )

    def _restore_privacy(self, found: os.stat_result) -> bool:
        """Revoke the group's access, unless others have access too, or own anything inside.

        Return whether the directory is private now. Nobody else can then reach what is inside.
        """
        if not is_open_to_group_only(found):
            return False

        with closing(OpenFile(self.name, _FOLDER)) as folder:
            is_same_folder = os.path.samestat(folder.stat(), found)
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


def _open_own(folder: int, name: str, flags: int, kind: int) -> int:
    if stat.S_IFMT(os.lstat(name, dir_fd=folder).st_mode) != kind:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    return os.open(name, flags, dir_fd=folder)


def default_parent(on_fallback: Callable[[str], None] = lambda why: None) -> Path:
    """Return the user's cache directory, or SPARE_PARENT if there is no usable local one.

    In the second case, ``on_fallback`` is called with the reason.
    """
    from platformdirs import user_cache_dir  # noqa: PLC0415 - most programs name a directory

    try:
        path = Path(os.environ.get("XDG_CACHE_HOME") or user_cache_dir())
    except RuntimeError:  # HOME is not set, and the user has no entry in /etc/passwd
        on_fallback("this user has no home directory")
        return SPARE_PARENT

    if not path.is_absolute():
        on_fallback(f"{path} is not an absolute path")
    elif not os.access(_nearest(path), os.W_OK):
        on_fallback(f"{path} is not writable")
    elif kind := network_file_system(path):
        on_fallback(f"{path} is on a network file system ({kind})")
    else:
        return path
    return SPARE_PARENT


def network_file_system(path: Path) -> str:
    """Return the type of the path's network file system; "" if local or unknown, as on macOS."""
    with suppress(OSError):
        if (kind := file_system_type(_nearest(path))) in NETWORK_FILE_SYSTEMS:
            return kind
    return ""


def _nearest(path: Path) -> Path:
    """Return the path if it exists, and otherwise its nearest existing ancestor."""
    return next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))
