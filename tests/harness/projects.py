"""A user's project, whose modules are written and imported anew as if by another process."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Self


class Project:
    """Its modules get the client with ``from caches import cache``."""

    def __init__(self, root: Path, cache: object) -> None:
        self._root = root
        self._loads = 0
        self._packages = set[str]()
        self.checkout = root
        sys.modules["caches"] = ModuleType("caches")
        vars(sys.modules["caches"])["cache"] = cache

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self._forget()
        del sys.modules["caches"]

    def load(self, app: str, others: dict[str, str] | None = None, within: str = "") -> Any:
        """Import the module ``app`` from a new checkout, which also has the ``others``, by path."""
        self._forget()
        self._loads += 1
        self.checkout = self._root / f"checkout{self._loads}" / within
        for name, text in {"app.py": app, **(others or {})}.items():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).write_text(text)
            self._packages.add(name.partition("/")[0].removesuffix(".py"))
        sys.path.insert(0, str(self.checkout))
        return import_module("app")

    def _forget(self) -> None:
        if self._loads:
            sys.path.remove(str(self.checkout))
        for name in [name for name in sys.modules if name.partition(".")[0] in self._packages]:
            del sys.modules[name]
