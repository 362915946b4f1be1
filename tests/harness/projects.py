"""A user's project, whose modules are written and imported anew as if by another process.

A test shows its program as one indented string. Whatever varies is a *blank*, such as ``$rate``::

    program = '''
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            RUNS.append(x)
            return x * $rate
    '''
    app = project.load(program, rate=2)
    assert (app.f(5), app.f(5), app.RUNS) == (10, 10, [5])

The module ``caches`` has the client, and a list ``RUNS`` that is empty after each load.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from pathlib import Path
from textwrap import dedent
from types import ModuleType
from typing import Any, Self


def fill(text: str, /, **blanks: object) -> str:
    """Dedent source code, and fill in its blanks, in the order in which they are given.

    A value may have several lines, which are indented like the line of the blank.
    """
    text = dedent(text)
    for name, value in blanks.items():
        filling = dedent(str(value)).strip("\n")
        text = "\n".join(_fill_line(line, name, filling) for line in text.split("\n"))
    return text


def _fill_line(line: str, name: str, filling: str) -> str:
    margin = line.removesuffix(line.lstrip())
    indented = filling.replace("\n", "\n" + margin)
    return indented.join(re.split(rf"\${name}\b", line))


class Project:
    """Each load makes a new checkout, and forgets the modules of the previous one."""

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

    def load(
        self, app: str, others: dict[str, str] | None = None, within: str = "", **blanks: object
    ) -> Any:
        """Import the module ``app`` from a new checkout, which also has the ``others``, by path.

        The blanks are filled in in all of these files.
        """
        self._forget()
        vars(sys.modules["caches"])["RUNS"] = []
        self._loads += 1
        self.checkout = self._root / f"checkout{self._loads}" / within
        for name, text in {"app.py": app, **(others or {})}.items():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).write_text(fill(text, **blanks))
            self._packages.add(name.partition("/")[0].removesuffix(".py"))
        sys.path.insert(0, str(self.checkout))
        return import_module("app")

    def _forget(self) -> None:
        if self._loads:
            sys.path.remove(str(self.checkout))
        for name in [name for name in sys.modules if name.partition(".")[0] in self._packages]:
            del sys.modules[name]
