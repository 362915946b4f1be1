"""Deletes the results of those versions of a function's code that nobody has used for a while.

A version was last used when its newest result was stored, or when a hit on it was last reported.
Only versions that are known to be unused are deleted, so one that appears meanwhile is safe.
See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.operations.operations import DeleteOp
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import CATALOG

from .catalog import Catalog, api_for, parse_count, read_entries
from .records import claimed_time
from .versions import python_of

UNUSED_S: Final = 30 * 24 * 3600.0  # by default, code that was used more recently keeps its results

_VERSION = re.compile(rb"(?:\{[0-9a-f]{32}\}:(\w{16}):[0-9a-f]{32}|:[tv](\w{16}))\Z")


class Pruning:
    """Deletes one cached function's results from code versions that are no longer used.

    The function's default keys begin with ``prefix``.
    """

    def __init__(self, api: Api, prefix: str, on_keys: OnKeys = ignore_keys) -> None:
        self._api = api
        self._own = api_for(api, CATALOG)
        self._prefix = prefix
        self._start = Catalog(api, prefix).start
        self._on_keys = on_keys

    def run(self, unused_s: float, *, is_dry: bool, current: str | None = None) -> Procedure[int]:
        """Delete the results of unused versions with their records, and count the results.

        Args:
            unused_s: For how long a version must have been unused.
            is_dry: Only count.
            current: The caller's version, which stays, as do all of another Python. By default,
                the last version that each Python has used stays.

        Raises:
            Unavailable: An outage hides some entries, which may show that a version is in use.
        """
        since = time.time() - unused_s
        yield from self._api.store.check_listable()
        uses = yield from self._last_uses(since)
        ordered = sorted(uses, key=uses.__getitem__) if current is None else [current]
        kept = {python_of(version): version for version in ordered}
        earlier = (version for version in uses if kept.get(python_of(version), version) != version)
        unused = {version for version in earlier if uses[version] <= since}
        count = yield from self._delete(self._api, self._prefix + "{", unused, is_dry=is_dry)
        if not is_dry:
            yield from self._delete(self._own, self._start, unused, is_dry=False)
        return count

    def _last_uses(self, since: float) -> Procedure[dict[str, float]]:
        """Return the Unix time at which each code version last stored a result or had a hit.

        For a version that was used after ``since``, the search stops early, so its time may not be
        the latest.
        """
        uses = defaultdict[str, float](float)
        scan = scans.KeyScan(self._own, self._start, None, None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()
            self._on_keys(len(page))
            keys = [key for key in page if (version := _version_in(key)) and uses[version] <= since]
            for key, used_at in (yield from read_entries(keys, _time_in)).items():
                version = _version_in(key)
                uses[version] = max(uses[version], used_at)
        return uses

    def _delete(
        self, api: Api, prefix: str, versions: Collection[str], *, is_dry: bool
    ) -> Procedure[int]:
        # An outage may have begun during the last scan, on which this step relies.
        yield from api.store.check_listable()
        count = 0
        scan = scans.KeyScan(api, prefix, None, None)
        while versions and not scan.is_done:
            page = yield from scan.encoded_keys()
            self._on_keys(len(page))
            keys = [key for key in page if _version_in(key) in versions]
            if is_dry:
                count += len(keys)
            elif keys:
                yield (delete := DeleteOp(keys))
                count += sum(delete.found)
        return count


def _version_in(encoded_key: bytes) -> str:
    """Return the version in the key of a result or of an entry of the catalog; empty if none."""
    found = _VERSION.search(encoded_key)
    return (found[1] or found[2]).decode() if found else ""


def _time_in(encoded_key: bytes, data: bytes | None) -> float:
    return parse_count(encoded_key, data) / 1e6 or claimed_time(data)
