"""How a changed key is reported: to the replicas (`sender`) and to the clients that have its value
in their near cache (`invalidation_table`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from .write_names import NO_NAME


class Batch(NamedTuple):
    """The new entries of a bulk write, as columns. ``expiries`` are in monotonic seconds."""

    slots: Sequence[int]
    keys: Sequence[bytes]
    versions: Sequence[int]
    flags: Sequence[int]
    expiries: Sequence[float]
    values: Sequence[bytes]


class Replication(Protocol):
    """Sends changes to the replicas. ``expires`` is in monotonic seconds; ``name`` identifies the
    write, so that any node recognizes a retry."""

    @property
    def is_on(self) -> bool: ...  # some node has replicas of our slots

    def put(self, slot: int, key: bytes, version: int, flags: int, expires: float, value: bytes,
            name: bytes = NO_NAME) -> None: ...  # fmt: skip

    def put_all(self, batch: Batch, name: bytes) -> None: ...

    def drop(
        self, slot: int, key: bytes, was_there: bool = False, name: bytes = NO_NAME
    ) -> None: ...

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None: ...

    def clear(self, prefix: bytes, slots: Sequence[int], version: int) -> None: ...
    def can_keep(self, slot: int, needs_disk: bool) -> bool: ...  # a replica can, if we cannot
    @property
    def is_pressed(self) -> bool: ...  # some replica holds up writes
    def pressure(self, slots: Sequence[int]) -> int: ...  # of their replicas together


class Invalidation(Protocol):
    """Tells clients when a key that they have cached changes."""

    count: int  # watched keys

    def fire(self, key: bytes, slot: int) -> None: ...

    def fire_prefix(self, prefix: bytes, slots: Sequence[int]) -> None: ...
