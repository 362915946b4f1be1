"""Changes of one value by many tasks, stored together.

If a thousand tasks each compare-and-set one key, one wins a round and most never do. Here they wait
for the round that is under way and then share the next, so that an event loop is one contender.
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
    """Remembers the last round of each key for as long as it runs, or a task waits for it."""

    def __init__(self) -> None:
        self._last: WeakValueDictionary[object, _Round] = WeakValueDictionary()

    async def apply(self, client: AsyncClient, key: str, change: Callable[[Draft], T]) -> T:
        """As `update`. The change is made even if this task is cancelled."""
        line = (asyncio.get_running_loop(), key)
        last = self._last.get(line)
        if last is None or last.has_begun or last.task.done():
            last = self._last[line] = _Round(client, key, last.task if last else None)
        place = len(last.changes)
        last.changes.append(change)
        return (await asyncio.shield(last.task))[place]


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
