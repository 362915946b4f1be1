"""A disk's ledger: the real `LedgerTables`, on an SQLite database in memory."""

from __future__ import annotations

import sqlite3
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable

from tiercluster.node.cold.ledger import _IS_UNCONFIRMED, LedgerTables
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.maintenance.saved_index import (
    Header,
    SlotSnapshot,
    read_header,
    read_snapshot,
)
from tiercluster.node.store.ledger.batches import ROW_BITS, Commit, Committed, FoundLedger, Put
from tiercluster.operations.selectors import selects

PAGE_BYTES = 512  # the least, as the worlds' disks are tiny
SLACK_S = 0.01  # by which two clocks of a node may drift apart

_ROW = f"SELECT expires, {_IS_UNCONFIRMED} FROM entries WHERE id = :id"


class Ledger(LedgerTables):
    """A ledger that remembers its history for the checkers.

    Attributes:
        puts: Every row that the ledger has ever had, by id.
        holding: The field of that name in the ledger's header.
    """

    def __init__(self, copy_of: Ledger | None = None) -> None:
        connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, connection.close)
        super().__init__(connection)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        if copy_of:
            copy_of._connection.backup(connection)
        else:
            self.create()
        self.puts: dict[int, Put] = dict(copy_of.puts) if copy_of else {}
        self._by_key = defaultdict[bytes, list[Put]](list)  # some have been removed since
        for put in self.rows():
            self._by_key[put.key].append(put)
        self._head: Header | None = None
        self.holding: SlotSnapshot | None = None
        self._read_state()

    def _read_state(self) -> None:
        ((header, processes),) = self._run("SELECT header, processes FROM state")
        self.processes = processes.split()
        self.used_bytes = self.size_bytes
        before = self._head
        self._head = read_header(header) if header else None
        if self._head and (before is None or self._head.snapshot != before.snapshot):
            self.holding = read_snapshot(header)

    def open(self, process: str, is_complete: Callable[[bytes], bool]) -> FoundLedger:
        found = super().open(process, is_complete)
        self._read_state()
        return found

    def commit(self, commit: Commit) -> Committed:
        committed = super().commit(commit)
        for put in commit.puts:
            self._by_key[put.key].append(self.puts.setdefault(put.id, put))
        self._read_state()
        return committed

    def erase_versions(self) -> None:
        """Make all rows look like the small ones of release 0.1.0."""
        self._run("UPDATE entries SET version = 0")

    # --- for the checkers -------------------------------------------------------------------------

    def rows(self) -> list[Put]:
        return [self.puts[id] for (id,) in self._run("SELECT id FROM entries")]

    def synced_files(self) -> list[str]:
        return [name for (name,) in self._run("SELECT name FROM parts WHERE is_synced")]

    def older_version(self, key: bytes, least: int, wall: WallClock, now: float) -> int:
        """Return a version of the key below ``least`` for which the header vouches, or 0."""
        for put in [put for put in self._by_key[key] if put.version < least]:
            slot = put.id >> ROW_BITS
            head = self._head
            row = self._run(_ROW, {"id": put.id, "slot": slot}).fetchall()
            if not row:
                self._by_key[key].remove(put)
                continue
            assert head is not None
            ((expires, is_unchecked),) = row
            shift_s = head.ledger_shift_s + wall.shift_s(head.stamp, now)
            has_expired = expires + shift_s <= now + SLACK_S
            is_cleared = any(
                selects(selector, key) and slots[slot] and put.version <= version
                for selector, slots, version in head.tombstones
            )
            is_hidden = is_unchecked or slot in head.suspended
            if not (is_hidden or has_expired or is_cleared):
                return put.version
        return 0

    def keys(self, ids: Iterable[int]) -> list[bytes]:
        return [self.puts[id].key for id in ids if id in self.puts]

    def describe(self, commit: Commit, committed: Committed) -> str:
        """Describe a commit in one line, for the trace."""
        rows = {
            "puts": [put[0] for put in commit.puts],
            "deletes": [id for id, expires in commit.expiries.items() if expires is None],
            "retimes": [id for id, expires in commit.expiries.items() if expires is not None],
            "evicts": [id for id, *_ in committed.evicted],
            "sweeps": [id for id, *_ in committed.swept],
        }
        said = [f"{verb} {self.keys(ids)}" for verb, ids in rows.items() if ids]
        said += ["anew"] * commit.is_new + ["without a header"] * (not commit.header)
        return " ".join(["commits", *said, *[f"gaps {sorted(commit.gaps)}"] * bool(commit.gaps)])
