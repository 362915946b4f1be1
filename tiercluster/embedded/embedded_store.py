"""`EmbeddedStore`: the `Store` of a directory."""

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Callable, Hashable
from functools import lru_cache, partial
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from tiercluster.common.units import exact_size, size_argument
from tiercluster.common.urls import refuse_url
from tiercluster.operations.interface import AsyncConnection, Commit, Namespaces, Store
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.local_directory import SPARE_PARENT, LocalDirectory, default_parent
from tiercluster.operations.operations import GetOp, Operation, Use
from tiercluster.operations.parts import Manifest
from tiercluster.operations.selectors import Selection, selection_of
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import Space, scope_of
from tiercluster.values.serialization import COSTLY_S, IN_SECTIONS, Large, Metadata

from . import entries, eviction, value_files
from .connection import EmbeddedConnection, Size
from .database import Database
from .directory import DAMAGED
from .engine import Engine
from .entries import Transaction, end_of
from .transfers import FileDownload, FileUpload
from .verbs import on_database, on_engine

FILE_BYTES: Final = 128 * 2**10  # above this, a file is quicker than a row
LARGE_COSTLY_S: Final = 1.0  # a large value that took less could take longer to sync than to make

_INSTEAD_OF_URL: Final = (
    "a local cache needs a directory on this machine. For a cluster, use Client.from_url(); "
    "to share results through a bucket, use export_archive() and import_archive()"
)

_log = logging.getLogger("tiercluster")


class Usage(NamedTuple):
    """The size and use of a local cache.

    Attributes:
        entries: The number of live entries in users' namespaces.
        files: The number of values that are stored as files.
        processes: The number of processes that have the store open, including this process.
    """

    entries: int
    used_bytes: int
    limit_bytes: int
    free_disk_bytes: int
    files: int
    processes: int


class EmbeddedStore(Store):
    """The cache in a local directory.

    Args:
        parent: The directory that the user has named.
        size_bytes: A new size limit. None keeps the present limit.
    """

    directory: LocalDirectory
    file_bytes = FILE_BYTES

    def __init__(self, parent: Path, size_bytes: int | None = None) -> None:
        self.directory = LocalDirectory(parent)
        self._settings = parent, size_bytes
        self._size = Size(size_bytes) if size_bytes else None

    @classmethod
    def of(cls, directory: str | os.PathLike[str] | None, size: float | str | None = None) -> Self:
        """Create a store from the arguments of `tiercluster.local`, without opening it.

        Raises:
            TypeError: An argument has the wrong type.
            ValueError: The directory is an empty string or a URL, or the size is invalid.
        """
        if not isinstance(directory, str | os.PathLike | None):
            raise TypeError(f"the directory must be a path or None, not {directory!r}")
        if directory is not None and not os.fspath(directory):
            raise ValueError("the directory is an empty string: pass a path or None")
        refuse_url(directory or "", _INSTEAD_OF_URL)
        size_bytes = None if size is None else size_argument("size", size)
        if size_bytes is not None and size_bytes < eviction.MIN_SIZE_BYTES:
            least = exact_size(eviction.MIN_SIZE_BYTES)
            raise ValueError(f"size must be at least {least}, not {size!r}")
        parent = os.path.expanduser(directory or default_parent(_warn_of_fallback))
        return cls(Path(os.path.realpath(parent)), size_bytes)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EmbeddedStore) and self._settings == other._settings

    def __hash__(self) -> int:
        return hash(self._settings)

    def __reduce__(self) -> tuple[Any, ...]:
        return EmbeddedStore, self._settings, [platform.node()]

    def __setstate__(self, state: list[str]) -> None:
        if (origin := state[0]) != platform.node():
            _warn_of_other_machine(self.directory.parent, origin)

    @property
    def location(self) -> str:
        return str(self.directory.name)

    def identity_for_keys(self) -> object:
        return str(self.directory.parent)  # without the user id, which a restored cache may change

    def connect(self) -> EmbeddedConnection:
        return EmbeddedConnection(self.directory.parent, self._size)

    def connect_async(self) -> AsyncConnection:
        from .event_loop import LoopConnection  # noqa: PLC0415 - asyncio imports sockets

        return LoopConnection(self.connect())

    def open(self) -> Procedure[None]:
        """Open the store now, instead of at the first call."""
        return on_database(lambda _: None)

    def probe(self, space: Space) -> Procedure[Hashable]:
        return on_engine(lambda engine, wait_s: engine.locked(lambda db: db.state.id, wait_s))

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        return cost_s >= (LARGE_COSTLY_S if is_large else COSTLY_S)

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> _Cursor:
        return _Cursor(prefix)

    def delete_selected(
        self, selector: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        selection = selection_of(selector)
        total = yield from _delete_all(selection, on_deleted)
        # A claim can move once within its slot, so a second pass follows any finding:
        # 1. Our first transaction ends before the claim of a running function.
        # 2. That function has written an input. It claims an earlier key, and finds the old intact.
        # 3. We go on behind the new key, and the result would stay there.
        if total and len(slots_with(selection.prefix)) == 1:
            total += yield from _delete_all(selection, on_deleted)
        yield from on_engine(partial(_finish_delete, selection, total if on_deleted else 0))

    def namespaces(self) -> Procedure[Namespaces]:
        scopes = map(scope_of, (yield from on_database(_starts)))
        return Namespaces({name for name in scopes if name is not None}, 0)

    # --- large values ---------------------------------------------------------------------------

    def prefers_file(self, size_bytes: int, *, persists: bool, is_bulk: bool) -> bool:
        return not is_bulk  # each file takes a transaction of its own

    def store_large(self, key: bytes, value: Large, commit: Commit) -> Procedure[int]:
        upload = FileUpload(key, value.metadata, is_mapped=value.flags in IN_SECTIONS)
        yield from upload.send(value.buffers)
        return (yield from upload.finish(value.flags, commit))

    def upload(self, key: bytes, metadata: Metadata) -> FileUpload:
        return FileUpload(key, metadata)

    def download(self, read: Operation, key: bytes, manifest: Manifest) -> FileDownload:
        return FileDownload(key, manifest)

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        def lacking(database: Database) -> set[bytes]:
            paths_of = partial(value_files.paths_of, database.folders)
            return {
                key
                for key, manifest in manifests.items()
                if not all(map(Path.exists, paths_of(manifest)))
            }

        return on_database(lacking)

    # --- for `status` and `doctor` --------------------------------------------------------------

    def usage(self) -> Procedure[Usage]:
        return on_database(_usage)

    def verify(self) -> Procedure[int]:
        """Verify every entry's checksums, remove the damaged values, and return their number.

        A database with a damaged structure is moved away, and the cache starts empty.
        """
        count = 0
        last = b""
        while batch := (yield from on_database(partial(entries.verify, last))):
            last = max(batch)
            if damaged := [key for key, is_intact in batch.items() if not is_intact]:
                yield GetOp(damaged)  # which removes them
                count += len(damaged)
        return count

    def damaged_copy(self) -> Path | None:
        """Return the folder of a damaged database that was set aside, if there is one."""
        aside = self.directory.name / DAMAGED
        return aside if os.path.lexists(aside) else None


class _Cursor:
    """A `Cursor`, which goes through the keys in their order."""

    def __init__(self, prefix: bytes) -> None:
        self.is_done = False
        self._next = prefix
        self._end = end_of(prefix)

    def page(self, most: int) -> Procedure[list[bytes]]:
        def read(database: Database) -> list[bytes]:
            return entries.keys_between(database, self._next, self._end, most)

        keys = yield from on_database(read)
        self.is_done = len(keys) < most
        if keys:
            self._next = keys[-1] + b"\0"
        return keys


def _delete_all(selection: Selection, on_deleted: Callable[[int], object] | None) -> Procedure[int]:
    first: bytes | None = selection.prefix
    total = 0
    while first is not None:
        count, first = yield from on_engine(partial(_delete_some, selection, first))
        if on_deleted is not None:
            on_deleted(count)
        total += count
    return total


def _delete_some(
    selection: Selection, first: bytes, engine: Engine, wait_s: float
) -> tuple[int, bytes | None]:
    """Delete the selected keys in the batch that begins at ``first``.

    Returns:
        The number of live keys deleted, and the key to continue from, or None if all are gone.
    """
    end = end_of(selection.prefix)

    def step(change: Transaction) -> tuple[int, bytes | None]:
        condition = f"{entries.ANY_KIND} AND key >= ? AND key < ? ORDER BY key LIMIT ?"
        found = entries.heads_where(change.database, condition, first, end, eviction.STEP_ENTRIES)
        entries.check_absence(change.database, first)
        selected = [head for head in found if selection.has(head.key)]
        removed = eviction.remove_some(change, selected)
        live = [
            head for head in removed if head.expires > change.now and selection.counts(head.key)
        ]
        passed = found if len(removed) == len(selected) else removed
        return len(live), passed[-1].key + b"\0" if passed else None

    return engine.with_room(partial(engine.in_turns, step, wait_s), 0, wait_s)


def _finish_delete(selection: Selection, count: int, engine: Engine, wait_s: float) -> None:
    """Wait until the deletes are on disk, and give their space back."""
    engine.write(lambda _: None, wait_s)
    if count:
        engine.shrink(wait_s)
        engine.read(Database.keep_reserve, wait_s)
    # A whole namespace was cleared, so look for orphaned files too.
    prefix = selection.prefix
    if not prefix or (selection.is_prefix and len(prefix) == 1 + prefix[0]):
        engine.sweep(wait_s)


def _starts(database: Database) -> list[bytes]:
    """Return the encoded key prefix of each namespace that has entries."""
    found = []
    first = b"\0"
    while keys := entries.keys_between(database, first, end_of(b""), 1):
        start = keys[0][: 1 + keys[0][0]]
        found.append(start)
        first = max(end_of(start), keys[0] + b"\0")
    return found


def _usage(database: Database) -> Usage:
    state = database.read_state()
    statement = f"SELECT count(*) {entries.LIVE_IN_RANGE} AND is_claim = 0"
    count = 0
    for start in filterfalse(entries.is_internal, _starts(database)):
        count += database.query(statement, (start, end_of(start), state.time))[0][0]
    [(files,)] = database.query("SELECT count(*) FROM entries WHERE file_id IS NOT NULL")
    folders = database.folders
    return Usage(
        entries=count,
        used_bytes=database.used_bytes(),
        limit_bytes=state.limit_bytes,
        free_disk_bytes=folders.free_bytes(),
        files=files,
        processes=folders.count_users(),
    )


@lru_cache(maxsize=1)
def _warn_of_fallback(why: str) -> None:
    _log.warning(
        "%s, so local() keeps its cache in %s; to choose the place, pass a directory or set "
        "XDG_CACHE_HOME",
        why,
        SPARE_PARENT,
    )


@lru_cache(maxsize=16)  # workers unpickle a client with every task
def _warn_of_other_machine(parent: Path, origin: str) -> None:
    _log.warning(
        "a local() client of %s has arrived on %s, where %s is a separate cache: neither results "
        "nor invalidations are shared. To share them, run a cluster and use tiercluster.Client",
        origin,
        platform.node(),
        parent,
    )
