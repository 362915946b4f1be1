"""A disk's ledger: the real `LedgerTables`, on an SQLite database in memory."""

from __future__ import annotations

import sqlite3
import weakref

from tiercluster.node.cold.ledger import LedgerTables
from tiercluster.node.ledger.batches import Commit, Committed, Put

PAGE_BYTES = 512  # the least, as the worlds' disks are tiny


class Ledger(LedgerTables):
    """``keys``: by id, the key of each row that it has ever had."""

    def __init__(self, copy_of: Ledger | None = None) -> None:
        connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, connection.close)
        super().__init__(connection)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        self.keys: dict[int, bytes] = dict(copy_of.keys) if copy_of else {}
        if copy_of:
            copy_of._connection.backup(connection)
        else:
            self.create()
        self.used_bytes = self.size_bytes

    def commit(self, commit: Commit) -> Committed:
        committed = super().commit(commit)
        self.keys.update((put.id, put.key) for put in map(Put._make, commit.puts))
        self.used_bytes = committed.size_bytes
        return committed

    def describe(self, commit: Commit, committed: Committed) -> str:
        """A line for the trace."""
        rows = {
            "puts": [put[0] for put in commit.puts],
            "deletes": [id for id, expires in commit.expiries.items() if expires is None],
            "retimes": [id for id, expires in commit.expiries.items() if expires is not None],
            "evicts": [id for id, _ in committed.evicted],
            "sweeps": [id for id, _ in committed.swept],
        }
        said = [f"{verb} {[*map(self.keys.get, ids)]}" for verb, ids in rows.items() if ids]
        said += ["anew"] * commit.is_new + ["without a header"] * (not commit.header)
        return " ".join(["commits", *said, *[f"gaps {sorted(commit.gaps)}"] * bool(commit.gaps)])
