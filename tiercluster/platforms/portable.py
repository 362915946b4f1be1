"""`system` is the module `os`, or on Windows a stand-in for the functions that differ there."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from . import windows as system
else:
    import os as system

__all__ = ["system"]
