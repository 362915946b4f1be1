"""The clusters in which tests stage their histories."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from .staged_cluster import Cluster, Make


@pytest.fixture
def make() -> Iterator[Make]:
    with ExitStack() as stack:
        yield lambda nodes=3, voters=0, **changes: Cluster(stack, nodes, voters, **changes)
