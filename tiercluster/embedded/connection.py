"""The blocking connection to a local cache, which runs operations in the caller's thread."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from math import inf
from pathlib import Path
from typing import Final
from weakref import finalize

from tiercluster.common.clock import monotonic
from tiercluster.operations.interface import ClientClosed, Counts, Overloaded
from tiercluster.operations.operations import Operation, StoreOp
from tiercluster.operations.parts import Manifest, manifest_in
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.envelopes import find_manifests

from . import value_files
from .database import Database
from .engine import Engine, get_engine
from .handlers import handle_operation
from .transaction import Transaction

MIN_LOCK_TIMEOUT_S: Final = 0.25  # long enough for another process to finish a short change
MIN_LARGE_BATCH_KEYS: Final = 64  # each adds about a page of the index to the write-ahead log


class SizeLimit:
    """The size limit that a client has asked for.

    A client applies its limit only once to each database, so that two programs with different
    limits do not keep overriding each other.
    """

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._applied_to_store_id: bytes | None = None

    def apply_once(self, engine: Engine, timeout_s: float) -> None:
        """Save the limit in the engine's database, unless that has already been done."""
        if self._applied_to_store_id == engine.store_id:
            return

        with suppress(Overloaded):  # The next call tries again.
            state = engine.run(Database.read_state, timeout_s)
            if state.limit_bytes != self._size_bytes:
                engine.write(self._save_limit, timeout_s)
            self._applied_to_store_id = engine.store_id

    def _save_limit(self, transaction: Transaction) -> None:
        transaction.state.limit_bytes = self._size_bytes
        transaction.state.size_checked_at = -inf  # This makes an eviction due at once.
        transaction.needs_sync = True


class EmbeddedConnection:
    """A thread-safe connection to a local cache. It implements `Connection`."""

    def __init__(self, parent: Path, size_limit: SizeLimit | None) -> None:
        self._size_limit = size_limit
        self._counts = Counts()
        self._is_closed = False
        self._engine = get_engine(parent)

        # Register with the shared engine, which closes its files when its last connection leaves.
        self._token = self._engine.connect()

        # Also leave if this connection is garbage-collected without `close`. A finalizer on the
        # engine itself would be unsafe: another thread could get the engine while it is closing.
        finalizer = finalize(self, self._engine.disconnect, self._token, may_block=False)
        finalizer.atexit = False  # The engines have an exit handler of their own.

    def call(self, operation: Operation, timeout: float) -> None:
        """Run an operation, and fill in its results."""
        if manifests := files_to_sync_first(operation):
            self.sync_files(manifests, timeout)
        self.execute(operation, timeout)

    def sync_files(self, manifests: list[Manifest], timeout: float) -> None:
        """Wait until the files of these large values are on disk. No lock is held meanwhile."""
        folders = self._engine.run(lambda database: database.folders, timeout)
        try:
            for manifest in manifests:
                value_files.sync(folders, manifest)
        except OSError as error:
            raise self._engine.to_public_error(error) from error

    def execute(self, operation: Operation, timeout: float) -> None:
        """Apply an operation to the database, and update the connection's statistics.

        ``timeout`` limits only the wait for a lock whose holder makes no progress.
        """
        if self._is_closed:
            raise ClientClosed("the client is closed")

        # Even after its deadline, a call waits briefly, so that another process can finish a write.
        started_at = monotonic()
        time_left_s = operation.until - started_at
        lock_timeout_s = min(max(time_left_s, MIN_LOCK_TIMEOUT_S), timeout)
        operation.until = started_at + lock_timeout_s

        engine = self._engine
        if self._size_limit is not None:
            self._size_limit.apply_once(engine, lock_timeout_s)
        handle_operation(engine, operation, lock_timeout_s)
        if isinstance(operation, StoreOp) and operation.may_sync_later:
            # SQLite syncs its whole log before a checkpoint, in the thread of the call that causes
            # it. Large batches fill the log quickly, and would spend a tenth of their time there.
            is_large_batch = len(operation.keys) >= MIN_LARGE_BATCH_KEYS
            is_persistent = max(operation.flags, default=0) >= PERSISTENT  # the highest bit
            if is_large_batch or is_persistent:
                folders = engine.folders(lock_timeout_s)
                engine.background_sync.add(folders, _persistent_large_values(operation))
        operation.store_id = engine.store_id

        # Postpone the deadline by the time spent, so that the caller's next operation has time too.
        operation.extra_time_s = monotonic() - started_at
        operation.until += operation.extra_time_s

        self._counts.calls += operation.calls

    def counts(self) -> Counts:
        return copy(self._counts)

    def close(self) -> None:
        self._is_closed = True
        self._engine.disconnect(self._token, may_block=True)


def files_to_sync_first(operation: Operation) -> list[Manifest]:
    """Return the large values whose files must be on disk before the operation is applied."""
    if isinstance(operation, StoreOp) and not operation.may_sync_later:
        return _persistent_large_values(operation)
    return []


def _persistent_large_values(write: StoreOp) -> list[Manifest]:
    """Return the large values in a write that must survive a crash, and so need an fsync."""
    manifests = []
    for index in find_manifests(write.datas, write.flags):
        flags = write.flags[index]
        manifest = manifest_in(write.datas[index], flags)
        if manifest is not None and flags & PERSISTENT:
            manifests.append(manifest)
    return manifests
