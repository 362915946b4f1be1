"""The environment variables and settings files that only a library reads are inputs."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project, fill

from .data_files import home  # noqa: F401 - a fixture

LIBRARY = """
    import functools, os, pathlib, threading

    def from_file():
        path = pathlib.Path(os.path.expanduser("~/.config/meters/config.toml"))
        return path.read_text() if path.exists() else None

    def copy_in_two_threads():
        names = iter(os.environ)
        first = next(names)
        thread = threading.Thread(target=os.environ.copy)
        thread.start()
        thread.join()
        return {name: os.environ[name] for name in (first, *names)} and None

    AT_IMPORT = os.environ.get("METERS_UNIT")
    read_once = functools.cache(lambda: $read)
    unit = lambda: $read
"""
PROGRAM = """
    import meters
    from caches import RUNS, cache

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        return meters.$function()
"""


@pytest.fixture
def start(project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Return a function that loads the program and its library anew, as a new process would."""
    (tmp_path / "site-packages").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")

    def load(read: str, function: str = "unit", options: str = "") -> Any:
        (tmp_path / "site-packages/meters.py").write_text(fill(LIBRARY, read=read))
        sys.modules.pop("meters", None)
        return project.load(PROGRAM, function=function, options=options)

    yield load
    sys.modules.pop("meters", None)


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("METERS_UNIT", "AT_IMPORT"),
        ("METERS_UNIT", "os.getenv('METERS_UNIT')"),
        ("DEFAULT_UNIT", "os.getenv('DEFAULT_UNIT')"),
    ],
)
def test_a_variable_that_a_library_reads_is_an_input(
    start: Any, monkeypatch: pytest.MonkeyPatch, name: str, read: str
) -> None:
    assert start(read).f() is None
    assert start(read).f.explain()

    monkeypatch.setenv(name, "foot")
    assert start(read).f.explain().changed == (f"environment variable {name}",)
    assert start(read, options=f"untracked=['env:{name}']").f.explain()
    assert start(read).f() == "foot"


def test_a_variable_that_a_library_reads_once_is_an_input_of_later_calls(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = start("os.getenv('DEFAULT_UNIT')", "read_once")
    assert (app.f(1), app.f(2)) == (None, None)
    monkeypatch.setenv("DEFAULT_UNIT", "foot")
    assert start("os.getenv('DEFAULT_UNIT')", "read_once").f(2) == "foot"


@pytest.mark.parametrize("name", ["METERS_LOG_LEVEL", "METERS_NUM_THREADS", "https_proxy", "TERM"])
def test_a_variable_that_only_says_how_a_program_runs_is_not_an_input(
    start: Any, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    app = start(f"os.getenv({name!r})")
    app.f()
    monkeypatch.setenv(name, "other")
    assert app.f.explain()


def test_copies_of_the_environment_in_two_threads_do_not_make_all_of_it_an_input(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHLVL", "1")
    app = start("copy_in_two_threads()")
    app.f()
    monkeypatch.setenv("SHLVL", "2")
    assert app.f.explain()


def test_a_model_in_another_folder_for_models_must_not_differ(
    start: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    app = start("pathlib.Path(os.environ['HF_HOME'], 'hub/tiny/refs/main').read_text()")
    for revision in ("first", "second"):
        reference = tmp_path / revision / "hub/tiny/refs/main"
        reference.parent.mkdir(parents=True)
        reference.write_text(revision)
        monkeypatch.setenv("HF_HOME", str(tmp_path / revision))
        assert app.f() == revision

    monkeypatch.setenv("HF_HOME", str(tmp_path / "empty"))
    assert app.f.explain()


@pytest.mark.parametrize("function", ["unit", "read_once"])
def test_a_settings_file_of_a_library_is_an_input(start: Any, function: str) -> None:
    settings = Path(".config/meters/config.toml")
    settings.parent.mkdir(parents=True)

    for unit in ("foot", None, "yard", "mile"):
        settings.unlink(missing_ok=True)
        if unit is not None:
            settings.write_text(unit)
        app = start("from_file()", function)
        assert (app.f(1), app.f(2)) == (unit, unit)
        assert app.f.explain(2)
