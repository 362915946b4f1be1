"""Waiting for descriptors.

macOS has no epoll. gevent and eventlet patch `select`, and eventlet removes `select.poll`. A
program may do that at any time, so each function looks when it is called.
"""

from __future__ import annotations

import select
import selectors
from types import BuiltinFunctionType
from typing import Any


def fastest_poll() -> tuple[Any, int]:
    """Return a new epoll or poll object, and one second in the unit of its timeout."""
    if hasattr(select, "epoll"):
        return select.epoll(), 1
    return select.poll(), 1000


def light_selector() -> selectors.BaseSelector:
    """Return a selector for a single wait: if possible, one without a descriptor of its own."""
    return getattr(selectors, "PollSelector", selectors.DefaultSelector)()


def has_greenlets() -> bool:
    """Whether `select` is patched, so that other greenlets of this thread run during a wait."""
    return not isinstance(getattr(select, "poll", None), BuiltinFunctionType)


def wait_for_descriptors(descriptors: list[int], writers: list[int], seconds: float) -> None:
    """Wait until a descriptor is readable, or one that is also in ``writers`` is writable."""
    if not hasattr(select, "poll"):
        select.select(descriptors, writers, (), seconds)
        return
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN | select.POLLOUT * (descriptor in writers))
    poll.poll(int(seconds * 1000))
