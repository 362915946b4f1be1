"""Batches the concurrent updates of one key by many asyncio tasks into a single write.

If a thousand tasks each compare-and-set the same key, one wins each round and most never do. Here
the tasks wait for the current round, and then share the next. So a whole event loop competes as a
single writer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from tiercluster import AsyncClient

from .procedures import Draft, run_async, update

T = TypeVar("T")


class Updates:
    """Combines concurrent changes of the same key into batches, with one write per batch.

    Changes that arrive while a batch is being written form the next batch, which is applied by
    compare-and-set. A key's latest batch is remembered for as long as it runs, or a task waits for
    it.
    """

    def __init__(self) -> None:
        self._last: WeakValueDictionary[object, _Round] = WeakValueDictionary()

    async def apply(self, client: AsyncClient, key: str, change: Callable[[Draft], T]) -> T:
        """Change a value atomically, and return the result of ``change``.

        The change is made even if the calling task is cancelled.
        """
        loop_and_key = (asyncio.get_running_loop(), key)
        last = self._last.get(loop_and_key)
        if last is None or last.has_begun or last.task.done():
            last = self._last[loop_and_key] = _Round(client, key, last.task if last else None)
        index = len(last.changes)
        last.changes.append(change)
        return (await asyncio.shield(last.task))[index]


class _Round:
    def __init__(self, client: AsyncClient, key: str, before: asyncio.Task[Any] | None) -> None:
        self.changes: list[Callable[[Draft], Any]] = []
        self.has_begun = False
        self.task = asyncio.create_task(self._run(client, key, before))

    async def _run(
        self, client: AsyncClient, key: str, before: asyncio.Task[Any] | None
    ) -> list[Any]:
        if before is not None:
            await asyncio.wait([before])
        self.has_begun = True
        return await run_async(client, update, key, self._change)

    def _change(self, draft: Draft) -> list[Any]:
        return [change(draft) for change in self.changes]
