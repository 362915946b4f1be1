"""A package that is too large to follow counts by its source files, and by its settings."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.reach import imports, packages

from .test_reach import program

CORE = """
import small
from . import config
HOOKS, _memo, _OFFSET = [], {}, 0
class Options:
    scale = 1
    def __init__(self): self.level = 0
    def total(self): return far()
OPTIONS = Options()
def make(n): return lambda: n + far()
def lazy():
    import other
    return other.N
def near(): return far()
def far():
    _memo[len(_memo)] = 0
    hooked = sum(hook() for hook in HOOKS)
    return (config.RATE + _OFFSET + OPTIONS.level + hooked + small.get()) * Options.scale + 100
"""
FILES = {
    "big/__init__.py": "from .core import *",
    "big/core.py": CORE,
    "big/config.py": "RATE = 1",
    "big/unused.py": "# " + "x" * packages.MIN_LARGE_BYTES,
    "small.py": "def get(): return 0\ndef unused(): return 0",
    "other.py": "N = 0",
}
APP = program("import big", "return big.near()")


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 30)


def edited(name: str, old: str, new: str) -> dict[str, str]:
    return FILES | {name: FILES[name].replace(old, new)}


@pytest.mark.parametrize(
    ("files", "changed"),
    [
        (edited("big/unused.py", "# ", "#"), ("source of the package big",)),
        (edited("small.py", "get(): return 0", "get(): return 1"), ("function small.get",)),
        (edited("small.py", "unused(): return 0", "unused(): return 1"), ()),
    ],
)
def test_all_its_files_count_and_of_the_code_beside_it_only_what_is_used(
    project: Project, caplog: pytest.LogCaptureFixture, files: Any, changed: Any
) -> None:
    project.load(APP, FILES).f()
    assert (project.load(APP, files).f.explain().changed, caplog.messages) == (changed, [])


def test_a_package_with_little_source_is_followed_whatever_it_takes(project: Project) -> None:
    keys = {project.load(APP, FILES | {"big/unused.py": text}).f.key_for() for text in "12"}
    assert len(keys) == 1


@pytest.mark.parametrize(
    "change",
    [
        "big.config.RATE = 2",
        "big.core._OFFSET = 1",
        "big.Options.scale = 2",
        "big.OPTIONS.level = 1",
        "big.HOOKS.append(lambda: 1)",
        "big.core.far = lambda: 1",
    ],
)
def test_its_settings_count_and_its_caches_do_not(project: Project, change: str) -> None:
    app = project.load(APP, FILES)
    assert (app.f(), app.big.far(), app.f(), app.RUNS) == (101, 101, 101, [0])
    exec(change, vars(app))  # noqa: S102
    assert app.f() == app.big.near() != 101


def test_what_differs_among_processes_without_a_meaning_does_not_count(project: Project) -> None:
    more = (
        "for name in %r: setattr(Options, name, make(ord(name)))\n"
        "class Dummy:\n def __getnewargs__(self): ...\n"
        "Options.dummy = Dummy()\nOptions.dummy.index = id(Options)"
    )
    keys = set()
    for order in ("ab", "ba"):
        app = project.load(APP, FILES)
        exec(more % order, vars(app.big.core))  # noqa: S102
        keys.add(app.f.key_for())
    assert len(keys) == 1


def test_a_package_counts_that_it_imports_inside_a_function(project: Project) -> None:
    files = edited("big/core.py", "def near(): return far()", "def near(): return far() + lazy()")
    results = [project.load(APP, files | {"other.py": f"N = {n}"}).f() for n in (1, 2)]
    assert results == [102, 103]


def test_old_code_does_not_get_the_key_of_its_edited_file(project: Project) -> None:
    files = edited("big/core.py", "100", "200")
    app = project.load(APP, FILES)
    (project.checkout / "big/core.py").write_text(files["big/core.py"])
    assert (app.f(), project.load(APP, files).f()) == (101, 201)


def test_its_own_function_can_be_cached(project: Project) -> None:
    source = "import big\nfrom caches import cache\nf = cache.cached(big.near)"
    project.load(source, FILES).f()
    assert project.load(source, FILES).f.explain().reason == "hit"
    assert project.load(source, edited("big/core.py", "100", "200")).f() == 201


def test_its_code_counts_as_an_argument_and_is_skimmed_once(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed: list[str] = []
    monkeypatch.setattr(
        "tiercluster.memoize.reach.reach.sources_digest", lambda name: hashed.append(name) or b""
    )
    app = project.load(program("import big", "return x[0]().total() + x[1]()"), FILES)
    for n in (1, 2):
        assert app.f([app.big.Options, app.big.make(n), app.big.near]) == 202 + n
    assert hashed == ["big"]


def test_imports_wait_for_the_call_beyond_the_limit_of_the_search(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(imports, "MAX_SEARCHED", 0)
    app = project.load(program("import big, sys", "return big.lazy()"), FILES)
    app.f.key_for()
    assert "other" not in app.sys.modules
