"""A result that may come from another library's cache is not stored, unless that is declared."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project

PROGRAM = """
import joblib
from caches import cache

memory = joblib.Memory({directory!r}, verbose=0)
RATE = 1

def price(count):
    return count * RATE

cached_price = memory.cache(price)

@cache.cached(untracked={untracked})
def total(count):
    return {expression}
"""


@pytest.mark.parametrize("expression", ["cached_price(count)", "memory.cache(price)(count)"])
def test_an_old_answer_of_joblib_is_not_stored(
    project: Project, tmp_path: Path, caplog: pytest.LogCaptureFixture, expression: str
) -> None:
    directory = str(tmp_path / "memory")
    app = project.load(PROGRAM.format(directory=directory, untracked=[], expression=expression))
    app.cached_price(5)
    app.RATE = 2
    assert app.total(5) == 5  # as without tiercluster
    assert "loaded:price" in caplog.text

    app.memory.clear(warn=False)
    assert app.total(5) == 10


def test_a_declared_function_is_trusted(project: Project, tmp_path: Path) -> None:
    source = PROGRAM.format(
        directory=str(tmp_path / "memory"),
        untracked=["loaded:price"],
        expression="cached_price(count)",
    )
    app = project.load(source)
    app.cached_price(5)
    assert app.total(5) == 5
    assert app.total.explain(5).reason == "hit"
