"""Quick kinds of tests come first; for all properties a busy machine is no failure."""

from __future__ import annotations

import gc
import os
import uuid
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

KINDS = ("unit", "property", "cli", "harness", "scenario", "fuzz", "simulation", "contrib",
         "integration", "chaos")  # fmt: skip

# Each run of the quick suite tries the same examples, so that what lands is what was tested.
settings.register_profile("tests", deadline=None, suppress_health_check=[HealthCheck.too_slow],
                          derandomize="TIERCLUSTER_RANDOM" not in os.environ)  # fmt: skip
settings.load_profile("tests")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=_place)
    gc.freeze()  # nobody looks through thousands of tests for garbage again and again
    gc.set_threshold(50_000, 20, 100)


def _place(item: pytest.Item) -> int:
    """Of its kind; what is of none, as the tools, comes before all."""
    kind = item.path.relative_to(Path(__file__).parent).parts[0]
    return KINDS.index(kind) if kind in KINDS else -1


@pytest.fixture
def namespace() -> str:
    return f"test-{uuid.uuid4().hex[:12]}"
