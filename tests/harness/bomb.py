"""A hostile pickle that leaves evidence if it is ever loaded."""

from __future__ import annotations

import os
import shlex
from pathlib import Path


class Bomb:
    """Unpickling this writes a file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.system, (f"touch {shlex.quote(str(self.path))}",)
