"""What the kernel knows of a TCP connection that ZeroMQ owns.

ZeroMQ shows a message only when it is complete, which may take minutes on a slow link. These
figures tell such a message from silence. They are read through the C library: a `socket` object
would own the descriptor, and close it if an exception came before it was detached.
"""

from __future__ import annotations

import ctypes
import socket
import sys
from functools import cache
from struct import Struct
from typing import Any, NamedTuple

# For each system: the number of the socket option, and the fields that we read from its result.
_TCP_INFO = 11
# The ms since data was sent, since data arrived, and since an ACK arrived; the bytes received; the
# shortest round trip in microseconds.
_LINUX_LAYOUT = Struct("=44xI4xII68xQ12xI")
_TCP_CONNECTION_INFO = 0x106
_MACOS_LAYOUT = Struct("=88xQ")  # tcpi_rxbytes
_SIO_TCP_INFO = 0xD800_0027
_WINDOWS_LAYOUT = Struct("=56xQ24x")  # BytesIn of TCP_INFO_v0


class Traffic(NamedTuple):
    """The kernel's statistics of a TCP connection. Unknown figures keep their defaults.

    Attributes:
        received_bytes: The total that has arrived.
        silent_s: The time since data last arrived.
        stuck_s: The time since data was last sent or acknowledged, whichever is longer ago.
        round_trip_s: The shortest time in which the other kernel has acknowledged data.
    """

    received_bytes: int = 0
    silent_s: float = 0.0
    stuck_s: float = float("inf")
    round_trip_s: float = float("inf")


def traffic_of(descriptor: int) -> Traffic:
    """Return the statistics of a TCP socket, or the defaults if the socket is closed."""
    if sys.platform == "win32":
        return _traffic_on_windows(descriptor)
    if sys.platform == "linux":
        return _traffic_on_linux(descriptor)
    return _traffic_on_macos(descriptor)


def _traffic_on_linux(descriptor: int) -> Traffic:
    """Read a TCP socket's statistics on Linux. They stay unknown until some data has arrived."""
    fields = _read_tcp_option(descriptor, _TCP_INFO, _LINUX_LAYOUT)
    if fields is None:
        return Traffic()

    since_send_ms, since_receive_ms, since_ack_ms, received_bytes, round_trip_us = fields
    if not received_bytes:
        return Traffic()

    return Traffic(
        received_bytes=received_bytes,
        silent_s=since_receive_ms / 1000,
        stuck_s=max(since_send_ms, since_ack_ms) / 1000,
        round_trip_s=round_trip_us / 1e6,
    )


def _traffic_on_macos(descriptor: int) -> Traffic:
    fields = _read_tcp_option(descriptor, _TCP_CONNECTION_INFO, _MACOS_LAYOUT)
    if fields is None:
        return Traffic()

    (received_bytes,) = fields
    return Traffic(received_bytes)


def _read_tcp_option(descriptor: int, option: int, layout: Struct) -> tuple[Any, ...] | None:
    """Read a TCP socket option and unpack its fields; None if the call fails."""
    buffer = ctypes.create_string_buffer(layout.size)
    size = ctypes.c_uint32(layout.size)
    if _libc().getsockopt(descriptor, socket.IPPROTO_TCP, option, buffer, ctypes.byref(size)) != 0:
        return None
    return layout.unpack(buffer.raw)


if sys.platform == "win32":
    from .windows import declare_function

    _socket_ioctl = declare_function(
        ctypes.windll.ws2_32,
        "WSAIoctl",
        result_type=ctypes.c_int,
        parameters={
            "socket": ctypes.c_size_t,
            "code": ctypes.c_uint32,
            "input": ctypes.c_void_p,
            "input_bytes": ctypes.c_uint32,
            "output": ctypes.c_void_p,
            "output_bytes": ctypes.c_uint32,
            "returned_bytes": ctypes.c_void_p,
            "overlapped": ctypes.c_void_p,
            "on_completion": ctypes.c_void_p,
        },
    )

    def _traffic_on_windows(descriptor: int) -> Traffic:
        """Read how many bytes a TCP socket has received on Windows; 0 if the call fails."""
        version = ctypes.create_string_buffer(4)  # Zeros ask for the structure TCP_INFO_v0.
        info = ctypes.create_string_buffer(_WINDOWS_LAYOUT.size)
        _socket_ioctl(
            socket=descriptor,
            code=_SIO_TCP_INFO,
            input=version,
            input_bytes=len(version),
            output=info,
            output_bytes=len(info),
            returned_bytes=ctypes.byref(ctypes.c_uint32()),
            overlapped=None,
            on_completion=None,
        )

        (received_bytes,) = _WINDOWS_LAYOUT.unpack(info.raw)
        return Traffic(received_bytes)


@cache
def _libc() -> ctypes.PyDLL:
    """Return the C library, for calls that keep the GIL.

    The calls never wait. Releasing the GIL would let a busy thread take it and delay the caller.
    """
    return ctypes.PyDLL(None)
