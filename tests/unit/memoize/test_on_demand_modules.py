"""The settings in the modules that a large package imports inside its functions are inputs."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.reach import packages

FILES = {
    "big/__init__.py": "from .core import *",
    "big/core.py": """
        def run():
            from . import $module as engine
            return engine.run()

        def shift(gear):
            from . import $module as engine
            engine.GEAR = gear

        def tune(boost):
            from . import $module as engine
            engine._options["boost"] = boost
    """,
    "big/gearbox.py": """
        import os

        GEAR = 0  # neutral
        FUEL = int(os.environ.get("BIG_FUEL", "0"))
        _options = {
            "boost": 0,
        }
        _started = False

        def run():
            global _started
            _started = True
            return GEAR + FUEL + _options["boost"]
    """,
    "big/unused.py": "# " + "x" * packages.MIN_LARGE_BYTES,
}
PROGRAM = """
    import big
    from caches import RUNS, cache

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        return big.run()
"""


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 1)


@pytest.mark.parametrize("setter", ["shift", "tune"])
def test_a_setting_counts_once_it_differs_from_the_source(project: Project, setter: str) -> None:
    app = project.load(PROGRAM, FILES, module="gearbox")
    assert (app.f(), app.f(), app.RUNS) == (0, 0, [0])
    getattr(app.big, setter)(2)
    assert app.f() == 2

    app = project.load(PROGRAM, FILES, module="gearbox")
    assert (app.f(), app.RUNS) == (0, [])


def test_a_variable_that_is_read_on_import_counts_for_later_calls(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = project.load(PROGRAM, FILES, module="gearbox")
    assert (app.f(1), app.f(2)) == (0, 0)
    monkeypatch.setenv("BIG_FUEL", "3")
    assert project.load(PROGRAM, FILES, module="gearbox").f(2) == 3
