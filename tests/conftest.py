"""Orders and marks the tests, and keeps a busy machine from failing property tests."""

from __future__ import annotations

import gc
import os
import sys
import tempfile
import uuid
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.harness import seeds

# A worker takes one whole file at a time, in this order; the longest path that fits a file counts.
# Long files must begin early, and short ones come last, or one worker ends long after the others.
ORDER = (
    "test_tools.py",
    "integration/test_docs.py",
    "integration/test_planned_work.py",
    "unit/",
    "property/",
    "cli/",
    "harness/",
    "scenario/",
    "chaos/",
    "fuzz/",
    "simulation/test_simulation.py",
    "integration/",
    "contrib/",
    "simulation/",
    "integration/client/",
)
# The tests below these paths are marked `processes`. Elsewhere, a test carries that mark itself.
WITH_PROCESSES = (
    *("chaos/", "cli/", "contrib/", "fuzz/", "harness/", "integration/", "stack/", "test_tools.py"),
    *("unit/common/test_interpreter.py", "unit/platforms/test_heap.py", "unit/node/workers/"),
    *("unit/tiermap/raft/test_transport", "unit/tiermap/raft/test_worker.py"),
)

# Only a soak tries new examples, so that a merge repeats the tested run.
settings.register_profile(
    "tests",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=seeds.VARIABLE not in os.environ,
)
settings.load_profile("tests")
# The tests must neither use the developer's secret, nor create one in the home directory.
os.environ.pop("TIERCLUSTER_HMAC_KEY", None)
os.environ["XDG_STATE_HOME"] = f"{tempfile.gettempdir()}/tiercluster-tests-state-{os.geteuid()}"
os.environ["TIERCLUSTER_CACHED"] = "strict"  # or a bug would only be a warning
gc.set_threshold(50_000, 20, 100)  # collecting the tests makes many long-lived objects


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.removeprefix("tests/").startswith(WITH_PROCESSES):
        item.add_marker(pytest.mark.processes)
    if item.get_closest_marker("root") or item.get_closest_marker("alone"):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("slow_after_first") and any(item.callspec.indices.values()):
        item.add_marker(pytest.mark.slow)
    # At the nightly's lowest priority, the heartbeats of a `ServedCluster` would time out.
    if item.get_closest_marker("slow") and "served" in item.fixturenames:
        item.add_marker(pytest.mark.processes)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: _rank(item.path))
    gc.freeze()  # so that the collector does not scan thousands of tests repeatedly


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    needs_linux = item.get_closest_marker("linux") or item.get_closest_marker("root")
    if needs_linux and sys.platform != "linux":
        pytest.skip("needs Linux")


@cache
def _rank(file: Path) -> int:
    name = file.relative_to(Path(__file__).parent).as_posix()
    fitting = [path for path in ORDER if name.startswith(path)]
    return ORDER.index(max(fitting, key=len)) if fitting else 0


@pytest.fixture
def namespace() -> str:
    return f"test-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def lenient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a call that has no key, or meets a bug, run uncached, as it does for users."""
    monkeypatch.setenv("TIERCLUSTER_CACHED", "on")
