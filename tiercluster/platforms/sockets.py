"""Sends and receives that neither wait nor raise a signal."""

from __future__ import annotations

import _socket  # gevent replaces `socket.socket` by one that never waits in the kernel
import sys

# Plain numbers: combining the enums of `socket` is slower than a send.
AT_ONCE: int = _socket.MSG_DONTWAIT
NO_SIGNAL: int = getattr(_socket, "MSG_NOSIGNAL", 0)
_SO_NOSIGPIPE = 0x1022  # of macOS; Python has no name for it


def prevent_sigpipe(connection: _socket.socket) -> None:
    """Make a send with NO_SIGNAL to a closed peer an error, even if SIGPIPE is not ignored."""
    if sys.platform == "darwin":
        connection.setsockopt(_socket.SOL_SOCKET, _SO_NOSIGPIPE, 1)
