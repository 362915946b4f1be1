"""What an owner can ask the replicas of its slots. `node/replication/replica_reads.py` does it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from .sight import Keys, Told

Listed = Callable[[tuple[list[bytes], int] | None, float], None]


class Replicas(Protocol):
    def exist(self, slot: int) -> bool:
        """Whether this node owns the slot, and has a replica to ask."""

    def get(
        self, keys: Keys, told: Told, heads: bool, then: Callable[[float], None], now: float,
        until: float,
    ) -> bool:  # fmt: skip
        """Put the replicas' entries into ``told``, then call ``then``; False if there is nobody to
        ask. Until `forget`, a key is removed from ``told`` as soon as it changes."""

    def forget(self, told: Told) -> None: ...

    def keys(
        self, prefix: bytes, slots: Sequence[int], first: int, then: Listed, now: float
    ) -> None:
        """``then`` gets the replicas' keys from the position ``first`` on (`walk`), and the
        position up to which that list is whole; None if one did not answer."""
