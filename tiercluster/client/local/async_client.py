"""`tiercluster.async_local`: the asyncio client of a local node."""

from __future__ import annotations

import os
from typing import Any, Self, Unpack

from tiercluster.client.async_client import AsyncClient
from tiercluster.store.operations import Operation
from tiercluster.store.steps import Step

from .client import ClientOptions, LocalHandle, checked, join_first
from .node import LINGER_S, LocalNode, Size


def async_local(
    directory: str | os.PathLike[str] | None = None,
    *,
    hot: Size = None,
    warm: Size = None,
    cold: Size = None,
    linger: float = LINGER_S,
    **options: Unpack[ClientOptions],
) -> AsyncClient:
    """Return an `AsyncClient` for a cache on this machine. See `local` for the arguments.

    This function returns immediately. The node is started, without blocking the event loop, on
    entering ``async with``, or else by the first call, within that call's ``timeout``."""
    node = LocalNode.of(directory, linger, hot=hot, warm=warm, cold=cold)
    return AsyncLocalClient(node, **checked(options))


class AsyncLocalClient(LocalHandle, AsyncClient):
    """An `AsyncClient` that `async_local` has made."""

    async def __aenter__(self) -> Self:
        await self._run(join_first(self))
        return self

    async def _carry_out(self, step: Step) -> Any:
        if isinstance(step, Operation):
            if not (node := self._node).is_joined:
                await self._run(self._join_for(step))
            if step.is_write:
                node.note_write()
        return await super()._carry_out(step)
