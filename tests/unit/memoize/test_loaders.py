"""The files behind a loader, an engine or a view are inputs of every result that uses them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.platforms.paths import HOME_VARIABLE

from .programs import program

# Like a model hub's client, it finds its files by itself.
HUB = {
    "hub.py": """
import os
def load():
    with open(os.path.expanduser("~/.cache/hub/weights")) as file:
        return [file.read()]
""",
    "hub-1.dist-info/RECORD": "hub.py,,\n",
}
LOADERS = {
    "cache": "@functools.cache\ndef model(): return hub.load()",
    "lru_cache": "@functools.lru_cache(2)\ndef model(): return hub.load()",
    "global": "M = None\ndef model():\n global M\n if M is None: M = hub.load()\n return M",
    "none": "def model(): return hub.load()",
}


@pytest.fixture
def weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path / "home"))
    path = tmp_path / "home/.cache/hub/weights"
    path.parent.mkdir(parents=True)
    return path


@pytest.mark.parametrize("is_loaded_before", [False, True])
@pytest.mark.parametrize("loader", LOADERS)
def test_no_result_of_an_old_model_is_used(
    project: Project, weights: Path, loader: str, is_loaded_before: bool
) -> None:
    for revision, runs in (("old", [1, 2]), ("old", []), ("newer", [1, 2])):
        weights.write_text(revision)
        app = project.load(program(f"import hub\n{LOADERS[loader]}", "return model()[0]"), HUB)
        if is_loaded_before:
            app.model()
        assert ([app.f(1), app.f(2)], app.RUNS) == ([revision] * 2, runs)


def test_a_file_that_an_argument_names_belongs_to_that_call_alone(
    project: Project, tmp_path: Path
) -> None:
    first, second = tmp_path / "a.txt", tmp_path / "b.txt"
    first.write_text("a"), second.write_text("b")
    loader = "@functools.cache\ndef load(name): return pathlib.Path(name).read_text()"
    app = project.load(program(loader, "return load(x) + load(x)"))
    app.f(str(first)), app.f(str(second))
    first.write_text("changed")
    assert app.f.explain(str(second)).reason == "hit"


def test_the_file_behind_a_connection_counts(project: Project, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    options = "hash_by={sqlite3.Connection: lambda connection: 'shop'}"
    for amount in (1, 22):
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            connection.executescript(f"drop table if exists t; create table t as select {amount}")
            app = project.load(program("import sqlite3", "return x.execute(Q).fetchone()", options))
            app.Q = "select * from t"
            assert app.f(connection) == (amount,)
            assert app.f.explain(connection).reason == "hit"


MEMOS = {
    "if n not in M: M[n] = n * n\n return M[n]": True,
    "if (n, 2) not in M:\n  r = n * n\n  M[n, 2] = r\n return M[n, 2] + 1": True,
    "if n in M: return M[n]\n r = M[n] = n if n < 2 else g(n - 1) + g(n - 2)\n return r": True,
    "if n not in M: M[n] = len(M)\n return M[n]": False,
    "if n not in M: M[n] = 0\n M[n] += 1\n return M[n]": False,
    "if n in M: return 'seen'\n M[n] = 1\n return 'new'": False,
    "if n not in M:\n  M[n] = 1\n  return 'new'\n return 'seen'": False,
    "if n not in M: M[n] = n\n return sum(v for v in M.values())": False,
}


@pytest.mark.parametrize("body", MEMOS)
def test_a_memo_dict_stays_cached_but_no_other_dict_that_grows(project: Project, body: str) -> None:
    source = program(f"M = {{}}\ndef g(n):\n {body}", "return g(x)")
    plain = project.load(source).f.__wrapped__
    expected = [plain(n) for n in (5, 3, 5)]
    for _ in range(2):
        app = project.load(source)
        assert [app.f(n) for n in (5, 3, 5)] == expected
    assert (app.RUNS == []) == MEMOS[body]


@pytest.mark.parametrize("decorator", ["cache", "lru_cache"])
@pytest.mark.parametrize("is_loaded_before", [False, True])
def test_a_change_of_a_loaded_value_counts(
    project: Project, decorator: str, is_loaded_before: bool
) -> None:
    loader = f"@functools.{decorator}\ndef settings(): return {{'rate': 1}}"
    app = project.load(program(loader, "return settings()['rate']"))
    if is_loaded_before:
        app.settings()
    assert app.f() == 1
    for rate in (5, 6, 1):
        app.settings()["rate"] = rate
        assert app.f() == rate


@pytest.mark.parametrize("decorator", ["cache", "lru_cache"])
def test_values_that_were_loaded_before_count_with_their_arguments(
    project: Project, weights: Path, decorator: str
) -> None:
    loader = f"import hub\n@functools.{decorator}\ndef flag(n): return hub.load()[0][n]"
    for flags in ("ab", "ba"):
        weights.write_text(flags)
        app = project.load(program(loader, "return flag(0)"), HUB)
        app.flag(0), app.flag(1)
        assert app.f() == flags[0]


@pytest.mark.parametrize("loader", ["cache", "global"])
def test_each_user_of_a_loader_inherits_from_its_cached_calls(
    project: Project, loader: str
) -> None:
    prices = "@cache.cached(tags=['prices'])\ndef prices(): return [1]\n"
    source = prices + LOADERS[loader].replace("hub.load", "prices")
    app = project.load(program(source, "return model()[0]"))
    app.f(1), app.f(2)
    app.cache.invalidate_tag("prices")
    assert [app.f.explain(n).reason for n in (1, 2)] == ["invalidated"] * 2


@pytest.mark.parametrize("value", ["[str(n) for n in range(100_000)]", "numpy.array(['a'])"])
def test_a_change_of_a_large_value_or_an_array_counts(project: Project, value: str) -> None:
    loader = f"import numpy\n@functools.cache\ndef words(): return {value}"
    app = project.load(program(loader, "return str(words()[0])"))
    app.f()
    for word in "xyz":
        app.words()[0] = word
        assert app.f() == word


def test_a_change_counts_in_a_helper_with_too_many_values_to_check(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    loader = "@functools.cache\ndef row(n): return [n]"
    app = project.load(program(loader, "return sum(row(n)[0] for n in range(x))"))
    assert (app.f(1), app.f(300)) == (0, 44850)
    app.row(0)[0] = 1
    assert (app.f(1), app.f(300)) == (1, 44851)
    assert "loaded:row" in caplog.text


def test_a_helper_may_hold_any_number_of_values_that_cannot_change(project: Project) -> None:
    loader = "@functools.cache\ndef square(n): return n * n"
    app = project.load(program(loader, "return sum(map(square, range(x)))"))
    assert (app.f(300), app.RUNS) == (app.f(300), [300])
