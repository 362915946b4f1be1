"""The `Connection` to an embedded store: it carries out operations in the caller's thread."""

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
from tiercluster.values.serialization import PERSISTENT

from . import value_files
from .database import Database
from .engine import Engine, engine_of
from .entries import Transaction
from .verbs import carry_out

MIN_WAIT_S: Final = 0.25  # even after its deadline, a call waits for a short change by others


class Size:
    """The size limit that a client has asked for.

    A client applies its limit only once to each database, so that two programs with different
    limits do not keep overriding each other.
    """

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._store_id: bytes | None = None

    def apply(self, engine: Engine, wait_s: float) -> None:
        if self._store_id == engine.store_id:
            return
        with suppress(Overloaded):  # the next call tries again
            if engine.read(Database.read_state, wait_s).limit_bytes != self._size_bytes:
                engine.write(self._set, wait_s)
            self._store_id = engine.store_id

    def _set(self, change: Transaction) -> None:
        change.state.limit_bytes = self._size_bytes
        change.state.tidied_at = -inf
        change.needs_sync = True


class EmbeddedConnection:
    """A thread-safe connection to a local cache.

    A timeout limits only the wait for a process that makes no progress. All other time extends the
    deadline, so that a long operation leaves time for the next operation of its procedure.
    """

    def __init__(self, parent: Path, size: Size | None) -> None:
        self._engine = engine_of(parent)
        self._token = object()
        self._engine.connections.add(self._token)
        # The engine must not close the store in a finalizer of its own:
        # 1. Its last connection is dropped, and that finalizer begins to close the files.
        # 2. Weak references work until a finalizer ends, so another thread gets the same engine.
        # 3. The files are closed under that thread, and no finalizer runs a second time.
        finalize(self, self._engine.leave, self._token, may_wait=False).atexit = False
        self._size = size
        self._counts = Counts()
        self._is_closed = False

    def call(self, operation: Operation, timeout: float) -> None:
        if manifests := persistent_files(operation):
            self.sync(manifests, timeout)
        self.carry_out(operation, timeout)

    def sync(self, manifests: list[Manifest], timeout: float) -> None:
        """Wait until the files of these values are on disk. No lock is held meanwhile."""
        folders = self._engine.read(lambda database: database.folders, timeout)
        try:
            for manifest in manifests:
                value_files.sync(folders, manifest)
        except OSError as error:
            raise self._engine.public_error(error) from error

    def carry_out(self, operation: Operation, timeout: float) -> None:
        if self._is_closed:
            raise ClientClosed("the client is closed")
        engine = self._engine
        began = monotonic()
        wait_s = max(min(operation.until - began, timeout), min(timeout, MIN_WAIT_S))
        operation.until = began + wait_s
        if self._size is not None:
            self._size.apply(engine, wait_s)
        carry_out(engine, operation, wait_s)
        operation.store_id = engine.store_id
        operation.waived_s = monotonic() - began
        operation.until += operation.waived_s
        hits, misses = operation.hits_and_misses()
        counts = self._counts
        counts.calls += operation.calls
        counts.hits += hits
        counts.misses += misses

    def counts(self) -> Counts:
        return copy(self._counts)

    def close(self) -> None:
        self._is_closed = True
        self._engine.leave(self._token, may_wait=True)


def persistent_files(operation: Operation) -> list[Manifest]:
    """Return the large values in a write that must survive a crash, and so need an fsync."""
    if not isinstance(operation, StoreOp):
        return []
    values = zip(operation.datas, operation.flags, strict=True)
    found = [manifest_in(data, flags) for data, flags in values if flags & PERSISTENT]
    return list(filter(None, found))
