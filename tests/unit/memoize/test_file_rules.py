"""Named files count wherever they lie, absent or present, as a `str` or as a `Path`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.code import origins
from tiercluster.memoize.inputs import files
from tiercluster.memoize.reach import packages

from .test_traces import defined, home, write

__all__ = ["home"]  # a fixture

Patch = pytest.MonkeyPatch

LIBRARY = """
import os, pathlib
def text(path): return pathlib.Path(path).read_text()
def has(path): return os.path.isfile(path)
def has_settings(): return os.path.isfile(os.path.abspath('.env'))
"""
WITH_LIBRARY = f"""
import types
lib = types.ModuleType('lib')
lib.__file__ = '/site-packages/lib.py'
exec(compile({LIBRARY!r}, lib.__file__, 'exec'), vars(lib))
"""


@pytest.mark.parametrize(
    "read",
    [
        "polars.read_csv('HOME/data/a1.csv')",
        "polars.read_parquet('HOME/data/parts')",
        "polars.read_csv(f'HOME/data/a{abs(n)}.csv')",
        "lib.text(f'HOME/data/a{abs(n)}.csv')",
    ],
)
def test_a_named_file_counts_in_a_directory_of_the_system(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    monkeypatch.setattr(files, "_SYSTEM", (f"{Path.home().as_posix()}/data/",))
    read = read.replace("HOME", Path.home().as_posix())
    app = defined(project, f"return str({read})", above=WITH_LIBRARY)
    assert (app.f(), app.RUNS) == (app.f(), [1])
    write(2)
    assert app.f() == app.f.__wrapped__()


@pytest.mark.parametrize("within", ["", "site-packages"])
@pytest.mark.parametrize(
    "read",
    [
        "(resources.files('shop') / 'vsc.a'[::-1]).read_text()",
        "pkgutil.get_data(__name__, 'vsc.a'[::-1])",
        "polars.read_csv(resources.files('shop') / 'a.csv')",
        "polars.read_csv(resources.files(__package__) / 'a.csv')",
        "lib.text(resources.files(__name__) / 'vsc.a'[::-1])",
    ],
)
def test_the_data_of_the_users_package_counts(
    project: Project, monkeypatch: Patch, read: str, within: str
) -> None:
    monkeypatch.setattr(origins, "_adopted", set())
    source = "import pkgutil, polars\nfrom importlib import resources\nfrom caches import cache\n"
    source += f"{WITH_LIBRARY}@cache.cached\ndef f(): return str({read})"
    app = project.load(
        "from shop import f", {"shop/__init__.py": source, "shop/a.csv": "a\n1"}, within
    )
    app.f()
    assert app.f.explain()
    (project.checkout / "shop/a.csv").write_text("a\n2")
    assert app.f() == app.f.__wrapped__()


@pytest.mark.parametrize(
    "read",
    [
        "polars.read_csv(f'data/a{n}.csv')",
        "polars.read_parquet(os.path.join('data', 'parts'))",
        "polars.read_csv(os.path.join(os.path.dirname(__file__), 'a.csv'))",
    ],
)
def test_a_large_package_names_files_like_a_small_one(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 0)
    source = f"import os, polars\ndef rows(n): return {read}\n# {'x' * packages.MIN_LARGE_BYTES}"
    app = project.load(
        "import big\nfrom caches import cache\nf = cache.cached(lambda: big.rows(1).item())",
        {"big/__init__.py": source, "big/a.csv": "a\n1"},
    )
    assert (app.f(), bool(app.f.explain())) == (1, True)
    write(2)
    (project.checkout / "big/a.csv").write_text("a\n2")
    assert app.f() == 2


@pytest.mark.parametrize(
    ("read", "name"),
    [
        ("lib.has_settings()", ".env"),
        ("lib.has('../outside.json')", "../outside.json"),
        ("polars.read_csv('new.csv').item()", "new.csv"),
        ("polars.read_csv(n).item()", "given.csv"),
        ("polars.read_csv('data/new*.csv').item()", "data/new1.csv"),
    ],
)
def test_a_file_that_a_library_or_native_code_has_not_found_counts(
    project: Project, read: str, name: str
) -> None:
    body = f"try: return {read}\n except Exception: return 0"
    app = defined(project, body, above=WITH_LIBRARY)
    assert not app.f("given.csv")
    assert app.f.explain("given.csv")
    Path(name).write_text("a\n1")
    assert app.f("given.csv")


def test_the_output_of_a_later_step_is_no_absent_input(project: Project) -> None:
    app = defined(project, "try: return polars.read_csv(n['rows']).item()\n except OSError: pass")
    settings = {"rows": "data/a1.csv", "report": "report.csv"}
    app.f(settings)
    Path("report.csv").touch()
    assert app.f.explain(settings)
