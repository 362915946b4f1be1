"""The user's code counts although only a library, or a remote worker, looks it up."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.projects import Project

FINDER = """
import sys

def call(module):
    return __import__(module).rate()

def build(function, name):
    return getattr(sys.modules[function.__module__], name).RATE
"""

IMPORTED_BY_LIBRARY = """
import finder, rates
from caches import cache

@cache.cached
def price():
    return finder.call("rates")
"""

CLASS_BY_NAME = """
import finder
from caches import cache

class Tariff:
    RATE = {rate}

def helper():
    pass

@cache.cached
def price():
    return finder.build(helper, "Tariff")
"""

CLASSES_NAMED_BY_ITEMS = """
import finder
from caches import cache

class Day:
    RATE = {rate}

def helper():
    pass

@cache.batched
def prices(tariffs):
    return [finder.build(helper, tariff) if tariff else 0 for tariff in tariffs]
"""

PLUGIN_USER = """
import importlib
from caches import cache

@cache.cached
def price(name):
    return importlib.import_module(name).rate()
"""

REMOTE_USER = """
import ray
from caches import cache

def job():
    import steps
    return steps.run()

@cache.cached
def price():
    return ray.submit(job)
"""


@pytest.fixture(autouse=True)
def libraries(tmp_path: Path) -> Iterator[None]:
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "finder.py").write_text(FINDER)
    (installed / "ray.py").write_text("def submit(job): return 1")
    sys.path.insert(0, str(installed))  # The real Ray may be installed too.
    yield
    sys.path.remove(str(installed))
    sys.modules.pop("finder", None)
    sys.modules.pop("ray", None)


def test_a_module_counts_that_a_library_gets_with_dunder_import(project: Project) -> None:
    for rate in (1, 2):
        app = project.load(IMPORTED_BY_LIBRARY, {"rates.py": f"def rate(): return {rate}"})
        assert app.price() == rate
        assert app.price.explain().reason == "hit"


def test_a_class_counts_that_a_library_finds_by_its_name(project: Project) -> None:
    for rate in (1, 2):
        app = project.load(CLASS_BY_NAME.format(rate=rate))
        assert app.price() == rate
        assert app.price.explain().reason == "hit"


def test_a_class_counts_that_any_item_of_a_batch_names(project: Project) -> None:
    for rate in (1, 2):
        app = project.load(CLASSES_NAMED_BY_ITEMS.format(rate=rate))
        assert app.prices(["Day", ""]) == [rate, 0]
        assert app.prices.explain(["Day", ""]).reason == "hit"


def test_a_variable_counts_in_a_plugin_that_a_run_has_loaded(project: Project) -> None:
    plugin = {"tariff.py": "RATE = 1\ndef rate(): return RATE"}
    app = project.load(PLUGIN_USER, plugin)
    assert app.price("tariff") == 1
    vars(sys.modules["tariff"])["RATE"] = 2
    assert app.price("tariff") == 2

    app = project.load(PLUGIN_USER, plugin)
    assert app.price.explain("tariff").reason == "hit"
    assert app.price("tariff") == 1


def test_nothing_is_stored_if_only_a_remote_worker_imports_a_module(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    app = project.load(REMOTE_USER, {"steps.py": "from rates import run"})
    app.price()
    assert "a worker process may have imported steps" in caplog.text


QUERY_IN_FILE = """
    import duckdb, json, pandas
    from pathlib import Path
    from caches import cache

    sales, LIMIT = pandas.DataFrame({"a": [$number]}), $number

    @cache.cached($options)
    def total(name):
        query = Path(name).read_text()
        if name.endswith(".sql"):
            return duckdb.sql(query).fetchall()[0][0]
        return len(pandas.DataFrame({"a": [1, 2]}).query(json.loads(query)))
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("name", "query"), [("q.sql", "select sum(a) from sales"), ("q.json", '"a <= @LIMIT"')]
)
@pytest.mark.parametrize(("options", "totals"), [("", [1, 2]), ("untracked=['[sL]*']", [1, 1])])
def test_a_global_counts_that_a_query_in_a_file_names(
    project: Project, tmp_path: Path, name: str, query: str, options: str, totals: list[int]
) -> None:
    path = tmp_path / name
    path.write_text(query)
    for number, total in enumerate(totals, start=1):
        app = project.load(QUERY_IN_FILE, number=number, options=options)
        assert app.total(str(path)) == total
        assert app.total.explain(str(path)).reason == "hit"
