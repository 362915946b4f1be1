"""The asyncio connection to a local cache. Any operation may block, so all run in a thread."""

from __future__ import annotations

from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Final

from tiercluster.common.event_loops import in_thread
from tiercluster.common.threads import process
from tiercluster.operations.interface import Counts
from tiercluster.operations.operations import Operation

from .connection import EmbeddedConnection, files_to_sync_first

FILE_THREADS: Final = 4


class AsyncEmbeddedConnection:
    """An `AsyncConnection` to a local cache, which any number of event loops may share."""

    def __init__(self, connection: EmbeddedConnection) -> None:
        self._connection = connection
        self._executors: dict[object, Executor] = {}

    async def call(self, operation: Operation, timeout: float) -> None:
        """Run an operation in a background thread, and fill in its results."""
        manifests = files_to_sync_first(operation)
        if manifests:
            sync_files = partial(self._connection.sync_files, manifests, timeout)
            await in_thread(self.file_threads(), sync_files)

        # With a single thread, the cleanup after a cancelled call cannot overtake that call.
        database_thread = self._get_executor(thread_count=1)
        await in_thread(database_thread, partial(self._connection.execute, operation, timeout))

    def file_threads(self) -> Executor:
        return self._get_executor(thread_count=FILE_THREADS)

    def _get_executor(self, thread_count: int) -> Executor:
        """Return this process's thread pool of the given size, creating it on first use."""
        # A forked child has none of its parent's threads, so it needs pools of its own.
        pool_key = (process(), thread_count)
        executor = self._executors.get(pool_key)
        if executor is None:
            new_executor = ThreadPoolExecutor(thread_count, thread_name_prefix="tiercluster-local")
            # Another thread may have created the pool in the meantime.
            executor = self._executors.setdefault(pool_key, new_executor)
        return executor

    def counts(self) -> Counts:
        return self._connection.counts()

    def close(self) -> None:
        self._executors = {}  # The threads of a dropped pool end when they have nothing left to do.
        self._connection.close()
