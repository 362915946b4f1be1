"""The state that Redis commands work with: that of their connection, and that of the gateway."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from enum import Enum, auto

from tiercluster import AsyncClient

from .key_queues import KeyQueues
from .memory import MAX_BULK_READS, OpeningLimit


class Gateway:
    """The state that outlasts a connection. Only the event loop's thread uses it.

    Attributes:
        cache: The client through which all commands go.
        password: What clients must give with AUTH; empty if they need not.
        scans: The remaining keys of each unfinished SCAN, by its cursor and pattern, oldest first.
        key_queues: The order of the commands that change a key.
        opening_limit: Limits the concurrent reads of values whose size is not yet known.
        bulk_read_limit: Does the same for the reads of many keys at once.
    """

    def __init__(self, cache: AsyncClient, password: bytes) -> None:
        self.cache = cache
        self.password = password
        self.scans: dict[tuple[bytes, bytes], AsyncIterator[str]] = {}
        self.key_queues = KeyQueues()
        self.opening_limit = OpeningLimit()
        self.bulk_read_limit = OpeningLimit(MAX_BULK_READS)


class Phase(Enum):
    """Which commands a connection may send.

    UNAUTHENTICATED --AUTH--> READY --MULTI--> IN_TRANSACTION --EXEC, DISCARD--> READY

    QUIT leads from each of these to CLOSING.
    """

    UNAUTHENTICATED = auto()
    READY = auto()
    IN_TRANSACTION = auto()
    CLOSING = auto()


@dataclass(slots=True)
class Session:
    """The state of one connection.

    Attributes:
        reserve: Lets the current command hold so many more bytes of values. Raises CommandError if
            they would be too many for one reply, and NoRoom if the command must start again
            later. So a command reserves before it changes anything.
        protocol: The version of the Redis protocol, 2 or 3.
    """

    gateway: Gateway
    id: int
    phase: Phase
    reserve: Callable[[int], None]
    protocol: int = 2
    name: bytes = b""

    @property
    def cache(self) -> AsyncClient:
        return self.gateway.cache
