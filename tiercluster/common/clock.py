"""The clocks of nodes and clients: `monotonic` counts the machine's sleep, `awake_time` does not.

`time.monotonic` and asyncio's `loop.time` stop during a suspend, so a TTL or a lease measured with
them would outlive a laptop's night. Never compare their readings with `monotonic`; convert through
a duration instead. "Monotonic seconds" means `monotonic` everywhere in the package, and a lint rule
in pyproject.toml bans `time.monotonic`.

Each is a `partial`, which freezegun and mocks in a user's tests do not replace.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final

from tiercluster.platforms.clocks import read_unix_time, read_uptime

monotonic: Callable[[], float] = read_uptime
"""Seconds since the machine booted. All processes of a machine read the same value."""

awake_time: Callable[[], float] = partial(time.monotonic)  # noqa: TID251
"""Seconds in which the machine was awake. Only for watchdogs, which ask whether some work has had
enough time: nothing works during sleep. Never for a TTL or a lease."""

unix_time: Callable[[], float] = read_unix_time
"""The wall clock, which may be set to any time."""

cpu_time: Callable[[], float] = partial(time.thread_time)
"""Seconds in which this thread has computed. Other threads and a busy machine do not add to it."""

IMPORTED_AT_NS: Final = time.time_ns()
"""When this process began to use tiercluster, in Unix nanoseconds. It stands for the start of the
process in modules that are imported only later."""
