"""One warning names all that keeps a function from hitting, so its advice works the first time."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.harness.projects import Project

pytestmark = pytest.mark.usefixtures("lenient")

Log = pytest.LogCaptureFixture

SEVERAL_OBSTACLES = """
    import sqlite3
    from caches import RUNS, cache

    DATABASE = sqlite3.connect(":memory:")

    @cache.cached($options)
    def f(connection, formula):
        RUNS.append(0)
        $body
"""


def options_in(warning: str) -> str:
    """Return the options that a warning recommends, without those that it only offers."""
    options = re.findall(r"hash_by=\{[^}]+\}|(?<=Then pass )untracked=\[.*?\]", warning)
    return ", ".join(options).replace("ADDRESS", "'shop'")


@pytest.mark.parametrize(
    ("body", "passes_connection"),
    [
        ("return DATABASE is None, eval(formula)", False),
        ("return eval(formula)", True),
        ("return DATABASE is None, eval(formula)", True),
    ],
)
def test_one_warning_names_the_obstacles_in_globals_code_and_arguments(
    project: Project, caplog: Log, body: str, passes_connection: bool
) -> None:
    def call_twice(options: str) -> list[int]:
        app = project.load(SEVERAL_OBSTACLES, options=options, body=body)
        for _ in range(2):
            app.f(app.DATABASE if passes_connection else None, "1 + 1")
        app.DATABASE.close()
        runs: list[int] = app.RUNS
        return runs

    assert call_twice("") == [0, 0]
    (warning,) = caplog.messages

    assert call_twice(options_in(warning)) == [0]
    assert caplog.messages == [warning]


SCRATCH_FILE = """
    from pathlib import Path
    from caches import RUNS, cache

    @cache.cached($options)
    def f(text):
        RUNS.append(text)
        scratch = Path(__file__).with_name("scratch.tex")
        scratch.write_text(text)
        return scratch.read_text().upper()
"""


def test_a_file_that_each_call_overwrites_is_reported(project: Project, caplog: Log) -> None:
    app = project.load(SCRATCH_FILE, options="")
    assert [app.f(text) for text in "abab"] == list("ABAB")
    (warning,) = caplog.messages
    assert "overwrites scratch.tex" in warning

    app = project.load(SCRATCH_FILE, options=re.findall(r"untracked=\[.*\]", warning)[0])
    assert [app.f(text) for text in "cdcd"] == list("CDCD")
    assert (app.RUNS, caplog.messages) == (["c", "d"], [warning])


WRAPPER = """
import uuid

def wrap(function):
    scope = uuid.uuid4().hex
    return lambda text: scope and function(text)
"""
WRAPPED_CLIENT = """
    import wrapper
    from caches import RUNS, cache

    ask = wrapper.wrap(str.upper)

    @cache.cached($options)
    def f(text):
        RUNS.append(text)
        return ask(text)
"""


def test_a_value_that_a_library_draws_in_each_process_is_reported(
    project: Project, caplog: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "wrapper.py").write_text(WRAPPER)
    monkeypatch.syspath_prepend(installed)

    for _ in range(3):
        project.load(WRAPPED_CLIENT, options="").f("a")
    (warning,) = caplog.messages
    assert "has never had a cache hit, because the variable scope" in warning

    for runs in (["a"], []):
        app = project.load(WRAPPED_CLIENT, options=re.findall(r"untracked=\[.*\]", warning)[0])
        assert (app.f("a"), app.RUNS) == ("A", runs)
    del sys.modules["wrapper"]
