"""Free loopback ports for the nodes of `dev`, `demo` and `tiercluster.testing`."""

from __future__ import annotations

import errno
import random
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager

from .addresses import port_problem

HOST = "127.0.0.1"
# The range above 32768 is the kernel's own, for outgoing connections: any client could take such a
# port while its node is down.
LOWEST = 15_000
HIGHEST = 32_000
MAX_TRIES = 200


@contextmanager
def reserved_ports(offsets: Collection[int]) -> Iterator[int]:
    """Yield a port P such that P + offset is free for each offset; OSError if none is found.

    Until the block ends, no other caller in any process is given one of these ports, even while
    nothing listens on it: before its node has started, or after it was killed.
    """
    # Avoid the global random generator, which test runners seed identically in all their workers.
    candidates = random.SystemRandom().sample(range(LOWEST, HIGHEST - max(offsets)), MAX_TRIES)
    for base in candidates:
        with ExitStack() as claims:
            if all(_claim(base + offset, claims) for offset in offsets):
                yield base
                return
    raise OSError(errno.EADDRINUSE, f"no free ports between {LOWEST} and {HIGHEST}")


def is_free(port: int) -> bool:
    """Whether a node could listen on this port now."""
    return not port_problem(f"{HOST}:{port}")


def _claim(port: int, claims: ExitStack) -> bool:
    """Reserve a TCP port against other callers, and return whether it is reserved and free.

    The UDP port of the same number serves as the lock: it has one holder, is released when that
    process ends, and leaves the TCP port to the node.
    """
    lock = claims.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    try:
        lock.bind((HOST, port))
    except OSError:
        return False
    return is_free(port)
