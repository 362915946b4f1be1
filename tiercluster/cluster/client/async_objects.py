"""Objects that the asyncio client returns: locks and pipelines."""

from __future__ import annotations

import types
from collections.abc import Coroutine
from typing import Any, Protocol, Self, TypeVar

from tiercluster.cluster.calls.locks import LockState, wait_s
from tiercluster.cluster.calls.pipelines import Calls
from tiercluster.cluster.calls.scripts import Api
from tiercluster.cluster.calls.steps import Script
from tiercluster.cluster.keys import Key
from tiercluster.cluster.serialization import TTL

R = TypeVar("R")


class AsyncRunScript(Protocol):
    """Runs a script in the running event loop."""

    def __call__(self, script: Script[R], /) -> Coroutine[Any, Any, R]: ...


class AsyncLock:
    """A lock that one client in the cluster holds at a time; see `Lock`."""

    def __init__(
        self, run: AsyncRunScript, state: LockState, name: Key, wait: float | None
    ) -> None:
        self._run, self._state, self._name, self._wait = run, state, name, wait

    def __repr__(self) -> str:
        return f"AsyncLock({self._name!r}, fence={self.fence})"

    @property
    def fence(self) -> int:
        """The fencing number of the last acquisition or extension; 0 if the lock is not held."""
        return self._state.version

    async def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock; return whether that succeeded. The arguments are those of
        `threading.Lock`.

        ``blocking``: False tries once; ``timeout``: seconds to wait; -1: the ``wait`` with which
        the lock was created."""
        return await self._run(self._state.acquire(wait_s(blocking, timeout, self._wait)))

    async def release(self) -> bool:
        """Release the lock; return False if it had already expired, or was lost.

        If this raises or is cancelled, the client goes on trying; it may also be called again."""
        return await self._run(self._state.release())

    async def extend(self, ttl: TTL = None) -> bool:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        return await self._run(self._state.extend(ttl))

    async def locked(self) -> bool:
        """Return whether any client holds the lock now, or may hold it after a node's crash."""
        return await self._run(self._state.locked())

    async def __aenter__(self) -> Self:
        await self._run(self._state.enter(self._wait, self._name))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: types.TracebackType | None,
    ) -> None:
        await self._run(self._state.leave(error, self._name))


class AsyncPipeline(Calls):
    """Collects calls and sends them together, in as few messages per owner as possible.

    Only calls on the same key are sure to take effect in order. `execute` sends them; leaving a
    ``with`` block discards unsent calls. Do not share a pipeline between tasks."""

    def __init__(self, run: AsyncRunScript, api: Api) -> None:
        super().__init__(api)
        self._run = run

    async def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Send the calls and return their results, in order.

        If some calls fail, the rest still run and the first error is then raised. With
        ``raise_on_error=False`` errors are returned as results. ``timeout`` applies per message."""
        return await self._run(self._execution(raise_on_error))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.reset()
