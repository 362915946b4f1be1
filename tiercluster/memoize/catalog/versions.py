"""The version in a default key: that of Python in four digits, then a hash of code and globals.

Each minor version of Python compiles the same source differently, so it has results of its own.
Those of another Python are therefore not from earlier code, and must outlast a `prune`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from typing import Final

from .records import Record

PYTHON: Final = f"{sys.version_info.major:02}{sys.version_info.minor:02}"


def version_of(digest: bytes) -> str:
    return PYTHON + digest.hex()[:12]


def python_of(version: str) -> str:
    """Return the Python release in a code version, such as ``3.11``; empty for a custom key."""
    found = re.match("0([0-9])([0-9]{2})", version)
    return f"{found[1]}.{int(found[2])}" if found else ""


def current_versions(records: Iterable[Record], *known: str) -> frozenset[str]:
    """Return the current code version for each release of Python.

    That is the ``known`` version, or else the version of the newest record. If the function now has
    a custom key, only the empty version is current.
    """
    oldest_first = sorted(records, key=lambda record: record.stored_at)
    ordered = [*(record.version for record in oldest_first), *known]
    if ordered and not ordered[-1]:
        return frozenset([""])
    return frozenset({python_of(version): version for version in ordered if version}.values())
