"""Limits how many rows one commit of the ledger removes in the background.

A change of a persistent key is answered only after the running commit and the next one. Prefix
deletes, expiry and eviction share those commits, so they get only as many rows as the disk removes
in TARGET_S. That number is measured, because it differs a hundredfold between disks.
"""

from __future__ import annotations

TARGET_S = 0.1  # for a commit that removes as many rows as it may
MIN_ROWS = 256  # so that a disk whose syncs alone take longer still makes progress
MAX_ROWS = 4096
BYTES_PER_ROW = 8192  # a larger row counts as several


class RemovalPace:
    """The allowance of each commit, and how much of the next one's is taken.

    Attributes:
        rows: How many rows one commit may remove.
    """

    def __init__(self) -> None:
        self.rows = MIN_ROWS
        self._queued_rows = 0.0  # by clears, for the next commit
        self._sent_rows = 0.0  # the same for the commit under way

    @property
    def size_bytes(self) -> int:
        """How many bytes one commit may remove."""
        return self.rows * BYTES_PER_ROW

    @property
    def is_used_up(self) -> bool:
        return self._queued_rows >= self.rows

    def note_queued(self, size_bytes: int) -> None:
        """Count a row of this size that the next commit will delete."""
        self._queued_rows += max(1.0, size_bytes / BYTES_PER_ROW)

    def note_sent(self) -> None:
        self._sent_rows = self._queued_rows
        self._queued_rows = 0.0

    def note_committed(self, removed_rows: int, freed_bytes: int, took_s: float) -> None:
        """Adapt the allowance to a commit that has also evicted or swept ``removed_rows``."""
        work_rows = max(self._sent_rows + removed_rows, freed_bytes / BYTES_PER_ROW)
        if work_rows < self.rows / 2:
            return  # Its duration says little about removals.

        rows_in_time = work_rows * TARGET_S / took_s if took_s > 0 else MAX_ROWS
        self.rows = round(max(MIN_ROWS, min(rows_in_time, 2 * self.rows, MAX_ROWS)))
