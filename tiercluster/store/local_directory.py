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
from tiercluster.platforms.permissions import is_own, is_private, lets_others_replace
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
    """An open file or folder, with its flock(2). The child of a fork shares that."""

    def take(self, mode: int) -> bool:
        """Take the lock, SHARED or EXCLUSIVE, if that is possible now."""
        try:
            file_locks.take(self.descriptor, mode)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Unlike `close`, this also ends the lock for the children that have inherited it."""
        file_locks.release(self.descriptor)

    @contextmanager
    def taken(self, mode: int) -> Iterator[bool]:
        """`take`, for the time of a block."""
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
    """``parent``: the directory that the user has named. ``name``: the usual path of this one, for
    messages. ``path``: the one by which its files are reached."""

    def __init__(self, parent: Path, path: Path | None = None) -> None:
        self.parent = parent
        self.name = parent / f"tiercluster-{system.geteuid()}"
        self.path = path or self.name
        self.copies = self.path / COPIES
        self._folder: OpenFile | None = None  # which ``path`` leads through

    def prepare(self) -> None:
        """Create what is missing. Unavailable if no local cache may use this place."""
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
        self.path.mkdir(0o700, exist_ok=True)

    def foreign_cache(self) -> str:
        """If ``parent`` has only the cache of another user id, as after a restore, a text that says
        so; otherwise empty."""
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
        """Return this directory, with paths that lead to it for as long as the result exists,
        whatever is renamed meanwhile. Unavailable unless it is private."""
        self._check_private(self.name.lstat())  # for a better error than that of `open`
        folder = OpenFile(self.name, _FOLDER)
        self._check_private(found := folder.stat())
        directory = self._by_link(OWN_PROCESS / "fd" / str(folder.descriptor), found)
        directory._folder = folder
        return directory

    @contextmanager
    def opened_copies(self) -> Iterator[Path]:
        """Yield the path of ``copies`` as `held` gives it, without the links that a restored
        archive may have brought (`links`)."""
        try:
            directory = self.held()
            directory._contain_copies()
            yield directory.copies
        except OSError as error:
            if isinstance(error.filename, str) and error.filename.startswith(str(OWN_PROCESS)):
                error.filename = str(self.name.joinpath(*Path(error.filename).parts[5:]))
            raise

    def _contain_copies(self) -> None:
        """Cut off the `ways_out`. They are sought again under a lock: otherwise one client could
        replace a file after another has replaced and locked it."""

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
        """The descriptor of one existing large value. It is as safe as `held`, and much quicker.
        FileNotFoundError also if a link or a pipe is in its way."""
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
        """Without such links, as on macOS, the usual path must be safe from other users."""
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
        if not is_private(found):
            raise Unavailable(
                f"{self.name} is accessible to other users: remove it, or run `chmod -R go= "
                f"{self.name}` if you trust them"
            )


def _open_own(folder: int, name: str, flags: int, kind: int) -> int:
    if stat.S_IFMT(os.lstat(name, dir_fd=folder).st_mode) != kind:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    return os.open(name, flags, dir_fd=folder)


def default_parent(on_fallback: Callable[[str], None] = lambda why: None) -> Path:
    """The user's directory for caches. If that is read-only or on the network, SPARE_PARENT, and
    ``on_fallback`` gets the reason."""
    from platformdirs import user_cache_dir  # noqa: PLC0415 - most programs name a directory

    path = Path(os.environ.get("XDG_CACHE_HOME") or user_cache_dir())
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
    """The type of the path's file system, if it is known to be on the network; not on macOS."""
    with suppress(OSError):
        if (kind := file_system_type(_nearest(path))) in NETWORK_FILE_SYSTEMS:
            return kind
    return ""


def _nearest(path: Path) -> Path:
    """The path itself if it exists, else the directory in which it would be created."""
    return next(one for one in (path, *path.parents) if os.path.exists(one))
