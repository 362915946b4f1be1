"""Portable ways to wait until file descriptors or sockets are ready.

macOS has no epoll. Windows has only `select`, and only for sockets.

gevent and eventlet patch `select`, and eventlet removes `select.poll`. A
program may do that at any time, so each function looks when it is called.
"""

from __future__ import annotations

import os
import select
import selectors
import socket
import sys
import time
from io import FileIO, RawIOBase
from types import BuiltinFunctionType
from typing import Any


def fastest_poll() -> tuple[Any, int]:
    """Return a new epoll or poll object, and one second in the unit of its timeout."""
    if hasattr(select, "epoll"):
        return select.epoll(), 1
    if sys.platform == "win32":
        raise NotImplementedError("only nodes need this")
    return select.poll(), 1000


def light_selector() -> selectors.BaseSelector:
    """Return a selector for a single wait: if possible, one without a descriptor of its own."""
    return getattr(selectors, "PollSelector", selectors.DefaultSelector)()


def must_poll() -> bool:
    """Return whether a thread must poll a socket instead of blocking in a receive.

    That is so on Windows, and if `select` is patched so that other greenlets run during a wait.
    """
    return not isinstance(getattr(select, "poll", None), BuiltinFunctionType)


def wait_for_descriptors(descriptors: list[int], writers: list[int], seconds: float) -> None:
    """Wait until a descriptor is readable, or one that is also in ``writers`` is writable."""
    if sys.platform == "win32" and not descriptors:  # `select` refuses empty lists on Windows.
        time.sleep(seconds)
        return

    if sys.platform == "win32" or not hasattr(select, "poll"):
        select.select(descriptors, writers, (), seconds)
        return

    poll = select.poll()
    for descriptor in descriptors:
        events = select.POLLIN
        if descriptor in writers:
            events |= select.POLLOUT
        poll.register(descriptor, events)
    poll.poll(int(seconds * 1000))


def pollable_pipe() -> tuple[RawIOBase, RawIOBase]:
    """Return the reading and the writing end of a pipe that `wait_for_descriptors` can wait for.

    Neither end blocks: a read or a write returns None instead.

    Raises:
        OSError: The process has no descriptors left.
    """
    if sys.platform == "win32":
        # Windows can wait only for sockets. They stay open until their file objects are closed.
        reader, writer = socket.socketpair()
        with reader, writer:
            reader.settimeout(0)
            writer.settimeout(0)
            writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return reader.makefile("rb", buffering=0), writer.makefile("wb", buffering=0)

    read_descriptor, write_descriptor = os.pipe()
    os.set_blocking(read_descriptor, False)
    os.set_blocking(write_descriptor, False)
    return FileIO(read_descriptor), FileIO(write_descriptor, "w")


def watches_descriptors(loop: object) -> bool:
    """Return whether this event loop has `add_reader`. The default loop of Windows does not."""
    return sys.platform != "win32" or not isinstance(loop, sys.modules["asyncio"].ProactorEventLoop)
