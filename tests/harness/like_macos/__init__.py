"""An imitation of macOS on Linux: `python -m tests.harness.like_macos COMMAND...`.

It applies to every Python process that inherits PYTHONPATH. `startup/sitecustomize.py` has one
function for each difference. These are not imitated: APFS, names that ignore case, pages of 16 KiB,
the kernel's own `poll`, a drive that loses its cache, and whatever a C library does by itself.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

STARTUP = Path(__file__).with_name("startup")


def like_macos(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment ``env``, changed so that Python behaves as on macOS."""
    paths = filter(None, [str(STARTUP), env.get("PYTHONPATH")])
    return {**env, "PYTHONPATH": os.pathsep.join(paths)}
