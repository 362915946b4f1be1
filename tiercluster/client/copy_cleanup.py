"""Removes this machine's copies of large values that a client deletes, or that nobody uses.

A copy is never stale, so this only frees space and leaves no deleted data behind, and any failure
is ignored. Most clients have no copies, and find that out with one system call and without SQLite.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tiercluster.common.clock import monotonic, unix_time
from tiercluster.operations.local_directory import COPIES_STAMP, LocalDirectory, default_parent
from tiercluster.operations.options import DiskCacheOptions
from tiercluster.operations.steps import FileWork, Procedure

if TYPE_CHECKING:
    from tiercluster.embedded.copies import CopyStore

SEARCH_INTERVAL_S: Final = 3600.0  # between two searches for unused copies

_log = logging.getLogger("tiercluster")


class CopyCleanup:
    """Removes copies for one client. It implements `CopyRemover`."""

    def __init__(self, options: DiskCacheOptions) -> None:
        self._options = options
        self._store: CopyStore | None = None
        self._next_search_at = -inf

    def close(self) -> None:
        store = self._store
        self._store = None
        if store is not None:
            store.close()

    def remove_by_keys(self, encoded_keys: Sequence[bytes]) -> Procedure[None]:
        def remove(store: CopyStore) -> None:
            from tiercluster.embedded.copy_entries import find_by_keys  # noqa: PLC0415 - SQLite

            store.remove(partial(find_by_keys, encoded_keys))

        if self._last_search_at() is not None:
            yield FileWork(partial(self._apply, remove))

    def remove_selected(self, selector: bytes) -> Procedure[None]:
        def remove(store: CopyStore) -> None:
            from tiercluster.embedded.copy_entries import find_selected  # noqa: PLC0415 - SQLite

            store.remove(partial(find_selected, selector))

        if self._last_search_at() is not None:
            yield FileWork(partial(self._apply, remove))

    def remove_unused_if_due(self) -> Procedure[None]:
        if monotonic() < self._next_search_at:
            return
        self._next_search_at = monotonic() + SEARCH_INTERVAL_S

        searched_at = self._last_search_at()
        if searched_at is not None and abs(unix_time() - searched_at) > SEARCH_INTERVAL_S:
            yield FileWork(partial(self._apply, lambda store: store.remove_unused()))

    @cached_property
    def _directory(self) -> LocalDirectory:
        return LocalDirectory(self._options.directory or Path(os.path.realpath(default_parent())))

    def _last_search_at(self) -> float | None:
        """Return the Unix time of any process's last search; None if there are no copies."""
        try:
            return os.lstat(self._directory.name / COPIES_STAMP).st_mtime
        except OSError:
            return None

    def _apply(self, remove: Callable[[CopyStore], None]) -> None:
        try:
            from tiercluster.embedded.copies import CopyStore  # noqa: PLC0415 - SQLite
            from tiercluster.embedded.engine import reraise_if_from_signal_handler  # noqa: PLC0415
        except ImportError:  # Python can be built without SQLite.
            return

        try:
            store = self._store or CopyStore(self._directory.parent, 0, shares_size_limit=False)
            self._store = store
            remove(store)
        except OSError as error:  # The errors of the store are OSErrors, too.
            reraise_if_from_signal_handler(error)
            _log.info("local copies could not be removed: %s", error)
