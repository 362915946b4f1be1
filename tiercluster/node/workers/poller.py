"""Waits until any ZeroMQ socket, descriptor or TCP client of the shard's thread is ready.

ZeroMQ's own poller checks each socket twice per turn, which takes a dozen system calls. A ZeroMQ
socket's descriptor only signals messages that arrive after the socket was last used. So this poller
checks only the sockets used since the last wait: a turn costs the same with a hundred members as
with three.
"""

from __future__ import annotations

import contextlib
import select
from typing import Any

import zmq

from tiercluster.cluster.net.sockets import Socket, is_readable
from tiercluster.platforms.polling import fastest_poll

READ = int(zmq.POLLIN)
WRITE = int(zmq.POLLOUT)
_MASKS = {READ: select.POLLIN, WRITE: select.POLLOUT, READ | WRITE: select.POLLIN | select.POLLOUT}
_EVENTS = {mask: events for events, mask in _MASKS.items()}


class Poller(zmq.Poller):
    """Waits for ZeroMQ sockets and plain descriptors, with few system calls.

    After using a ZeroMQ socket that was not ready in this turn, add it to ``sockets_to_recheck``,
    or set ``must_recheck_all``. A socket that was just found unreadable may be removed from
    ``sockets_to_recheck``.
    """

    def __init__(self) -> None:
        super().__init__()
        # The `selectors` module would double the cost of a wait.
        self._poll, self._ticks_per_second = fastest_poll()
        self._watched: dict[int, tuple[object, int]] = {}  # by descriptor: data and events
        self._zmq_descriptors: dict[Socket, int] = {}
        self.sockets_to_recheck: set[Socket] = set()
        self.must_recheck_all = True

    def register(self, socket: object, flags: int = zmq.POLLIN) -> None:
        """Watch a ZeroMQ socket or a descriptor, or change what it is watched for."""
        if isinstance(socket, zmq.Socket):
            descriptor = socket.fileno()
            self._zmq_descriptors[socket] = descriptor
            self.sockets_to_recheck.add(socket)
            self.watch(descriptor, int(flags), data=socket)
        else:
            descriptor = socket if isinstance(socket, int) else socket.fileno()  # type: ignore[attr-defined]
            self.watch(descriptor, int(flags), data=descriptor)

    def unregister(self, socket: object) -> None:
        descriptor = self._zmq_descriptors.pop(socket) if isinstance(socket, zmq.Socket) else socket
        self.watch(descriptor, 0, None)  # type: ignore[arg-type]

    def watch(self, descriptor: int, events: int, data: object) -> None:
        """Watch a descriptor for these events, or stop watching it if ``events`` is 0.

        `wait` reports the descriptor's events under the key ``data``.
        """
        is_watched = descriptor in self._watched
        if events:
            if is_watched:
                self._poll.modify(descriptor, _MASKS[events])
            else:
                self._poll.register(descriptor, _MASKS[events])
            self._watched[descriptor] = data, events
        elif is_watched:
            del self._watched[descriptor]
            with contextlib.suppress(OSError):  # The descriptor is closed already.
                self._poll.unregister(descriptor)

    def wait(self, seconds: float) -> dict[Any, int]:
        """Wait for at most ``seconds`` until any socket is ready.

        A ZeroMQ socket may be reported without a message, because trying to read it costs less than
        asking first.

        Returns:
            The events by source, which is a ZeroMQ socket, a descriptor, or the ``data`` given to
            `watch`. The result is empty after a timeout.
        """
        ready: dict[Any, int] = {}
        zmq_sockets = self._zmq_descriptors
        sockets_to_recheck = self.sockets_to_recheck

        # ZeroMQ signals a new message on the socket's descriptor, but any use of the socket, even a
        # send, may clear that signal. So ask the recently used sockets directly.
        if sockets_to_recheck or self.must_recheck_all:
            candidates = zmq_sockets if self.must_recheck_all else sockets_to_recheck
            for socket in candidates:
                if socket in zmq_sockets and is_readable(socket):
                    ready[socket] = READ
            sockets_to_recheck.clear()
            sockets_to_recheck.update(ready)  # The caller is about to use these.
            self.must_recheck_all = False

        # Poll all descriptors, but do not wait if a socket is ready already.
        timeout = 0 if ready or seconds < 0 else seconds * self._ticks_per_second
        for descriptor, mask in self._poll.poll(timeout):
            source, watched_events = self._watched[descriptor]
            # An error or hang-up is reported as the events that were being watched for.
            ready[source] = _EVENTS.get(mask, watched_events)
            if source in zmq_sockets:
                sockets_to_recheck.add(source)
        return ready

    def close(self) -> None:
        self._watched.clear()
        if hasattr(self._poll, "close"):
            self._poll.close()
