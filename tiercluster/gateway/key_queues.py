"""Makes the changes of each key run one at a time, in the order in which they began.

Without this, a SET could undo a later one that was acknowledged:

1. A node restarts. A client's SET waits for it, and the client times out.
2. The client repeats the SET on a new connection, and then sets a newer value. Both succeed.
3. The first SET, which the gateway is still retrying, reaches the node.

Cancelling the first SET would not suffice, because its request may be on its way already.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from .resp import CommandError, Reply

MAX_WAIT_S = 30.0  # in an outage, the timeouts of all who wait for a key would otherwise add up


class KeyQueues:
    """The queue of each key that is being changed."""

    def __init__(self) -> None:
        self._last: dict[bytes, asyncio.Event] = {}  # set when the last in the queue has ended

    async def run(self, keys: Sequence[bytes], command: Callable[[], Awaitable[Reply]]) -> Reply:
        """Run a command after all earlier ones with any of these keys; CommandError if too late.

        The command joins all its queues at once. With a lock for each key, it could be overtaken
        at one key while it waits for another.
        """
        earlier = {self._last[key] for key in keys if key in self._last}
        ended = asyncio.Event()
        self._last.update(dict.fromkeys(keys, ended))
        try:
            if earlier:
                await _wait_for(earlier)
            return await command()
        finally:
            ended.set()
            for key in keys:
                if self._last.get(key) is ended:
                    del self._last[key]


async def _wait_for(earlier: set[asyncio.Event]) -> None:
    # The wait is not cut short: the next in the queue waits only for this command, and so would
    # overtake the earlier ones.
    clock = asyncio.get_running_loop().time
    began = clock()
    for ended in earlier:
        await ended.wait()
    if clock() - began > MAX_WAIT_S:
        raise CommandError("TRYAGAIN earlier changes of the key took too long; nothing was applied")
