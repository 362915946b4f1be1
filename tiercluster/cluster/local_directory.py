"""The directory of a local node, through which it and its clients find each other.

    DIRECTORY/tiercluster-UID/    only its user may enter
        keys/        as `tiercluster keygen` makes them; the node admits no others, and locks it
        users        each client holds a shared lock; its text: seconds to linger after the last
        starting     locked until a new node serves; its text: why the last start failed
        running      locked by the node, until its process ends
        serving      locked by the node, until it begins to stop; its text: a `Serving`
        data/        the node's --data
        log, log.1
        copies/      the `disk_cache` of clients, if they name this DIRECTORY; it needs no node

All locks are those of flock(2): they end with their process, however it ends, and the child of a
fork shares them. Different versions of tiercluster meet here, so names and fields must not change.
What touches the disk raises OSError.

Another user may be able to rename DIRECTORY or its entries, and so put a directory with other keys
at this path. Files are therefore used only through `LocalDirectory.opened`, which checks the
directory that it has opened, and not its path. It also removes the links that a restored archive
may have brought (`links`). The node does that for the folder of its disk tier, when it starts.
"""

from __future__ import annotations

import errno
import glob
import json
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path

from tiercluster.common.formats import check_formats
from tiercluster.common.links import cut_off, is_hard_link, ways_out
from tiercluster.errors import Unavailable
from tiercluster.platforms import file_locks
from tiercluster.platforms.proc import OWN_PROCESS, file_system_type

from .net.curve_keys import CLIENT, SERVER, CurveKeys, load_client_keys, make_keys

DATA, COPIES = "data", "copies"
PARTS = f"{DATA}/cold"
NODE_ID = "local"  # also the name of its cluster
START_S = 120.0  # for a node to start, or to save its entries and stop
MAX_TEXT_BYTES = 64 * 1024  # that are read of a file
SPARE_PARENT = Path("/var/tmp")
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "afs", "lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs"}
    | {"fuse.sshfs", "fuse.glusterfs", "fuse.ceph-fuse", "fuse.juicefs", "fuse.gcsfuse"}
)
# Version control and backup tools pass over a directory that has these.
TAGS = {".gitignore": "*\n", "CACHEDIR.TAG": "Signature: 8a477f597d28d172789f06886806bc55\n"}
_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class LockFile:
    """An open file, created if need be. It is closed with its last reference."""

    def __init__(self, path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> None:
        self.path, self._open = path, list[int]()
        self.descriptor = os.open(path, flags, 0o600)
        self._open.append(self.descriptor)

    def close(self) -> None:
        with suppress(IndexError, OSError):  # closed already, perhaps by another thread
            os.close(self._open.pop())

    def __del__(self) -> None:
        """Not `weakref.finalize`, which does nothing once the program has begun to exit."""
        self.close()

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

    @property
    def is_in_place(self) -> bool:
        """False once it was removed, moved or replaced."""
        try:
            return os.path.samestat(self.stat(), self.path.stat())
        except OSError:
            return False

    def stat(self) -> os.stat_result:
        return os.fstat(self.descriptor)

    def read(self) -> str:
        return os.pread(self.descriptor, MAX_TEXT_BYTES, 0).decode(errors="replace")

    def write(self, text: str) -> None:
        os.ftruncate(self.descriptor, os.pwrite(self.descriptor, text.encode(), 0))


@dataclass(frozen=True, slots=True)
class Serving:
    """What a node tells about itself. ``network``: see `this_network`; ``sizes``: bytes, by
    tier."""

    address: str
    pid: int
    version: str
    protocol: int
    host: str
    network: str
    sizes: Mapping[str, int]

    @classmethod
    def read(cls, file: LockFile) -> Serving | None:
        """None if the file is damaged."""
        try:
            found = json.loads(file.read())
            return cls(*(found[field.name] for field in fields(cls)))
        except (ValueError, KeyError, TypeError):
            return None


class LocalDirectory:
    """``parent``: the directory that the user has named. ``name``: the usual path of this one, for
    messages. ``path``: the one by which its files are reached."""

    def __init__(self, parent: Path, path: Path | None = None) -> None:
        self.parent, self.name = parent, parent / f"tiercluster-{os.geteuid()}"
        self.path = path = path or self.name
        self.keys, self.log, self.copies = path / "keys", path / "log", path / COPIES
        self.data = path / DATA
        self.users, self.starting = path / "users", path / "starting"
        self.running, self.serving = path / "running", path / "serving"

    def prepare(self) -> None:
        """Create what is missing. Unavailable if no local node may use this place."""
        if kind := network_file_system(self.parent):
            raise Unavailable(
                f"{self.parent} is on a network file system ({kind}), but a local node serves "
                "only one machine: choose a directory on a local disk, or run a cluster"
            )
        if (self.parent / "lock").exists() and (self.parent / "cold").is_dir():
            raise Unavailable(
                f"{self.parent} is the --data of `tiercluster start`: connect to that node with "
                "Client('HOST:PORT'), or choose another directory"
            )
        self.parent.mkdir(0o700, parents=True, exist_ok=True)
        self.path.mkdir(0o700, exist_ok=True)
        with self.opened() as directory:
            check_formats(directory.data)
            if not directory.keys.exists():
                directory._furnish()

    def foreign_cache(self) -> str:
        """If ``parent`` has only the cache of another user id, as after a restore, a text that says
        so; otherwise empty."""
        if os.path.lexists(self.name):
            return ""
        if not (others := glob.glob("tiercluster-[0-9]*", root_dir=self.parent)):
            return ""
        other, uid = self.parent / min(others), os.geteuid()
        return (
            f"{other} is the cache of another user id, and is not used; if it is yours, move it in "
            f"place of {self.name} and run `chown -R {uid} {self.name}`"
        )

    @contextmanager
    def opened(self, *, with_copies: bool = False) -> Iterator[LocalDirectory]:
        """This directory, with paths that lead to it during the block, whatever is renamed
        meanwhile, and that do not lead out of it. Unavailable unless it is private.
        ``with_copies``: the block uses the files in ``copies``, of which there may be many."""
        self._check_private(self.name.lstat())  # for a better error than that of `open`
        held = LockFile(self.name, _FOLDER)
        try:
            self._check_private(found := held.stat())
            directory = self._by_link(OWN_PROCESS / "fd" / str(held.descriptor), found)
            directory._contain(held, with_copies)
            yield directory
        except OSError as error:
            if isinstance(error.filename, str) and error.filename.startswith(str(OWN_PROCESS)):
                error.filename = str(self.name.joinpath(*Path(error.filename).parts[5:]))
            raise
        finally:
            held.close()

    def _contain(self, held: LockFile, with_copies: bool) -> None:
        """Cut off the `ways_out`. They are sought again under the lock: otherwise one client could
        replace ``users`` after another has replaced and locked it."""
        if not self._ways_out(with_copies):
            return
        file_locks.wait_for(held.descriptor, file_locks.EXCLUSIVE)
        try:
            for path in self._ways_out(with_copies):
                if self.keys in path.parents and not is_hard_link(path):
                    shutil.rmtree(self.keys, ignore_errors=True)  # the others are of no use alone
                cut_off(path)
        finally:
            held.release()

    def _ways_out(self, with_copies: bool) -> list[Path]:
        """A node that runs here has begun without hard links. So this is the origin of a copy, and
        replacing its files would end the node."""
        found = list(ways_out(self.path, (self.path / PARTS, self.copies)))
        if found and self._has_node():
            found = [path for path in found if not is_hard_link(path)]
        if with_copies and self.copies not in found:
            found += ways_out(self.copies)
        return found

    def _has_node(self) -> bool:
        """Not by the lock of ``running``, which a copy with hard links shares."""
        try:
            return LockFile(self.keys, _FOLDER).is_held
        except OSError:
            return False

    def open_file(self, relative: str, flags: int) -> int:
        """The descriptor of one existing large value. It is as safe as `opened`, and much quicker.
        FileNotFoundError also if a link or a pipe is in its way."""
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

    def open_part(self, name: str, flags: int) -> int:
        """`open_file` for one of the node's large values, which its clients write and map."""
        return self.open_file(f"{PARTS}/{name}", flags)

    def enter(self) -> LocalDirectory:
        """Like `opened`, for the life of this process and its children. It becomes their current
        directory."""
        with self.opened() as directory:
            os.chdir(directory.path)
        return self._by_link(OWN_PROCESS / "cwd", os.stat("."))

    def _by_link(self, link: Path, found: os.stat_result) -> LocalDirectory:
        """Without such links, as on macOS, the usual path must be safe from other users."""
        with suppress(OSError):
            if os.path.samestat(link.stat(), found):
                return LocalDirectory(self.parent, link)
        for folder in reversed(self.name.parents):
            above = folder.lstat()
            is_shared = above.st_mode & 0o022 and not above.st_mode & stat.S_ISVTX
            if is_shared or above.st_uid not in (0, os.geteuid()) or folder.is_symlink():
                raise Unavailable(
                    f"other users can replace the contents of {folder}: run `chmod +t {folder}` "
                    "if it is yours, or choose another directory"
                )
        self._check_private(self.name.lstat())
        return self

    def _check_private(self, found: os.stat_result) -> None:
        if not stat.S_ISDIR(found.st_mode):
            raise Unavailable(
                f"{self.name} is a link or a file: remove it, or choose another directory"
            )
        if found.st_uid != os.geteuid():
            raise Unavailable(
                f"{self.name} belongs to another user: remove it, choose another directory, or "
                f"run `chown -R {os.geteuid()} {self.name}` if you trust that user"
            )
        if found.st_mode & 0o077:
            raise Unavailable(
                f"{self.name} is accessible to other users: remove it, or run `chmod -R go= "
                f"{self.name}` if you trust them"
            )

    def client_keys(self) -> CurveKeys:
        """ValueError if they are unusable, or the directory is."""
        try:
            with self.opened() as directory:
                keys = load_client_keys(directory.keys)
        except (OSError, Unavailable) as error:
            raise ValueError(str(error)) from error
        return replace(keys, directory=str(self.keys), reload=self.client_keys)

    def _furnish(self) -> None:
        """Many processes may do this at once: the keys of the first one stay."""
        for name, text in TAGS.items():
            (self.path / name).write_text(text)
        with tempfile.TemporaryDirectory(dir=self.path) as scratch:
            keys = Path(scratch, "keys")
            for name in (SERVER, CLIENT):
                make_keys(keys, name)
            try:
                keys.rename(self.keys)
            except OSError:
                if not self.keys.exists():
                    raise

    def last_serving(self) -> tuple[LockFile, Serving] | None:
        """The file of the node that served last, and may still; None if there is none."""
        try:
            file = LockFile(self.serving, os.O_RDONLY)
        except FileNotFoundError:
            return None
        serving = Serving.read(file)
        return None if serving is None else (file, serving)

    @contextmanager
    def unused(self, users: LockFile) -> Iterator[bool | None]:
        """Whether the node has no client; if so, none can join until the block ends. None while
        another process asks the same: its lock on ``users`` would look like that of a client."""
        with LockFile(self.path, os.O_RDONLY).taken(file_locks.EXCLUSIVE) as is_our_turn:
            if not is_our_turn:
                yield None
                return
            with users.taken(file_locks.EXCLUSIVE) as is_unused:
                yield is_unused


def _open_own(folder: int, name: str, flags: int, kind: int) -> int:
    if stat.S_IFMT(os.lstat(name, dir_fd=folder).st_mode) != kind:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    return os.open(name, flags, dir_fd=folder)


def default_parent(on_fallback: Callable[[str], None] = lambda why: None) -> Path:
    """The user's directory for caches. If that is read-only or on the network, SPARE_PARENT, and
    ``on_fallback`` gets the reason."""
    path = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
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
    """The type of the path's file system, if it is known to be on the network; only on Linux."""
    with suppress(OSError):
        if (kind := file_system_type(_nearest(path))) in NETWORK_FILE_SYSTEMS:
            return kind
    return ""


def _nearest(path: Path) -> Path:
    """The path itself if it exists, else the directory in which it would be created."""
    return next(one for one in (path, *path.parents) if os.path.exists(one))
