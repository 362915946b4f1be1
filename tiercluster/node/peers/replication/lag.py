"""Tracks replicated changes that an owner or a replica has applied but not yet committed to disk.

If that node crashes, its ledger (which keeps the persistent entries on disk) still has the older
values. So the other node remembers those changes until they are durable, to list them in the change
log of `peering`. This concerns only keys that already had a persistent value, so most messages
report nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import LedgerLag
from tiercluster.node.store.tables.ledger_table import LedgerTable

MAX_LAGGING_KEYS = 2**14  # of one replica, whose disk may be dead; further ones are not remembered

Clear = tuple[bytes, tuple[int, ...], int]  # prefix, slots, version


class OwnLag:
    """Tracks which messages of a stream this node has applied but not yet committed to disk."""

    __slots__ = ("_awaited", "_seq", "due")

    def __init__(self) -> None:
        self._seq = 0
        self._awaited = 0  # the last commit for which answers must wait
        self.due = 0  # the commit that ends the lag; 0 if there is none

    def note(self, ledger: LedgerTable, seq: int, keys: Sequence[bytes], prefix: bytes) -> bool:
        """Record an applied message, and return whether its changes still await a disk commit."""
        due = ledger.due_for((*keys, prefix))
        if due:
            self._seq = max(self._seq, seq)
            self.due = max(self.due, due)
        return due > 0

    def hold_answers(self, ledger: LedgerTable) -> None:
        """Ask the owner to delay its answers until this node has committed the pending changes."""
        self._awaited = self.due
        ledger.awaited = max(ledger.awaited, self.due)

    def report(self, ledger: LedgerTable) -> LedgerLag | None:
        """Describe for the peer which applied messages are not on this disk yet; None if all are.

        The result is also None if this node's ledger has been declared invalid, because it then has
        nothing left to commit.
        """
        if self.due <= ledger.durable or not (ledger.dirty or ledger.cleared):
            self.due = self._awaited = 0
            return None
        return LedgerLag(self._seq, self.due, self._awaited > ledger.durable)


class Lagging(NamedTuple):
    """A replication message that a replica has applied in memory, but not yet committed to disk.

    ``due`` is the number of the replica's commit that will include the message. ``keys`` are the
    changed keys, and ``clear`` is the message's prefix delete, if any.
    """

    due: int
    keys: frozenset[bytes]
    clear: Clear | None

    def names(self, keys: Sequence[bytes]) -> bool:
        """Return whether the message changes any of these keys."""
        is_cleared = self.clear is not None and any(key.startswith(self.clear[0]) for key in keys)
        return is_cleared or not self.keys.isdisjoint(keys)


class ReplicaLag:
    """An owner's record of the messages that a replica has applied but not committed to disk.

    Attributes:
        messages: Those messages, oldest first.
        unknown_until: If ``messages`` has overflowed, the replica's commit after which it is
            complete again; otherwise 0.
    """

    __slots__ = ("_keys", "messages", "unknown_until")

    def __init__(self) -> None:
        self.messages: deque[Lagging] = deque()
        self.unknown_until = 0
        self._keys = 0

    def add(self, message: Lagging, *, is_awaited: bool) -> None:
        """Remember a message that the replica has not committed, up to MAX_LAGGING_KEYS keys.

        A message for which answers wait is always remembered, because the number of waiting answers
        is limited already.
        """
        if self._keys < MAX_LAGGING_KEYS or is_awaited:
            self.messages.append(message)
            self._keys += len(message.keys) + 1
        else:
            self.unknown_until = message.due

    def forget(self, durable: float) -> None:
        """Forget the messages that the replica's commits up to number ``durable`` include."""
        while self.messages and self.messages[0].due <= durable:
            self._keys -= len(self.messages.popleft().keys) + 1
        if self.unknown_until <= durable:
            self.unknown_until = 0
