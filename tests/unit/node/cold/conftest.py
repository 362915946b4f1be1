"""An open cold store in a temporary directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tiercluster.node.cold.cold_store import ColdStore, Opened
from tiercluster.node.store.tiers.injected_faults import Faults


@pytest.fixture
def faults() -> Faults:
    return Faults(lambda _: None)


@pytest.fixture
def store(tmp_path: Path, faults: Faults) -> Iterator[ColdStore]:
    store = ColdStore(str(tmp_path / "cold"), faults)
    assert store.open(wipe=False) == Opened()
    yield store
    store.close()
