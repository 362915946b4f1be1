"""Resolves host names in background threads.

ZeroMQ would resolve them in its I/O thread, where an unresponsive name server stalls every healthy
connection for ten seconds per lookup (measured). So ZeroMQ gets IP addresses only, and the name is
resolved here again when a connection is lost.
"""

from __future__ import annotations

import os
import socket
import threading
import time

from .addresses import join, split, versions

AGAIN_S = 0.5  # older results are refreshed
MOST_KNOWN = 4096  # names; above this the cache is cleared
MOST_ASKED = 32  # concurrent lookups; above this, names keep their last result
MOST_FOUND = 8  # addresses of one name


class Names:
    """A cache of resolved names. Thread-safe and never blocks."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[str, ...]] = {}
        self._asked_at: dict[str, float] = {}
        self._asking: set[str] = set()

    def endpoints(self, address: str) -> tuple[str, ...]:
        """The IP addresses of ``address``, with the port. For a name this is the latest result,
        which may be stale or empty; a later call returns the refreshed one."""
        if len(versions(address)) == 1:
            return (address,)
        if time.monotonic() >= self._asked_at.get(address, 0.0) + AGAIN_S:
            self._ask(address)
        return self._found.get(address, ())

    def is_asking(self, address: str) -> bool:
        return address in self._asking

    def _ask(self, address: str) -> None:
        if address in self._asking or len(self._asking) >= MOST_ASKED:
            return
        if len(self._asked_at) >= MOST_KNOWN:
            self._found.clear()
            self._asked_at.clear()
        self._asking.add(address)
        threading.Thread(target=self._look_up, args=(address,), name="names", daemon=True).start()

    def _look_up(self, address: str) -> None:
        try:
            found = _endpoints(address)
        except (OSError, UnicodeError):
            found = ()  # keep the last result: the name server may just be down
        if found:
            self._found[address] = found
        self._asked_at[address] = time.monotonic()
        self._asking.discard(address)

    def forget_threads(self) -> None:
        """Call in a forked child, which does not inherit the lookup threads."""
        self._asking.clear()


def _endpoints(address: str) -> tuple[str, ...]:
    host, port = split(address)
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    found.sort(key=lambda one: one[0] != socket.AF_INET)
    return tuple(dict.fromkeys(join(str(one[4][0]), port) for one in found))[:MOST_FOUND]


NAMES = Names()
os.register_at_fork(after_in_child=NAMES.forget_threads)
