"""Watches a block of a test as if it were a cached function."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tiercluster.memoize.inputs import patches
from tiercluster.memoize.inputs.watching import Watch
from tiercluster.operations.steps import Compute


@contextmanager
def running(watch: Watch) -> Iterator[object]:
    yield from patches.running(watch, Compute(tuple))


class Exclusions:
    """Excludes either all files and variables or none, and lists those that it was asked about."""

    def __init__(self, *, excludes_all: bool) -> None:
        self._excludes_all = excludes_all
        self.asked_about: list[str] = []

    def excludes_path(self, path: str) -> bool:
        self.asked_about.append(path)
        return self._excludes_all

    def excludes_variable(self, name: str) -> bool:
        self.asked_about.append(name)
        return self._excludes_all
