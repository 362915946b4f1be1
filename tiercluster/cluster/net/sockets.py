"""Helpers for all ZeroMQ sockets: creating contexts, sending frames, and monitoring connections."""

from __future__ import annotations

import os
import struct
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import zmq

from tiercluster.errors import Unavailable

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]

SPARE_DESCRIPTORS = 16  # twice what the threads of a context take
# After this timeout a new attempt to connect begins. The kernel would retry less and less often,
# and so notice the end of a partition up to a minute late.
CONNECT_TIMEOUT_MS = 1000

# As plain integers: combining pyzmq's enums costs as much as sending a frame.
NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.SNDMORE) | NOBLOCK
_RCVMORE = int(zmq.RCVMORE)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_EVENT = struct.Struct("=Hi")

# --- contexts -------------------------------------------------------------------------------------


def new_context(*, has_many: bool = False) -> Context:
    """Create a ZeroMQ context that can safely be garbage-collected together with its sockets.

    Args:
        has_many: Allow more than ZeroMQ's default of 1,023 sockets, which costs 0.8 MB.

    Raises:
        Unavailable: The process has run out of file descriptors.
    """
    try:
        _check_descriptors()
        context: Context = zmq.Context()
    except (OSError, zmq.ZMQError) as error:
        raise Unavailable(f"cannot open a connection: {error}") from error

    # pyzmq tracks sockets by weak references. If the context and its sockets are collected
    # together, those references die first. The context then finds no socket to close, and waits
    # for the sockets forever. So make it hold strong references.
    context._sockets = set()  # type: ignore[assignment]
    if has_many:
        context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    return context


def _check_descriptors() -> None:
    """Raise OSError unless SPARE_DESCRIPTORS file descriptors are free.

    The first socket of a context starts its threads, and ZeroMQ aborts the whole process if there
    are no descriptors for them.
    """
    with ExitStack() as opened:
        for _ in range(SPARE_DESCRIPTORS):
            opened.enter_context(open(os.devnull, "rb", buffering=0))


def share(context: Context) -> Context:
    """Return another handle to the context, which tracks only the sockets made through it."""
    shadow: Context = zmq.Context(shadow=context)
    shadow._sockets = set()  # type: ignore[assignment]
    return shadow


def close_all(context: Context) -> None:
    """Close all sockets of the context, including any whose creation was interrupted."""
    sockets = list(context._sockets)
    for socket in sockets:  # first: an unread monitor blocks ZeroMQ's I/O thread
        socket.disable_monitor()
    for socket in sockets:
        socket.close(0)


def end_with(owner: object, context: Context) -> None:
    """Destroy the context and its sockets when ``owner`` is garbage-collected.

    This happens whether or not the owner was closed, but not in the child of a fork.
    """
    weakref.finalize(owner, _destroy_unless_forked, os.getpid(), context).atexit = False


def _destroy_unless_forked(pid: int, context: Context) -> None:
    if os.getpid() == pid and not context.closed:
        context.destroy(0)


# --- frames ---------------------------------------------------------------------------------------


def send_frames(socket: Socket, frames: Sequence[bytes]) -> None:
    """Like send_multipart with NOBLOCK, but faster; zmq.Again if nothing was sent."""
    for frame in frames[:-1]:
        socket.send(frame, _MORE)
    socket.send(frames[-1], NOBLOCK)


def try_send(socket: Socket, frames: Sequence[bytes]) -> bool:
    """Send a message without blocking; return False if disconnected or if the queue is full."""
    try:
        send_frames(socket, frames)
    except zmq.Again:
        return False
    return True


def is_readable(socket: Socket) -> bool:
    """Whether a message is waiting; costs a third of handling zmq.Again."""
    return bool(int(socket.get(_EVENTS)) & _POLLIN)


def receive_frames(socket: Socket, flags: int = 0) -> list[bytes]:
    """Like recv_multipart, but faster; zmq.Again if nothing came."""
    frames = [socket.recv(flags)]
    while socket.get(_RCVMORE):
        frames.append(socket.recv(flags))
    return frames


def user_of(frame: zmq.Frame) -> bytes:
    """Return the authenticated (ZAP) public key of the frame's sender; empty if there is none."""
    try:
        return str(frame.get("User-Id")).encode()
    except zmq.ZMQError:
        return b""


# --- monitors -------------------------------------------------------------------------------------


def attach_monitor(socket: Socket, monitor: Socket, events: int) -> None:
    """Let ``monitor``, a new PAIR socket, receive these events of ``socket``."""
    # Random, because ZeroMQ's thread may still hold the name of a closed socket.
    name = f"inproc://monitor-{os.urandom(8).hex()}"
    socket.monitor(name, events)
    # No limit: a full monitor would block ZeroMQ's I/O thread, which serves all sockets.
    monitor.setsockopt(zmq.RCVHWM, 0)
    monitor.setsockopt(zmq.LINGER, 0)
    monitor.connect(name)


def monitor_events(monitor: Socket) -> Iterator[tuple[int, int]]:
    """Yield each pending event with its value: a descriptor, an errno or a code.

    `zmq.utils.monitor` could parse the events too, but imports asyncio.
    """
    while is_readable(monitor):
        event, value = _EVENT.unpack(monitor.recv_multipart(NOBLOCK)[0])
        yield event, value
