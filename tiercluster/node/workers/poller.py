"""The poller of the shard's loop: ZeroMQ sockets, descriptors, and plain TCP clients.

ZeroMQ's own poller checks each socket twice per turn, which takes a dozen system calls. A ZeroMQ
socket's descriptor only signals messages that arrive after the socket was last used. So this poller
checks only the sockets used since the last wait: a turn costs the same with a hundred members as
with three.
"""

from __future__ import annotations

import selectors
from typing import Any

import zmq

from tiercluster.cluster.session.sockets import Socket
from tiercluster.tiermap.sockets.frames import is_readable


class Poller(zmq.Poller):
    """After using a ZeroMQ socket that was not ready in this turn, add it to ``used``, or set
    ``has_used_zmq`` to have all checked. Otherwise an answer may wait until the next timer. A
    socket that was just found unreadable may be removed from ``used``."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = selectors.DefaultSelector()
        self._of_zmq: dict[Socket, int] = {}
        self.used: set[Socket] = set()
        self.has_used_zmq = True

    def register(self, socket: object, flags: int = zmq.POLLIN) -> None:
        """Watch a ZeroMQ socket or a descriptor, or change what it is watched for."""
        if isinstance(socket, zmq.Socket):
            descriptor = self._of_zmq[socket] = socket.fileno()
            self.used.add(socket)
        else:
            descriptor = socket if isinstance(socket, int) else socket.fileno()  # type: ignore[attr-defined]
            socket = descriptor
        self.watch(descriptor, int(flags), socket)

    def unregister(self, socket: object) -> None:
        descriptor = self._of_zmq.pop(socket) if isinstance(socket, zmq.Socket) else socket
        self.watch(descriptor, 0, None)  # type: ignore[arg-type]

    def watch(self, descriptor: int, events: int, data: object) -> None:
        """Watch a descriptor for these events; 0 stops watching it."""
        is_watched = descriptor in self._selector.get_map()
        if events and is_watched:
            self._selector.modify(descriptor, events, data)
        elif events:
            self._selector.register(descriptor, events, data)
        elif is_watched:
            self._selector.unregister(descriptor)

    def wait(self, seconds: float) -> dict[Any, int]:
        """The ready sources and their events: ZeroMQ sockets, descriptors, and the ``data`` of
        everything else. Empty on a timeout."""
        ready: dict[Any, int] = {}
        of_zmq, used = self._of_zmq, self.used
        if used or self.has_used_zmq:
            for socket in of_zmq if self.has_used_zmq else used:
                if socket in of_zmq and is_readable(socket):
                    ready[socket] = zmq.POLLIN
            used.clear()
            used.update(ready)
            self.has_used_zmq = False
        for key, events in self._selector.select(0 if ready else max(seconds, 0.0)):
            if key.data not in of_zmq:
                ready[key.data] = events
            elif is_readable(key.data):
                ready[key.data] = events
                used.add(key.data)
        return ready

    def close(self) -> None:
        self._selector.close()
