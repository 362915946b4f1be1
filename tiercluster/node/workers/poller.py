"""What the shard's loop waits for: ZeroMQ sockets, descriptors, and clients over plain TCP.

ZeroMQ's own poller looks at each of its sockets twice in a turn, which takes a dozen system calls.
The descriptor of such a socket signals only what arrives after the socket was last used. So this
poller looks only at those that were used since the last wait: a turn costs the same with a hundred
members as with three.
"""

from __future__ import annotations

import selectors
from typing import Any

import zmq

from tiercluster.cluster.session.sockets import Socket
from tiercluster.tiermap.sockets.frames import is_readable


class Poller(zmq.Poller):
    """Whoever uses a ZeroMQ socket that was not ready in this turn must say so, or an answer may
    wait until the next timer: by adding it to ``used``, or by ``has_used_zmq`` for any of them.
    Whoever has just found a socket not readable may take it out of ``used``."""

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
        """Watch a descriptor for these events, 0: no more."""
        is_watched = descriptor in self._selector.get_map()
        if events and is_watched:
            self._selector.modify(descriptor, events, data)
        elif events:
            self._selector.register(descriptor, events, data)
        elif is_watched:
            self._selector.unregister(descriptor)

    def wait(self, seconds: float) -> dict[Any, int]:
        """What is ready, with its events: sockets of ZeroMQ, descriptors, and the ``data`` of
        everything else. Empty after so many seconds."""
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
