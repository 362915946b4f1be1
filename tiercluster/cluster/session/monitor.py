"""Events from a connection's ZeroMQ monitor."""

from __future__ import annotations

import errno
from collections.abc import Iterator

import zmq

from tiercluster.tiermap.sockets.frames import is_readable
from tiercluster.tiermap.sockets.monitor import event_and_value

from .sockets import Socket

# Caused by a wrong server key, but also by a member that dies during the handshake.
OTHER_KEY = {zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL}
DOUBTFUL = {zmq.EVENT_HANDSHAKE_FAILED_AUTH, *OTHER_KEY}
SLOW = 0  # a handshake that took longer than HANDSHAKE_MS; not an event of ZeroMQ
WATCHED = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_CLOSED = {errno.EPIPE, errno.ECONNRESET}  # by the other side


def events(monitor: Socket) -> Iterator[int]:
    """The pending events. A handshake that takes too long is SLOW, not a rejected key: the host may
    be busy."""
    while is_readable(monitor):
        event, value = event_and_value(monitor.recv_multipart(zmq.NOBLOCK))
        is_slow = event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value not in _CLOSED
        yield SLOW if is_slow else event
