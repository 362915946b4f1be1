"""The code version in a cache key: the Python release, and a hash of the function's code.

The release takes four digits, and the hash also covers the globals that the function reads.

Each minor version of Python compiles the same source differently, so it has results of its own.
Those of another Python are therefore not from earlier code, and must outlast a `prune`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from typing import Final

from .records import NO_VERSION, Record

PYTHON: Final = f"{sys.version_info.major:02}{sys.version_info.minor:02}"


def version_of(digest: bytes) -> str:
    return PYTHON + digest.hex()[:12]


def python_release_of(version: str) -> str | None:
    """Return the Python release in a code version, such as ``3.14``; None for a custom key."""
    match = re.match("0([0-9])([0-9]{2})", version)
    if match is None:
        return None
    major, minor = match.groups()
    return f"{major}.{int(minor)}"


def current_versions(records: Iterable[Record], known_current: str | None = None) -> frozenset[str]:
    """Return the versions of a function's code that are current, judging by its stored results.

    Colleagues may run different releases of Python, so each release has its own current version:
    that of its newest result. ``known_current``, which the caller is running, counts as newest.
    """
    oldest_first = sorted(records, key=lambda record: record.stored_at)
    versions = [record.version for record in oldest_first]
    if known_current is not None:
        versions.append(known_current)

    # A function with ``key=`` has no version. If the newest result is of that kind, the user has
    # added ``key=``, and all results with a version are outdated.
    if versions and versions[-1] == NO_VERSION:
        return frozenset([NO_VERSION])
    return _last_of_each_python_release(versions)


def _last_of_each_python_release(versions: Iterable[str]) -> frozenset[str]:
    """Return the last of these code versions for each release of Python."""
    last_by_python = {
        python_release_of(version): version for version in versions if version != NO_VERSION
    }
    return frozenset(last_by_python.values())
