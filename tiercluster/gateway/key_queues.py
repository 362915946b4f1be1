"""Makes the commands that change a key run one at a time, in the order in which they began.

Without this, a SET could undo a later one that was acknowledged:

1. A node restarts. A client's SET waits for it, and the client times out.
2. The client repeats the SET on a new connection, and then sets a newer value. Both succeed.
3. The first SET, which the gateway is still retrying, reaches the node.

Cancelling the first SET would not suffice, because its request may be on its way already.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from .resp import CommandError

MAX_WAIT_S = 30.0  # in an outage, the timeouts of all queued commands would otherwise add up


class KeyQueues:
    """A queue of commands for each key that is being changed."""

    def __init__(self) -> None:
        # For each key, an event that is set when the last command in its queue has finished.
        self._last_in_queue: dict[bytes, asyncio.Event] = {}

    async def run[T](self, keys: Collection[bytes], command: Callable[[], Awaitable[T]]) -> T:
        """Run a command once all earlier commands with any of these keys have finished.

        The command joins all its queues at once. With a lock for each key, it could be overtaken
        at one key while it waits for another.

        Raises:
            CommandError: The wait took longer than MAX_WAIT_S, and the command was not run.
        """
        predecessors = {self._last_in_queue[key] for key in keys if key in self._last_in_queue}
        finished = asyncio.Event()
        for key in keys:
            self._last_in_queue[key] = finished

        try:
            if predecessors:
                await _wait_for(predecessors)
            return await command()
        finally:
            finished.set()
            for key in keys:
                if self._last_in_queue.get(key) is finished:  # No later command is waiting.
                    del self._last_in_queue[key]


async def _wait_for(predecessors: set[asyncio.Event]) -> None:
    """Wait until the earlier commands have finished; CommandError if that took too long."""
    # The wait is never cut short. The next command in the queue waits only for this one, so it
    # would then overtake the earlier commands.
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    for finished in predecessors:
        await finished.wait()

    if loop.time() - started_at > MAX_WAIT_S:
        raise CommandError(
            "TRYAGAIN earlier changes to this key took too long; nothing was applied"
        )
