"""The frames of messages on ZeroMQ sockets."""

from __future__ import annotations

from collections.abc import Sequence

import zmq

Socket = zmq.Socket[bytes]
# As plain integers: combining pyzmq's enums costs as much as sending a frame.
NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.SNDMORE) | NOBLOCK
_RCVMORE = int(zmq.RCVMORE)
_EVENTS, _POLLIN = int(zmq.EVENTS), int(zmq.POLLIN)


def send_frames(socket: Socket, frames: Sequence[bytes]) -> None:
    """Like send_multipart with NOBLOCK, but faster; zmq.Again if nothing was sent."""
    for frame in frames[:-1]:
        socket.send(frame, _MORE)
    socket.send(frames[-1], NOBLOCK)


def is_readable(socket: Socket) -> bool:
    """Whether a message is waiting; costs a third of handling zmq.Again."""
    return bool(int(socket.get(_EVENTS)) & _POLLIN)


def receive_frames(socket: Socket, flags: int = 0) -> list[bytes]:
    """Like recv_multipart, but faster; zmq.Again if nothing came."""
    frames = [socket.recv(flags)]
    while socket.get(_RCVMORE):
        frames.append(socket.recv(flags))
    return frames


def receive_parts(socket: Socket) -> list[zmq.Frame]:
    """The frames of a waiting message, with the metadata of their connection; zmq.Again if there is
    none."""
    parts = [socket.recv(NOBLOCK, copy=False)]
    while parts[-1].more:
        parts.append(socket.recv(NOBLOCK, copy=False))
    return parts


def user_of(frame: zmq.Frame) -> bytes:
    """The public key that ZAP verified for the connection this frame came from."""
    try:
        return str(frame.get("User-Id")).encode()
    except zmq.ZMQError:
        return b""
