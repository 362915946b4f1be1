"""A program that uses no framework imports none."""

from __future__ import annotations

import importlib
import re

import pytest

from tests import ROOT
from tests.harness.process import python_output

FRAMEWORKS = {
    "django",
    "dogpile",
    "flask",
    "flask_caching",
    "cachelib",
    "aiocache",
    "cashews",
    "requests",
    "requests_cache",
    "limits",
    "fastapi",
    "starlette",
    "pydantic",
    "joblib",
    "fsspec",
    "langchain_core",
}
MAX_IMPORT_S = 0.1
TRIES = 3  # the fastest counts: caches may be cold, and processors shared


def test_the_clients_import_no_framework() -> None:
    code = (
        "import sys, tiercluster, tiercluster.contrib; tiercluster.Client, tiercluster.AsyncClient;"
        "print(*{name.partition('.')[0] for name in sys.modules})"
    )
    assert not FRAMEWORKS & set(python_output("-c", code).split())


def test_the_blocking_client_needs_no_asyncio() -> None:
    assert (
        python_output(
            "-c", "import sys, tiercluster; tiercluster.Client; print('asyncio' in sys.modules)"
        )
        == "False\n"
    )


def test_the_import_takes_less_than_a_tenth_of_a_second() -> None:
    """Measures CPU time, so that a busy machine does not fail the test."""
    code = (
        "import time; t = time.process_time(); import tiercluster; print(time.process_time() - t)"
    )
    assert min(float(python_output("-c", code)) for _ in range(TRIES)) < MAX_IMPORT_S


PAGE = (ROOT / "docs" / "frameworks.md").read_text()


@pytest.mark.parametrize("module", sorted(set(re.findall(r"tiercluster\.contrib\.(\w+)", PAGE))))
def test_every_name_in_the_docs_exists(module: str) -> None:
    """A module for each framework, and the class that its settings name."""
    pytest.importorskip(module)
    adapter = importlib.import_module(f"tiercluster.contrib.{module}")
    for name in re.findall(rf"tiercluster\.contrib\.{module}(?:\.| import )(\w+)", PAGE):
        assert hasattr(adapter, name)
