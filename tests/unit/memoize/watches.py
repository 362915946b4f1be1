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
