"""The `AsyncConnection` to an embedded store. Any operation may wait, so all run in a thread."""

from __future__ import annotations

from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Final

from tiercluster.common.event_loops import in_thread
from tiercluster.common.threads import process
from tiercluster.operations.interface import Counts
from tiercluster.operations.operations import Operation

from .connection import EmbeddedConnection, persistent_files

FILE_THREADS: Final = 4


class LoopConnection:
    """An asyncio connection to a local cache, which any number of event loops may share."""

    def __init__(self, connection: EmbeddedConnection) -> None:
        self._connection = connection
        self._threads: dict[object, Executor] = {}

    async def call(self, operation: Operation, timeout: float) -> None:
        connection = self._connection
        if manifests := persistent_files(operation):
            await in_thread(self.file_threads(), partial(connection.sync, manifests, timeout))
        # There is one thread, so that the cleanup of a cancelled call comes after that call.
        await in_thread(self._executor(1), partial(connection.carry_out, operation, timeout))

    def file_threads(self) -> Executor:
        return self._executor(FILE_THREADS)

    def _executor(self, count: int) -> Executor:
        name = process(), count  # the child of a fork has none of the threads
        if (known := self._threads.get(name)) is not None:
            return known
        return self._threads.setdefault(name, ThreadPoolExecutor(count, "tiercluster-local"))

    def counts(self) -> Counts:
        return self._connection.counts()

    def close(self) -> None:
        self._threads = {}  # their threads end when they have nothing left to do
        self._connection.close()
