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
    """Such as ``3.11``; empty for the version of a custom key."""
    found = re.match("0([0-9])([0-9]{2})", version)
    return f"{found[1]}.{int(found[2])}" if found else ""


def current_versions(records: Iterable[Record], *known: str) -> frozenset[str]:
    """For each Python, the ``known`` version or else that of the newest record. A function that has
    a custom key now has no other."""
    ordered = [*(one.version for one in sorted(records, key=lambda one: one.stored_at)), *known]
    if ordered and not ordered[-1]:
        return frozenset([""])
    return frozenset({python_of(one): one for one in ordered if one}.values())
