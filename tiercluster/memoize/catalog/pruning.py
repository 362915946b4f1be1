"""Deletes the results of those versions of a function's code that nobody has used for a while.

A version was last used when its newest result was stored, or when a hit on it was last reported.
Only versions that are known to be unused are deleted, so one that appears meanwhile is safe.
See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

from tiercluster.operations.operations import DeleteOp
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import OnKeys, ignore_keys
from tiercluster.values.keys import CATALOG

from .catalog import Catalog
from .entries import api_for, code_version_in, parse_count, parse_synthetic_record, read_entries
from .entry_keys import is_key_of_code_version, version_of_entry
from .kept import read_kept_changes
from .records import unverified_stored_at
from .versions import python_release_of

UNUSED_S: Final = 30 * 24 * 3600.0  # by default, code that was used more recently keeps its results


class Pruning:
    """Deletes one cached function's results from code versions that are no longer used.

    The function's default keys begin with ``prefix``.
    """

    def __init__(self, api: Api, prefix: str, on_keys: OnKeys = ignore_keys) -> None:
        self._api = api
        self._catalog_api = api_for(api, CATALOG)
        self._results_prefix = prefix + "{"
        self._catalog = Catalog(api, prefix)
        self._catalog_prefix = self._catalog.keys.prefix
        self._on_keys = on_keys

    def run(self, unused_s: float, *, is_dry: bool, current: str | None = None) -> Procedure[int]:
        """Delete the results of unused versions with their records, and count the results.

        Args:
            unused_s: For how long a version must have been unused.
            is_dry: Only count the results, and delete nothing.
            current: The version of the code that the caller runs, if known. It is always kept.

        Raises:
            Unavailable: An outage hides some entries, which may show that a version is in use.
        """
        # Find the code versions that have been replaced, and not used for long enough.
        cutoff = time.time() - unused_s
        yield from self._api.store.check_listable()
        last_uses = yield from self._read_last_uses(cutoff)
        superseded = _superseded_versions(last_uses, current)
        unused = {version for version in superseded if last_uses[version] <= cutoff}

        # A result that is kept across a change lasts as long as the code that it is kept for.
        kept = yield from read_kept_changes(self._catalog)
        lasting = {change.new.version for change in kept.changes} - unused
        unused = unused - kept.versions_kept_for(lasting)

        count = yield from self._delete(self._api, self._results_prefix, unused, is_dry=is_dry)
        if not is_dry:  # Also delete the metadata of those results.
            yield from self._delete(self._catalog_api, self._catalog_prefix, unused, is_dry=False)
        return count

    def _read_last_uses(self, cutoff: float) -> Procedure[dict[str, float]]:
        """Return the Unix time at which each code version last stored a result or had a hit.

        The caller only compares these times with ``cutoff``. So once a version is known to have
        been used after that, its other entries are not read, and its time may not be the latest.
        """
        last_uses = defaultdict[str, float](float)
        scan = scans.KeyScan(self._catalog_api, self._catalog_prefix, match=None, limit=None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()
            self._on_keys(len(page))

            versions_by_key = {}
            for key in page:
                key_version = _version_in_key(key)
                if key_version is not None and last_uses[key_version] <= cutoff:
                    versions_by_key[key] = key_version

            times = yield from read_entries(list(versions_by_key), _parse_time_of_use)
            for key, version in versions_by_key.items():
                last_uses[version] = max(last_uses[version], times[key])
        return last_uses

    def _delete(
        self, api: Api, prefix: str, versions: Collection[str], *, is_dry: bool
    ) -> Procedure[int]:
        """Delete and count the keys under ``prefix`` that belong to one of these code versions."""
        # Raise during an outage. The earlier scan may have missed a recent use of these versions,
        # and we would then delete results that are still needed.
        yield from api.store.check_listable()
        if not versions:
            return 0

        count = 0
        scan = scans.KeyScan(api, prefix, match=None, limit=None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()
            self._on_keys(len(page))

            keys = [key for key in page if _version_in_key(key) in versions]
            if is_dry:
                count += len(keys)
            elif keys:
                delete = DeleteOp(keys)
                yield delete
                count += sum(delete.found)
        return count


def _superseded_versions(last_uses: Mapping[str, float], current: str | None) -> list[str]:
    """Return the versions of a function's code that a newer version has replaced.

    Each release of Python has its own versions, so one for 3.15 does not replace one for 3.14.

    Args:
        last_uses: The time at which each version was last used.
        current: The version that the caller runs. If given, only its Python release is considered.
            If None, the most recently used version of each release counts as current.
    """
    if current is None:
        # A later version overwrites an earlier one for the same release.
        oldest_first = sorted(last_uses, key=lambda version: last_uses[version])
        latest_by_python = {python_release_of(version): version for version in oldest_first}
    else:
        latest_by_python = {python_release_of(current): current}

    superseded = []
    for version in last_uses:
        latest = latest_by_python.get(python_release_of(version))
        if latest is not None and version != latest:
            superseded.append(version)
    return superseded


def _version_in_key(encoded_key: bytes) -> str | None:
    """Return the code version in the key of a result or of a catalog entry, if it has one."""
    return code_version_in(encoded_key) or version_of_entry(encoded_key)


def _parse_time_of_use(encoded_key: bytes, data: bytes | None) -> float:
    """Return the Unix time of the last hit or of a write that an entry shows; 0 if none."""
    if is_key_of_code_version(encoded_key):
        synthetic_record = parse_synthetic_record(encoded_key, data)
        return 0.0 if synthetic_record is None else synthetic_record.stored_at

    last_hit_us = parse_count(encoded_key, data)
    return last_hit_us / 1e6 if last_hit_us else unverified_stored_at(data)
