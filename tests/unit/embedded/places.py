"""Looking into the directory of a local cache, and using it from another process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tiercluster.operations.local_directory import LocalDirectory

PRELUDE = """import os, sys, tiercluster
from pathlib import Path
from tiercluster.embedded.engine import get_engine
place = sys.argv[1]
cache = tiercluster.local(place, on_error="raise")
"""


def store_of(place: Path) -> Path:
    return LocalDirectory(place).path / "store"


def size_of(place: Path) -> int:
    return sum(path.stat().st_size for path in place.rglob("*"))


def elsewhere(place: Path, code: str) -> str:
    """Run code with a ``cache`` in another process, and return its output."""
    return subprocess.check_output([sys.executable, "-c", PRELUDE + code, place], text=True)


def crash(place: Path, code: str) -> None:
    elsewhere(place, f"{code}\nos._exit(0)")
