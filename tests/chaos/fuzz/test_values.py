"""The fuzzer of values: a short pass with a fixed seed, and the documented run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.pages import left_to

from .values import LIBRARIES, READ, REFUSED, fuzz

CASES, LIBRARY_CASES = 300, 2000


@pytest.mark.slow
def test_no_value_of_the_grammar_harms_its_reader() -> None:
    counts, findings = fuzz(seed=0, cases=range(CASES), seconds=600)
    assert not findings
    assert counts.total() == CASES
    assert min(counts[READ], counts[REFUSED]) > CASES / 5


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
def test_no_value_of_a_library_harms_its_reader(library: str) -> None:
    pytest.importorskip(library)
    counts, findings = fuzz(seed=0, cases=range(LIBRARY_CASES), seconds=600, library=library)
    assert not findings
    assert min(counts[READ], counts[REFUSED]) > LIBRARY_CASES / 10


@pytest.mark.slow
def test_the_long_run_finds_nothing(request: pytest.FixtureRequest) -> None:
    (block,) = left_to(request.node.name)
    _, *arguments = block.replace("1200", "60").split()
    subprocess.run([sys.executable, *arguments], cwd=Path(__file__).parents[3], check=True)
