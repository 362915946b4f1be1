"""Network addresses as people write them: ``HOST:PORT``, ``[::1]:PORT``, and lists of them."""

from __future__ import annotations

import errno
import socket

from tiercluster.addresses import is_loopback, is_wildcard, join, resolve, split

__all__ = ["DEFAULT_CLUSTER", "is_loopback", "is_wildcard", "join", "split", "split_list"]

DEFAULT_PORT = 7701
DEFAULT_CLUSTER = f"127.0.0.1:{DEFAULT_PORT}"


def split_list(text: str) -> tuple[str, ...]:
    """Parse and check a comma-separated list of addresses; the port defaults to DEFAULT_PORT."""
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not parts:
        raise ValueError("an address is needed: HOST:PORT[,HOST:PORT...]")
    return tuple(join(*split(part, DEFAULT_PORT)) for part in parts)


# --- Ports ----------------------------------------------------------------------------------------
# Checks whether a port is free.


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
