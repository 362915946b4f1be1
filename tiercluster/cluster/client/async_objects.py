"""Objects that the asyncio client returns: locks and cached functions."""

from __future__ import annotations

import functools
import types
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from tiercluster.cluster.calls.cached_functions import CachedCalls
from tiercluster.cluster.calls.locks import LockState, wait_s
from tiercluster.cluster.calls.pipelines import Calls
from tiercluster.cluster.calls.scripts import Api
from tiercluster.cluster.calls.steps import Script
from tiercluster.cluster.keys import Key
from tiercluster.cluster.serialization import TTL

T = TypeVar("T")
R = TypeVar("R")
P = ParamSpec("P")
Q = ParamSpec("Q")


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
        """Release the lock; return False if it had already expired."""
        return await self._run(self._state.release())

    async def extend(self, ttl: TTL = None) -> bool:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        return await self._run(self._state.extend(ttl))

    async def locked(self) -> bool:
        """Return whether any client holds the lock now."""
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


class AsyncCachedFunction(Generic[P, T]):
    """A coroutine function whose results are cached in the cluster."""

    def __init__(
        self, run: AsyncRunScript, calls: CachedCalls, function: Callable[P, Awaitable[T]]
    ) -> None:
        self._run, self._calls = run, calls
        self._first: tuple[Any, ...] = ()  # the instance of a method
        self.__wrapped__ = function
        functools.update_wrapper(self, function)

    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Self: ...
    @overload
    def __get__(
        self: AsyncCachedFunction[Concatenate[Any, Q], T],
        instance: object,
        owner: type | None = None,
    ) -> AsyncCachedFunction[Q, T]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind as a method: the instance becomes the first argument of every call."""
        if instance is None:
            return self
        method = object.__new__(type(self))
        method.__dict__.update(self.__dict__)
        method._first = (instance,)
        return method

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = await self._run(self._calls.call(self._first + args, kwargs))
        return result

    async def refresh(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function now and cache its result."""
        result: T = await self._run(self._calls.refresh(self._first + args, kwargs))
        return result

    async def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments; return whether there was one."""
        return await self._run(self._calls.invalidate(self._first + args, kwargs))

    def key_for(self, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the key under which the result for these arguments is cached."""
        return self._calls.key_for(self._first + args, kwargs)
