"""The code version in a default key: four digits for Python, then a hash of code and globals.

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
    """Return the Python release in a code version, such as ``3.11``; None for a custom key."""
    match = re.match("0([0-9])([0-9]{2})", version)
    if match is None:
        return None
    major, minor = match.groups()
    return f"{major}.{int(minor)}"


def current_versions(records: Iterable[Record], known_current: str | None = None) -> frozenset[str]:
    """Return a function's current code version for each release of Python.

    That is ``known_current`` for its own release, and otherwise the version of the newest record.
    """
    oldest_first = sorted(records, key=lambda record: record.stored_at)
    versions = [record.version for record in oldest_first]
    if known_current is not None:
        versions.append(known_current)

    # If the function now has a custom key, no result under a default key is current.
    if versions and versions[-1] == NO_VERSION:
        return frozenset([NO_VERSION])

    # The versions are in order of age, so the last one for each release wins.
    newest_by_python = {
        python_release_of(version): version for version in versions if version != NO_VERSION
    }
    return frozenset(newest_by_python.values())
