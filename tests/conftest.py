"""Marks the tests, and keeps a busy machine from failing property tests."""

from __future__ import annotations

import gc
import os
import sys
import tempfile
import uuid
from importlib import import_module

import pytest
from hypothesis import HealthCheck, settings

from tests.harness import seeds
from tests.harness.doubles import hide_doubles
from tiercluster.platforms.portable import system

hide_doubles()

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
os.environ.pop("TIERCLUSTER_CREDENTIALS", None)
os.environ["XDG_STATE_HOME"] = f"{tempfile.gettempdir()}/tiercluster-tests-state-{system.geteuid()}"
os.environ["TIERCLUSTER_CACHED"] = "strict"  # or a bug would only be a warning
gc.set_threshold(50_000, 20, 100)  # collecting the tests makes many long-lived objects


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(map(item.get_closest_marker, ("root", "alone", "extra_seed"))):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("slow_after_first") and any(item.callspec.indices.values()):
        item.add_marker(pytest.mark.slow)


def pytest_collection_finish() -> None:
    # The client loads these on first use. If that happened in a test that has changed a constant,
    # such as the number of slots, they would keep its value for all later tests.
    for module in (
        *("procedures.files", "procedures.scans", "client.files", "embedded.transfers"),
        *("cluster.scans", "cluster.large.storing", "cluster.protocol.node_status"),
        *("memoize.calls.batches", "memoize.calls.announcements", "memoize.calls.computing"),
    ):
        import_module(f"tiercluster.{module}")

    gc.freeze()  # so that the collector does not scan thousands of tests repeatedly


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    needs_linux = item.get_closest_marker("linux") or item.get_closest_marker("root")
    if needs_linux and sys.platform != "linux":
        pytest.skip("needs Linux")


@pytest.fixture
def namespace() -> str:
    return f"test-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def lenient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a call that has no key, or meets a bug, run uncached, as it does for users."""
    monkeypatch.setenv("TIERCLUSTER_CACHED", "on")
