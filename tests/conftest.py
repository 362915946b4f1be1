"""Runs quick kinds of tests first, and keeps a busy machine from failing property tests."""

from __future__ import annotations

import gc
import os
import uuid
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

KINDS = (
    "unit",
    "property",
    "cli",
    "harness",
    "scenario",
    "fuzz",
    "simulation",
    "contrib",
    "integration",
    "chaos",
)

# Each run of the quick suite tries the same examples, so that a merge repeats the tested run.
settings.register_profile(
    "tests",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="TIERCLUSTER_RANDOM" not in os.environ,
)
settings.load_profile("tests")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=_place)
    gc.freeze()  # so that the collector does not scan thousands of tests repeatedly
    gc.set_threshold(50_000, 20, 100)


def _place(item: pytest.Item) -> int:
    """The rank of a test's kind. Tests of no kind, such as the tools, come first."""
    kind = item.path.relative_to(Path(__file__).parent).parts[0]
    return KINDS.index(kind) if kind in KINDS else -1


@pytest.fixture
def namespace() -> str:
    return f"test-{uuid.uuid4().hex[:12]}"
