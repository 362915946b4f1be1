"""Resolves host names in background threads.

ZeroMQ would resolve them in its I/O thread, where an unresponsive name server stalls every healthy
connection for ten seconds per lookup (measured). So ZeroMQ gets IP addresses only, and the name is
resolved here again when a connection is lost.
"""

from __future__ import annotations

import socket

from tiercluster.platforms.portable import system

from .addresses import join, split, versions
from .clock import monotonic
from .threads import new_thread

AGAIN_S = 0.5  # older results are refreshed
MAX_NAMES = 4096  # names; above this the cache is cleared
MAX_LOOKUPS = 32  # concurrent lookups; above this, names keep their last result
MAX_ADDRESSES = 8  # addresses of one name


class Names:
    """A cache of resolved names. Thread-safe and never blocks."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[str, ...]] = {}
        self._resolved_at: dict[str, float] = {}
        self._resolving: set[str] = set()

    def endpoints(self, address: str) -> tuple[str, ...]:
        """Return the ``IP:PORT`` strings for an address, without blocking.

        For a host name this is the latest result, which may be stale or empty. A later call returns
        the refreshed result.
        """
        if len(versions(address)) == 1:
            return (address,)
        if monotonic() >= self._resolved_at.get(address, 0.0) + AGAIN_S:
            self._start_lookup(address)
        return self._found.get(address, ())

    def is_resolving(self, address: str) -> bool:
        return address in self._resolving

    def _start_lookup(self, address: str) -> None:
        if address in self._resolving or len(self._resolving) >= MAX_LOOKUPS:
            return
        if len(self._resolved_at) >= MAX_NAMES:
            self._found.clear()
            self._resolved_at.clear()
        self._resolving.add(address)
        new_thread("names", self._look_up, address).start()

    def _look_up(self, address: str) -> None:
        try:
            found = _endpoints(address)
        except OSError, UnicodeError:
            found = ()  # keep the last result: the name server may just be down
        if found:
            self._found[address] = found
        self._resolved_at[address] = monotonic()
        self._resolving.discard(address)

    def forget_threads(self) -> None:
        """Call in a forked child, which does not inherit the lookup threads."""
        self._resolving.clear()


def _endpoints(address: str) -> tuple[str, ...]:
    host, port = split(address)
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    return tuple(dict.fromkeys(join(str(info[4][0]), port) for info in found))[:MAX_ADDRESSES]


NAMES = Names()
system.register_at_fork(after_in_child=NAMES.forget_threads)
