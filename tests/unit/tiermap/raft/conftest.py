"""Raft workers on real sockets, stopped after each test."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from .loopback import Loopback


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., Loopback]]:
    made: list[Loopback] = []
    before = threading.active_count()

    def build(size: int, **options: Any) -> Loopback:
        made.append(Loopback(tmp_path, size, **options))
        return made[-1]

    yield build
    for loopback in made:
        loopback.stop()
    assert threading.active_count() == before
