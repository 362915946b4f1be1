"""The store behind `tiercluster.local`: a cache in a directory, which needs no server."""

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Callable, Hashable
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from tiercluster.common.units import exact_size, size_argument
from tiercluster.common.urls import refuse_url
from tiercluster.operations.interface import AsyncConnection, Commit, Namespaces, Store
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.local_directory import FALLBACK_PARENT, LocalDirectory, default_parent
from tiercluster.operations.operations import DeleteOp, GetOp, Operation, Use
from tiercluster.operations.parts import Manifest
from tiercluster.operations.selectors import Selection, selection_of
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import COSTLY_S, IN_SECTIONS
from tiercluster.values.envelopes import Large, Metadata
from tiercluster.values.keys import Space, scope_of

from . import copy_entries, entries, eviction, value_files
from .connection import EmbeddedConnection, SizeLimit
from .copy_entries import CopyUsage
from .database import Database
from .directory import DAMAGED_FOLDER
from .engine import Engine
from .entries import key_successor, prefix_upper_bound
from .handlers import run_with_database, run_with_engine
from .transaction import Transaction

if TYPE_CHECKING:
    from .transfers import FileDownload, FileUpload

MAX_ROW_VALUE_BYTES: Final = 128 * 2**10  # above this size, a file is faster than a database row
# A large value that was computed faster than this could take longer to sync than to recompute.
LARGE_COSTLY_S: Final = 1.0

_URL_ADVICE: Final = (
    "a local cache needs a directory on this machine. For a cluster, use Client.from_url(); "
    "to share results through a bucket, use export_archive() and import_archive()"
)

_log = logging.getLogger("tiercluster")


class Usage(NamedTuple):
    """The size and use of a local cache.

    Attributes:
        entries: The number of live entries in users' namespaces.
        files: The number of values that are stored as files, including copies.
        processes: The number of processes that have the store open, including this process.
        copies: The number of copies of a cluster's values, which take ``copies_bytes``.
    """

    entries: int
    used_bytes: int
    limit_bytes: int
    free_disk_bytes: int
    files: int
    processes: int
    copies: int
    copies_bytes: int


class EmbeddedStore(Store):
    """The cache in a local directory.

    Args:
        parent: The directory that the user has named.
        size_bytes: A new size limit. None keeps the present limit.
    """

    directory: LocalDirectory
    file_bytes = MAX_ROW_VALUE_BYTES

    def __init__(self, parent: Path, size_bytes: int | None = None) -> None:
        self.directory = LocalDirectory(parent)
        self._init_args = (parent, size_bytes)
        self._size_limit = SizeLimit(size_bytes) if size_bytes else None

    @classmethod
    def of(cls, directory: str | os.PathLike[str] | None, size: float | str | None = None) -> Self:
        """Create a store from the arguments of `tiercluster.local`, without opening it.

        Raises:
            TypeError: An argument has the wrong type.
            ValueError: The directory is an empty string or a URL, or the size is invalid.
        """
        _validate_directory(directory)
        size_bytes = None if size is None else _parse_size(size)

        if directory is None:
            directory = default_parent(_warn_of_fallback)
        parent = os.path.realpath(os.path.expanduser(directory))
        return cls(Path(parent), size_bytes)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EmbeddedStore) and self._init_args == other._init_args

    def __hash__(self) -> int:
        return hash(self._init_args)

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickle records its host, so that `__setstate__` can warn if it is loaded on another.
        return EmbeddedStore, self._init_args, [platform.node()]

    def __setstate__(self, state: list[str]) -> None:
        original_host = state[0]
        if original_host != platform.node():
            _warn_of_other_machine(self.directory.parent, original_host)

    @property
    def location(self) -> str:
        return str(self.directory.name)

    def identity_for_keys(self) -> object:
        # This leaves out the user id in the folder's name, which a restored cache may change.
        return str(self.directory.parent)

    def connect(self) -> EmbeddedConnection:
        return EmbeddedConnection(self.directory.parent, self._size_limit)

    def connect_async(self) -> AsyncConnection:
        # asyncio imports the socket module, which a local cache does not otherwise need.
        from .event_loop import AsyncEmbeddedConnection  # noqa: PLC0415

        return AsyncEmbeddedConnection(self.connect())

    def open(self) -> Procedure[None]:
        """Open the store now, instead of at the first call."""
        return run_with_database(lambda _database: None)

    def probe(self, space: Space) -> Procedure[Hashable]:
        """Check that the database can be opened and locked for writing, and return its id."""

        def read_id_under_lock(engine: Engine, timeout_s: float) -> bytes:
            return engine.run_locked(lambda database: database.state.id, timeout_s)

        return run_with_engine(read_id_under_lock)

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        min_cost_s = LARGE_COSTLY_S if is_large else COSTLY_S
        return cost_s >= min_cost_s

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> _Cursor:
        return _Cursor(prefix)

    def delete_selected(
        self, selector: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        """Delete all keys that the selector matches, and wait until that is on disk.

        ``on_deleted``, if given, is called with the number of keys in each deleted batch.
        """
        selection = selection_of(selector)
        deleted_count = yield from _delete_matching_keys(selection, on_deleted)

        # Make a second pass if all selected keys share one slot, as those of one cached call
        # do. A running call may move its claim once within that slot, and so escape one pass:
        # 1. Our first batch ends before the claim.
        # 2. The function moves it to an earlier key, and sees that it has not been deleted.
        # 3. We continue after the new key, so the function's result would survive the delete.
        is_single_slot = len(slots_with(selection.prefix)) == 1
        if deleted_count > 0 and is_single_slot:
            deleted_count += yield from _delete_matching_keys(selection, on_deleted)

        # Give the disk space back at once only after a user's delete. Those pass `on_deleted`.
        reclaim_space = deleted_count > 0 and on_deleted is not None
        yield from run_with_engine(partial(_finish_delete, selection, reclaim_space=reclaim_space))

    def namespaces(self) -> Procedure[Namespaces]:
        """Return the names of the namespaces that have entries."""
        prefixes = yield from run_with_database(_list_namespace_prefixes)

        names = set()
        for prefix in prefixes:
            name = scope_of(prefix)
            if name is not None:
                names.add(name)
        return Namespaces(names, unnamed_entries=0)

    # --- large values ---------------------------------------------------------------------------

    def prefers_file(self, size_bytes: int, *, persists: bool, is_bulk: bool) -> bool:
        return not is_bulk  # Each file takes a transaction of its own.

    def store_large(
        self, key: bytes, value: Large, commit: Commit, *, is_result: bool = False
    ) -> Procedure[int]:
        from .transfers import FileUpload  # noqa: PLC0415

        has_arrays = value.flags in IN_SECTIONS
        upload = FileUpload(key, value.metadata, will_be_mapped=has_arrays)
        yield from upload.send(value.buffers)
        return (yield from upload.finish(value.flags, commit))

    def upload(self, key: bytes, metadata: Metadata) -> FileUpload:
        from .transfers import FileUpload  # noqa: PLC0415

        return FileUpload(key, metadata)

    def download(
        self, read: Operation, key: bytes, manifest: Manifest, *, is_result: bool = False
    ) -> FileDownload:
        from .transfers import FileDownload  # noqa: PLC0415

        return FileDownload(key, manifest)

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        """Return the keys of those large values that are missing at least one file."""

        def find_incomplete(database: Database) -> set[bytes]:
            incomplete_keys = set()
            for key, manifest in manifests.items():
                if not value_files.has_all_files(database.folders, manifest):
                    entries.warn_if_file_is_lost(database, manifest.id)
                    incomplete_keys.add(key)
            return incomplete_keys

        return run_with_database(find_incomplete)

    # --- for `status` and `doctor` --------------------------------------------------------------

    def usage(self) -> Procedure[Usage]:
        """Return how many entries the cache has, and how much space they take."""
        return run_with_database(_measure_usage)

    def verify(self) -> Procedure[int]:
        """Remove the values that fail their checksums or lack a file, and return their number.

        A database with a damaged structure is moved away, and the cache starts empty.
        """
        lost = yield from run_with_database(entries.find_lost)
        for header in lost:
            yield DeleteOp((header.key,), header.version)

        damaged_count = len(lost)
        last_key = b""  # This sorts before all keys.
        while True:
            verify_batch = partial(entries.verify_next_batch, after_key=last_key)
            is_intact_by_key = yield from run_with_database(verify_batch)
            if not is_intact_by_key:
                return damaged_count
            last_key = max(is_intact_by_key)

            damaged_keys = [key for key, is_intact in is_intact_by_key.items() if not is_intact]
            if damaged_keys:
                yield GetOp(damaged_keys)  # Reading a damaged value removes it.
                damaged_count += len(damaged_keys)

    def damaged_copy(self) -> Path | None:
        """Return the folder of a damaged database that was moved aside, if there is one."""
        folder = self.directory.name / DAMAGED_FOLDER
        return folder if os.path.lexists(folder) else None


class _Cursor:
    """A `Cursor` that lists the keys with a given prefix, in sorted order."""

    def __init__(self, prefix: bytes) -> None:
        self.is_done = False
        self._start = prefix
        self._end = prefix_upper_bound(prefix)
        self._includes_lost_values = False

    def skip(self, stem: bytes) -> None:
        if self._start.startswith(stem):
            self._start = prefix_upper_bound(stem)

    def include_every_copy(self) -> None:
        self._includes_lost_values = True  # A running call may rely on such an entry's version.

    def listable_version(self) -> Procedure[int | None]:
        """Sync all earlier removals, since a power cut could otherwise undo an eviction."""

        def write_nothing(engine: Engine, timeout_s: float) -> int:
            engine.write(lambda _transaction: None, timeout_s)
            return 0

        return run_with_engine(write_nothing)

    def page(self, most: int) -> Procedure[list[bytes]]:
        """Return up to ``most`` further keys, and move the cursor past them."""

        lost_keys = set[bytes]()

        def list_next_keys(database: Database) -> list[bytes]:
            keys = entries.list_keys(database, self._start, self._end, limit=most)
            if keys and not self._includes_lost_values:
                in_page = f"{entries.USE_KEY_INDEX} AND key BETWEEN ? AND ?"
                lost = entries.find_lost(database, in_page, keys[0], keys[-1])
                lost_keys.update(header.key for header in lost)
            return keys

        keys = yield from run_with_database(list_next_keys)
        self.is_done = len(keys) < most
        if keys:
            self._start = key_successor(keys[-1])
        return [key for key in keys if key not in lost_keys] if lost_keys else keys


# --- arguments ------------------------------------------------------------------------------------


def _validate_directory(directory: str | os.PathLike[str] | None) -> None:
    """Raise TypeError or ValueError unless the argument is None or a local path."""
    if directory is None:
        return

    if not isinstance(directory, str | os.PathLike):
        raise TypeError(f"the directory must be a path or None, not {directory!r}")
    if not os.fspath(directory):
        raise ValueError("the directory is an empty string: pass a path or None")
    refuse_url(directory, _URL_ADVICE)


def _parse_size(size: float | str) -> int:
    """Convert a size limit such as "2GiB" to bytes. Raise ValueError if it is too small."""
    size_bytes = size_argument("size", size)
    if size_bytes < eviction.MIN_CACHE_BYTES:
        minimum = exact_size(eviction.MIN_CACHE_BYTES)
        raise ValueError(f"size must be at least {minimum}, not {size!r}")
    return size_bytes


# --- deleting many keys ---------------------------------------------------------------------------


class _DeleteProgress(NamedTuple):
    """The outcome of one transaction in a delete of many keys.

    Attributes:
        deleted_count: How many of the deleted keys should be reported to the user.
        next_key: The key from which to continue, or None if no keys are left.
    """

    deleted_count: int
    next_key: bytes | None


def _delete_matching_keys(
    selection: Selection, on_deleted: Callable[[int], object] | None
) -> Procedure[int]:
    """Delete the selected keys in one pass of short transactions, and return their number."""
    total_count = 0
    next_key: bytes | None = selection.prefix

    while next_key is not None:
        progress = yield from run_with_engine(partial(_commit_delete_batch, selection, next_key))
        if on_deleted is not None:
            on_deleted(progress.deleted_count)
        total_count += progress.deleted_count
        next_key = progress.next_key

    return total_count


def _commit_delete_batch(
    selection: Selection, start_key: bytes, engine: Engine, timeout_s: float
) -> _DeleteProgress:
    """Run `_delete_batch` in a transaction of its own, even if the disk is full."""
    delete_batch = partial(_delete_batch, selection, start_key)
    commit = partial(engine.commit_job_step, delete_batch, timeout_s)
    return engine.retry_if_disk_full(commit, timeout_s)


def _delete_batch(
    selection: Selection, start_key: bytes, transaction: Transaction
) -> _DeleteProgress:
    """Examine the next batch of keys from ``start_key`` on, and delete those that are selected."""
    examined = entries.select_headers(
        transaction.database,
        f"{entries.USE_KEY_INDEX} AND key >= ? AND key < ? ORDER BY key LIMIT ?",
        start_key,
        prefix_upper_bound(selection.prefix),
        eviction.MAX_BATCH_ENTRIES,
    )
    # A corrupt index could have made the search skip the first keys.
    entries.verify_index_near(transaction.database, start_key)
    if not examined:
        return _DeleteProgress(deleted_count=0, next_key=None)

    selected = [header for header in examined if selection.has(header.key)]
    removed = eviction.remove_batch(transaction, selected)

    # If the transaction could not take all selected entries, the next one continues with the rest.
    last_handled = removed[-1] if len(removed) < len(selected) else examined[-1]

    # Expired entries were already gone as far as the user can tell, so they are not reported.
    unexpired_keys = [header.key for header in removed if header.expires_at > transaction.now]
    reported_keys = [key for key in unexpired_keys if selection.counts(key)]
    return _DeleteProgress(len(reported_keys), next_key=key_successor(last_handled.key))


def _finish_delete(
    selection: Selection, engine: Engine, timeout_s: float, *, reclaim_space: bool
) -> None:
    """Wait until a delete of many keys is on disk, and clean up after it."""
    # Even an empty write syncs all earlier removals.
    engine.write(lambda _transaction: None, timeout_s)

    if reclaim_space:
        engine.try_truncate_log(timeout_s)
        engine.run(Database.refill_reserve, timeout_s)

    # Whoever clears a whole namespace expects all its space back, including that of stray files.
    if _selects_whole_namespaces(selection):
        engine.sweep_orphaned_files(timeout_s)


def _selects_whole_namespaces(selection: Selection) -> bool:
    """Return whether a selection covers all keys of one namespace, or of all namespaces."""
    if not selection.prefix:
        return True
    return selection.is_prefix and len(selection.prefix) == _namespace_end(selection.prefix)


# --- namespaces and usage -------------------------------------------------------------------------


def _namespace_end(key: bytes) -> int:
    """Return where the namespace ends in an encoded key, whose first byte gives its length."""
    return 1 + key[0]


def _list_namespace_prefixes(database: Database) -> list[bytes]:
    """Return the encoded key prefix of each namespace that has entries.

    This reads the first key of a namespace and then skips all its other keys, so it takes only one
    query for each namespace.
    """
    prefixes: list[bytes] = []
    start = b"\0"
    end = prefix_upper_bound(b"")

    while True:
        keys = entries.list_keys(database, start, end, limit=1)
        if not keys:
            return prefixes

        first_key = keys[0]
        prefix = first_key[: _namespace_end(first_key)]
        prefixes.append(prefix)

        # A damaged key may lie beyond the bound of its namespace. The loop must advance even then.
        start = max(prefix_upper_bound(prefix), key_successor(first_key))


def _measure_usage(database: Database) -> Usage:
    """Count the users' entries, and measure the space that the cache takes."""
    state = database.read_state()

    entry_count = 0
    for prefix in _list_namespace_prefixes(database):
        if not entries.is_internal_key(prefix):
            entry_count += entries.count_values(database, prefix, now=state.time)

    [(file_count,)] = database.query("SELECT count(*) FROM entries WHERE file_id IS NOT NULL")
    lost = entries.find_lost(database)
    copies = CopyUsage.of(copy_entries.find_all(database))
    return Usage(
        entries=entry_count - sum(1 for header in lost if header.expires_at > state.time),
        used_bytes=database.used_bytes() - sum(header.file_bytes for header in lost),
        limit_bytes=state.limit_bytes,
        free_disk_bytes=database.folders.free_bytes(),
        files=file_count - len(lost),
        processes=database.folders.count_processes(),
        copies=copies.number,
        copies_bytes=copies.size_bytes,
    )


# --- warnings -------------------------------------------------------------------------------------


@lru_cache(maxsize=1)
def _warn_of_fallback(reason: str) -> None:
    """Warn, once, that the user's usual cache directory cannot be used."""
    _log.warning(
        "%s, so the local cache is kept in %s; to choose the place, pass directory= when you open "
        "the cache, or set XDG_CACHE_HOME",
        reason,
        FALLBACK_PARENT,
    )


@lru_cache(maxsize=16)
def _warn_of_other_machine(parent: Path, original_host: str) -> None:
    """Warn that a client was pickled on another host, and so now uses a different cache.

    Workers unpickle a client with every task, so each warning is given only once.
    """
    _log.warning(
        "a client of the local cache on the host %s is being used on %s, where %s is a separate "
        "cache: neither results nor invalidations are shared. To share them, run a cluster and "
        "connect to it",
        original_host,
        platform.node(),
        parent,
    )
