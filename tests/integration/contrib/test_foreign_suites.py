"""Other projects' tests and programs pass against us. They are downloaded on first use."""

from __future__ import annotations

import sys

import pytest

from tests import ROOT
from tests.harness.process import environment, output_of
from tests.integration.contrib.upstream.suites import SUITES

pytestmark = pytest.mark.slow

TIMEOUT_S = 1800.0
# test_checkout_commands.py runs that of Django, with the commands in the docs.
NAMES = [name for name in SUITES if name != "django"]


def run(module: str, *arguments: str) -> None:
    output_of([sys.executable, "-m", module, *arguments], environment(), TIMEOUT_S, ROOT)


@pytest.mark.parametrize("name", NAMES)
def test_a_framework_passes_its_own_tests_on_our_adapter(name: str) -> None:
    run("tests.integration.contrib.upstream", name)


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the oldest libraries have no wheels")
def test_arrays_and_tables_work_with_the_oldest_supported_libraries() -> None:
    run("tests.gates.oldest", "-m", "")
