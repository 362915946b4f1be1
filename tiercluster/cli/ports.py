"""Checks whether a port is free."""

from __future__ import annotations

import errno
import socket

from tiercluster.addresses import resolve


def port_problem(where: str) -> str:
    """Why this address cannot be bound now; empty if it is free."""
    try:
        family, name = resolve(where)
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(name)
    except OSError as error:
        hint = "; is another node running?" if error.errno == errno.EADDRINUSE else ""
        return (error.strerror or str(error)).lower() + hint
    return ""
