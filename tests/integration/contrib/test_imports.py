"""A program that uses no framework imports none."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.budgets import ATTEMPTS
from tests.harness.process import python_output

FRAMEWORKS = {
    "django",
    "flask",
    "flask_caching",
    "cachelib",
    "requests",
    "requests_cache",
    "pydantic",
    "joblib",
    "fsspec",
    "langchain_core",
}
IMPORT_BUDGET = 5  # times the reference work
IMPORT_COST = """
import time
began = time.thread_time()
import tiercluster
taken_s = time.thread_time() - began
from tests.harness.budgets import reference_s
print(taken_s / reference_s())
"""


def test_the_clients_import_no_framework() -> None:
    code = (
        "import sys, tiercluster, tiercluster.contrib; tiercluster.Client, tiercluster.AsyncClient;"
        "print(*{name.partition('.')[0] for name in sys.modules})"
    )
    assert not FRAMEWORKS & set(python_output("-c", code).split())


@pytest.mark.slow
def test_the_blocking_client_needs_no_asyncio() -> None:
    assert (
        python_output(
            "-c", "import sys, tiercluster; tiercluster.Client; print('asyncio' in sys.modules)"
        )
        == "False\n"
    )


ONE_CALL = """
import sys, tiercluster

with tiercluster.local(sys.argv[1], on_error="raise") as cache:
    @cache.cached
    def report(year):
        print("computed")
        return f"report {year}"

    report(2026)
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_local_miss_and_hit_import_no_cluster_and_no_sockets(tmp_path: Path) -> None:
    heavy = {"tiercluster.cluster", "tiercluster.tiermap", "zmq", "socket", "ssl", "asyncio"}
    script = tmp_path / "job.py"
    script.write_text(ONE_CALL)
    for is_miss in (True, False):
        words = set(python_output(str(script), str(tmp_path / "cache")).split())
        assert ("computed" in words) is is_miss
        assert not heavy & words


VALUES_ONLY = """
import sys, tiercluster

with tiercluster.local(sys.argv[1], on_error="raise") as cache:
    cache.set("a", cache.get("a", 1))
tiercluster.AsyncClient()
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_program_that_only_stores_values_does_not_load_cached_functions(tmp_path: Path) -> None:
    modules = python_output("-c", VALUES_ONLY, str(tmp_path)).split()
    heavy = ("calls", "code", "inputs", "keys", "reach", "hashing.fingerprints")
    assert not {f"tiercluster.memoize.{name}" for name in heavy}.intersection(modules)


@pytest.mark.alone
def test_the_import_stays_within_its_budget() -> None:
    costs = [python_output("-c", IMPORT_COST, PYTHONPATH=str(ROOT)) for _ in range(ATTEMPTS)]
    assert min(map(float, costs)) < IMPORT_BUDGET


PAGE = (ROOT / "docs" / "integrations/frameworks.md").read_text()


@pytest.mark.parametrize("module", sorted(set(re.findall(r"tiercluster\.contrib\.(\w+)", PAGE))))
def test_every_name_in_the_docs_exists(module: str) -> None:
    """A module for each framework, and the class that its settings name."""
    if module != "migration":  # which serves all frameworks
        pytest.importorskip(module)
    adapter = importlib.import_module(f"tiercluster.contrib.{module}")
    for name in re.findall(rf"tiercluster\.contrib\.{module}(?:\.| import )(\w+)", PAGE):
        assert hasattr(adapter, name)
