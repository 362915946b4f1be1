"""Objects that the blocking client returns: locks, pipelines and a mapping."""

from __future__ import annotations

import types
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any, Protocol, Self, TypeVar

from tiercluster.cluster.calls import members
from tiercluster.cluster.calls.locks import LockState, wait_s
from tiercluster.cluster.calls.pipelines import Calls
from tiercluster.cluster.calls.scripts import Api
from tiercluster.cluster.calls.steps import Script
from tiercluster.cluster.keys import Key
from tiercluster.cluster.serialization import TTL, Default

R = TypeVar("R")


class RunScript(Protocol):
    """Runs a script, blocking."""

    def __call__(self, script: Script[R], /) -> R: ...


class Lock:
    """A lock that one client in the cluster holds at a time. Create one for each thread.

    It expires ``ttl`` seconds after it was acquired or last extended, even if its holder is still
    working. If that happens inside a ``with`` block, the end of the block raises LockLost.
    ``fence`` grows with each acquisition and extension: a resource that checks it can reject an
    earlier holder."""

    def __init__(self, run: RunScript, state: LockState, name: Key, wait: float | None) -> None:
        self._run, self._state, self._name, self._wait = run, state, name, wait

    def __repr__(self) -> str:
        return f"Lock({self._name!r}, fence={self.fence})"

    @property
    def fence(self) -> int:
        """The fencing number of the last acquisition or extension; 0 if the lock is not held."""
        return self._state.version

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock; return whether that succeeded. The arguments are those of
        `threading.Lock`.

        ``blocking``: False tries once; ``timeout``: seconds to wait; -1: the ``wait`` with which
        the lock was created."""
        return self._run(self._state.acquire(wait_s(blocking, timeout, self._wait)))

    def release(self) -> bool:
        """Release the lock; return False if it had already expired, or was lost.

        If this raises or is cancelled, the client goes on trying; it may also be called again."""
        return self._run(self._state.release())

    def extend(self, ttl: TTL = None) -> bool:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        return self._run(self._state.extend(ttl))

    def locked(self) -> bool:
        """Return whether any client holds the lock now, or may hold it after a node's crash."""
        return self._run(self._state.locked())

    def __enter__(self) -> Self:
        self._run(self._state.enter(self._wait, self._name))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: types.TracebackType | None,
    ) -> None:
        self._run(self._state.leave(error, self._name))


class Pipeline(Calls):
    """Collects calls and sends them together, in as few messages per owner as possible.

    Only calls on the same key are sure to take effect in order. `execute` sends them; leaving a
    ``with`` block discards unsent calls. Not thread-safe."""

    def __init__(self, run: RunScript, api: Api) -> None:
        super().__init__(api)
        self._run = run

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Send the calls and return their results, in order.

        If some calls fail, the rest still run and the first error is then raised. With
        ``raise_on_error=False`` errors are returned as results. ``timeout`` applies per message."""
        return self._run(self._execution(raise_on_error))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.reset()


class CacheMapping(MutableMapping[str, Any]):
    """A namespace as a mapping; ``len`` and iteration scan all its keys."""

    def __init__(
        self, run: RunScript, api: Api, scan: Callable[[], Iterator[str]], ttl: TTL | Default
    ) -> None:
        api.ttl_of(ttl)  # report an invalid TTL now, not on the first write
        self._run, self._api, self._scan, self._ttl = run, api, scan, ttl

    def __getitem__(self, key: Key) -> Any:
        found = self._run(self._api.soft(self._api.found(self._api.space.wire(key)), None))
        if found is None:
            raise KeyError(key)
        return found.value

    def __setitem__(self, key: Key, value: Any) -> None:
        self._run(self._api.soft(self._api.set(key, value, self._ttl), False))

    def __delitem__(self, key: Key) -> None:
        if not self._run(self._api.soft(self._api.delete(key, None), False)):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, str | bytes):
            return False
        return self._run(self._api.soft(self._api.exists(key), False))

    def __iter__(self) -> Iterator[str]:
        return self._scan()

    def __len__(self) -> int:
        return sum(1 for _ in self._scan())

    def clear(self) -> None:
        self._run(self._api.soft(members.delete_prefix(self._api, ""), 0))
