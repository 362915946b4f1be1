"""Tracks the replicated changes that a node has applied, but not yet committed to its disk.

If that node crashes, its ledger still has the older values. So an owner's answers about those keys
wait for the replica's commit (`barriers`), and a replica remembers the changes until the owner's
(`uncommitted_suffix`). This concerns only keys that had a row, so most messages report nothing.
"""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import EVICTION, LedgerLag, OpKind
from tiercluster.node.store.ledger.ledger_table import LedgerTable


def is_change(kind: int, flags: int) -> bool:
    """Return whether an op makes its key's older value wrong. A copy or an eviction does not."""
    return kind != OpKind.COPY and (kind, flags) != (OpKind.DROP, EVICTION)


class CommitLag:
    """Tracks which messages of a stream this node has applied but not yet committed to disk."""

    def __init__(self) -> None:
        self._seq = 0
        self._has_row = b""
        self.required_commit = 0  # the commit that ends the lag; 0 if there is none

    def note(self, seq: int, required_commit: int, has_row: bytes = b"") -> None:
        """Record that a message awaits ``required_commit``, unless that is 0. See `LedgerLag`."""
        if required_commit:
            self._seq = max(self._seq, seq)
            self._has_row = has_row
            self.required_commit = max(self.required_commit, required_commit)

    def report(self, ledger: LedgerTable) -> LedgerLag | None:
        """Describe for the peer which applied messages are not on this disk yet; None if all are.

        The result is also None if this node's ledger is invalid, because nobody will trust its
        rows.
        """
        is_committed = self.required_commit <= ledger.durable_commit
        if is_committed or not (ledger.dirty_keys or ledger.cleared_selectors):
            self.required_commit = 0
            return None

        return LedgerLag(self._seq, self.required_commit, self._has_row)
