"""Waits for ZeroMQ sockets with the standard library's `select`.

gevent patches `select` so that other greenlets run during the wait; ZeroMQ's own poll would block
them all. eventlet does the same, but removes `select.poll`.
"""

from __future__ import annotations

import os
import select
import time
from collections.abc import Iterable
from types import BuiltinFunctionType

from .connection import Link

Descriptor = int
EVENTS_LOST_S = 0.5  # the longest wait, whatever the session says
_DAY_S = 86_400.0


def is_shared() -> bool:
    """Whether `select` is patched, so that other greenlets of this thread run during a wait."""
    return not isinstance(getattr(select, "poll", None), BuiltinFunctionType)


def wait_for(links: Iterable[Link], seconds: float, *others: Descriptor) -> None:
    """Wait until a link or one of ``others`` has something to read, or the time is up. May return
    early."""
    looked, pid = list(links), os.getpid()
    descriptors = [fd for link in looked for fd in link.descriptors()]
    if not any(link.is_readable for link in looked):
        _wait([*descriptors, *others], max(seconds, 0.0) + 0.001)
    # Unlike a thread, a greenlet lives on in the child of a fork. It must not return to its
    # parent's sockets: it would take their answers, and ZeroMQ would spin in it for ever.
    while os.getpid() != pid:
        time.sleep(_DAY_S)


def _wait(descriptors: list[Descriptor], seconds: float) -> None:
    if not hasattr(select, "poll"):
        select.select(descriptors, (), (), seconds)
        return
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    poll.poll(int(seconds * 1000))
