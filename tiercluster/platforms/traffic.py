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
from typing import NamedTuple

# Linux's struct tcp_info: the ms since data was sent, data came, and an ACK came; the bytes
# received; the shortest round trip in microseconds.
_TCP_INFO = 11, Struct("=44xI4xII68xQ12xI")
_TCP_CONNECTION_INFO = 0x106, Struct("=88xQ")  # of macOS: tcpi_rxbytes
_SIO_TCP_INFO = 0xD800_0027, Struct("=56xQ24x")  # of Windows: BytesIn of TCP_INFO_v0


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
    option, layout = _TCP_INFO if sys.platform == "linux" else _TCP_CONNECTION_INFO
    info = ctypes.create_string_buffer(layout.size)
    size = ctypes.c_uint32(layout.size)
    if _libc().getsockopt(descriptor, socket.IPPROTO_TCP, option, info, ctypes.byref(size)):
        return Traffic()
    match layout.unpack(info.raw):
        case sent_ms, received_ms, acknowledged_ms, received_bytes, trip_us if received_bytes:
            stuck_s = max(sent_ms, acknowledged_ms) / 1000
            return Traffic(received_bytes, received_ms / 1000, stuck_s, trip_us / 1e6)
        case (received_bytes,):
            return Traffic(received_bytes)
    return Traffic()


if sys.platform == "win32":

    def _traffic_on_windows(descriptor: int) -> Traffic:
        code, layout = _SIO_TCP_INFO
        version = ctypes.create_string_buffer(4)
        info = ctypes.create_string_buffer(layout.size)  # stays zero if the call fails
        size = ctypes.byref(ctypes.c_uint32())
        request = ctypes.c_size_t(descriptor), ctypes.c_uint32(code), version, len(version)
        ctypes.windll.ws2_32.WSAIoctl(*request, info, len(info), size, None, None)
        return Traffic(*layout.unpack(info.raw))


@cache
def _libc() -> ctypes.PyDLL:
    """Return the C library, for calls that keep the GIL.

    The calls never wait. Releasing the GIL would let a busy thread take it and delay the caller.
    """
    return ctypes.PyDLL(None)
