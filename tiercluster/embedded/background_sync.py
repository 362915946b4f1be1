"""Brings quickly computed persistent results to the disk without making their caller wait.

Waiting for a sync would not get a result there any sooner, and would take longer than computing it.
So a thread syncs instead, beginning at once. If the disk falls behind, callers do wait, so that a
power cut never costs more than a moment's work.

Only new results may be synced like this. A power cut must not undo a removal, so the transaction
that removes a value always waits (`Engine.write`).
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from tiercluster.common.clock import monotonic
from tiercluster.common.files import OpenFile
from tiercluster.common.threads import OnDemand
from tiercluster.operations.parts import Manifest
from tiercluster.platforms.files import sync_data
from tiercluster.values.encodings import COSTLY_S

from . import value_files
from .database import LOG_FILE
from .directory import CacheFolders

MAX_LAG_S: Final = COSTLY_S  # callers wait once an earlier write has been unsynced for this long
PAUSE_S: Final = 0.01  # after a sync, so that a stream of results shares the next one
JOIN_TIMEOUT_S: Final = 1.0

_log = logging.getLogger("tiercluster")


@dataclass(frozen=True, slots=True, eq=False)
class _Write:
    """A committed transaction, with the manifests of the large values that it has stored."""

    folders: CacheFolders
    manifests: Sequence[Manifest]
    committed_at: float


class BackgroundSync:
    """The writes of this process to one local cache that are not yet known to be on disk.

    It has no lock, so any thread and any finalizer may use it.
    """

    def __init__(self) -> None:
        self._unsynced = set[_Write]()
        self._thread = OnDemand("tiercluster-sync")

    def add(self, folders: CacheFolders, manifests: Sequence[Manifest]) -> None:
        """Have the latest commit synced soon, together with the files of these large values."""
        now = monotonic()
        oldest_at = min([write.committed_at for write in self._unsynced.copy()], default=now)
        is_behind = now > oldest_at + MAX_LAG_S
        self._unsynced.add(_Write(folders, manifests, now))
        if is_behind:
            self._sync()
            return

        try:
            self._thread.start(lambda: bool(self._unsynced), self._sync_and_pause)
        except RuntimeError:  # The process is out of threads, or exiting.
            self._sync()

    def finish(self) -> None:
        """Wait until all writes are on disk, and the thread has ended."""
        self._sync()
        self._thread.join(JOIN_TIMEOUT_S)  # Python warns of a fork while other threads exist.

    def _sync_and_pause(self) -> None:
        self._sync()
        time.sleep(PAUSE_S)

    def _sync(self) -> None:
        """Sync all writes so far. It does no harm if two threads do that at the same time."""
        writes = self._unsynced.copy()
        try:
            for write in writes:
                for manifest in write.manifests:
                    value_files.sync(write.folders, manifest)
            for folders in {write.folders for write in writes}:
                _sync_log(folders)
        except OSError as error:
            _warn_of_failure(error.strerror)
        self._unsynced -= writes


def _sync_log(folders: CacheFolders) -> None:
    """Sync SQLite's write-ahead log, unless it is gone, as after its last checkpoint."""
    # Linux reports a failed write only once for each open file. With the database's own descriptor,
    # we would hide the failure from the next delete.
    with suppress(FileNotFoundError):
        log = OpenFile(folders.store / LOG_FILE, os.O_RDWR)
        sync_data(log.descriptor)


@lru_cache(maxsize=16)
def _warn_of_failure(reason: str | None) -> None:
    """Log that results cannot be synced, once for each reason."""
    _log.warning(
        "the local cache could not write persistent results to its disk (%s), so a power failure "
        "may lose them; check the disk",
        reason,
    )
