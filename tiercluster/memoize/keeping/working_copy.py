"""Reads the present source of modules, scripts and notebooks."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import FunctionType
from typing import Any

from tiercluster.memoize.code.definitions import (
    Definitions,
    SourceText,
    source_text_of,
)
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import file_of
from tiercluster.platforms.paths import os_path

from .revisions import NOTEBOOK, path_in_checkout


class WorkingCopy:
    """The code as it is now. Each file is read only once."""

    def __init__(self, checkout: str) -> None:
        self._checkout = checkout
        self._texts: dict[str, SourceText] = {}

    def text_of(self, namespace: Mapping[str, Any]) -> tuple[str, SourceText]:
        """Return the path and the text of a module."""
        file = file_of(namespace)
        if file is not None:
            return self.read_file(file)
        if NOTEBOOK not in self._texts:
            self._texts[NOTEBOOK] = SourceText(*_cells_of(namespace), is_notebook=True)
        return NOTEBOOK, self._texts[NOTEBOOK]

    def read_file(self, file: str) -> tuple[str, SourceText]:
        path = path_in_checkout(file, self._checkout)
        if path not in self._texts:
            self._texts[path] = source_text_of(read_or_empty(file))
        return path, self._texts[path]

    def text_at(self, path: str) -> SourceText | None:
        """Return a file that a revision names.

        Any writer can forge a revision, so only modules in the checkout are read for it.
        """
        is_in_checkout = not os_path.isabs(path) and ".." not in path.split("/")
        if path not in self._texts and is_in_checkout and path.endswith(".py"):
            self.read_file(os_path.join(self._checkout, path))
        return self._texts.get(path)

    def select(self, path: str, names: Sequence[str]) -> Definitions | None:
        text = self.text_at(path)
        return None if text is None else text.select(names)


def _cells_of(namespace: Mapping[str, Any]) -> list[str]:
    """Return the source of a module without a file, as far as Python has remembered it."""
    history = namespace.get("_ih")  # IPython's
    known_cells = (
        [cell for cell in history if isinstance(cell, str)] if isinstance(history, list) else []
    )

    # Without a history, only the functions lead to their source, as after ``python -c``.
    members = list(namespace.values())
    for cls in [each for each in members if type(each) is type]:
        members += vars(cls).values()

    cells: dict[str, None] = {}
    for member in members:
        function = inspect.getattr_static(member, "__wrapped__", member)
        if type(function) is FunctionType and function.__globals__ is namespace:
            with suppress(OSError):
                lines, _ = inspect.findsource(function)
                cells["".join(lines)] = None
    known_texts = {cell.strip() for cell in known_cells}
    return known_cells + [cell for cell in cells if cell.strip() not in known_texts]
