"""Knows which versions of Python we can analyze."""

from __future__ import annotations

import builtins
import sys
from typing import Any, Final

# Each release changes the bytecode, and an instruction that we misread can hide an edit. So raise
# this only after the tests of cached functions have passed on the new release.
NEWEST_TESTED: Final = (3, 15)
RUNNING: Final = sys.version_info[:2]

SENTINEL: Final[Any] = getattr(builtins, "sentinel", None)  # a class since Python 3.15
