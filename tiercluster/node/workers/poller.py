"""The poller of the shard's loop: ZeroMQ sockets, descriptors, and plain TCP clients.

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

    After using a ZeroMQ socket that was not ready in this turn, add it to ``used``, or set
    ``has_used_zmq`` to have all checked. A socket that was just found unreadable may be removed
    from ``used``.
    """

    def __init__(self) -> None:
        super().__init__()
        # Not `selectors`, which would double the cost of a wait.
        self._poll, self._second = fastest_poll()
        self._watched: dict[int, tuple[object, int]] = {}  # by descriptor: data and events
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
        if events:
            change = self._poll.modify if descriptor in self._watched else self._poll.register
            change(descriptor, _MASKS[events])
            self._watched[descriptor] = data, events
        elif self._watched.pop(descriptor, None) is not None:
            with contextlib.suppress(OSError):  # it is closed already
                self._poll.unregister(descriptor)

    def wait(self, seconds: float) -> dict[Any, int]:
        """Wait for at most ``seconds`` until any source is ready.

        A ZeroMQ socket is also reported if only its state has changed. Trying to read it costs less
        than asking first whether it has a message.

        Returns:
            The events by source, which is a ZeroMQ socket, a descriptor, or the ``data`` given to
            `watch`. The result is empty after a timeout.
        """
        ready: dict[Any, int] = {}
        of_zmq = self._of_zmq
        used = self.used
        # A socket that was used is asked, because its descriptor may stay silent:
        # 1. A message arrives, and the descriptor signals.
        # 2. The shard sends on that socket. ZeroMQ handles the signal on the way, and queues the
        #    message.
        # 3. The shard waits for the descriptor, with the message unread, until its next timer.
        if used or self.has_used_zmq:
            to_check = of_zmq if self.has_used_zmq else used
            for socket in to_check:
                if socket in of_zmq and is_readable(socket):
                    ready[socket] = READ
            used.clear()
            used.update(ready)
            self.has_used_zmq = False
        timeout = 0 if ready or seconds < 0 else seconds * self._second
        for descriptor, mask in self._poll.poll(timeout):
            data, wanted = self._watched[descriptor]
            ready[data] = _EVENTS.get(mask, wanted)  # an error ends whatever was waited for
            if data in of_zmq:
                used.add(data)
        return ready

    def close(self) -> None:
        self._watched.clear()
        if hasattr(self._poll, "close"):
            self._poll.close()
