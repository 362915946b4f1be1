from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import tiercluster
from tiercluster import Client


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path.resolve() / "cache"


@pytest.fixture
def cache(place: Path) -> Iterator[Client]:
    with tiercluster.local(place, size="8MiB", on_error="raise") as client:
        yield client
