"""The files behind a loader, an engine or a view are inputs of every result that uses them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.platforms.paths import HOME_VARIABLE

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
    "cache": """
        @functools.cache
        def model(): return $load
    """,
    "lru_cache": """
        @functools.lru_cache(2)
        def model(): return $load
    """,
    "global": """
        M = None
        def model():
            global M
            if M is None:
                M = $load
            return M
    """,
    "none": "def model(): return $load",
}


@pytest.fixture
def weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path / "home"))
    path = tmp_path / "home/.cache/hub/weights"
    path.parent.mkdir(parents=True)
    return path


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_loaded_before", [False, True])
@pytest.mark.parametrize("loader", LOADERS)
def test_no_result_of_an_old_model_is_used(
    project: Project, weights: Path, loader: str, is_loaded_before: bool
) -> None:
    program = """
        import functools, hub
        from caches import RUNS, cache

        $loader

        @cache.cached
        def f(x):
            RUNS.append(x)
            return model()[0]
    """
    for revision, runs in (("old", [1, 2]), ("old", []), ("newer", [1, 2])):
        weights.write_text(revision)
        app = project.load(program, HUB, loader=LOADERS[loader], load="hub.load()")
        if is_loaded_before:
            app.model()
        assert ([app.f(1), app.f(2)], app.RUNS) == ([revision] * 2, runs)


def test_a_file_that_an_argument_names_belongs_to_that_call_alone(
    project: Project, tmp_path: Path
) -> None:
    program = """
        import functools, pathlib
        from caches import cache

        @functools.cache
        def load(name):
            return pathlib.Path(name).read_text()

        @cache.cached
        def f(name):
            return load(name) + load(name)
    """
    first, second = tmp_path / "a.txt", tmp_path / "b.txt"
    first.write_text("a"), second.write_text("b")
    app = project.load(program)
    app.f(str(first)), app.f(str(second))
    first.write_text("changed")
    assert app.f.explain(str(second)).reason == "hit"


def test_the_file_behind_a_connection_counts(project: Project, tmp_path: Path) -> None:
    program = """
        import sqlite3
        from caches import cache

        QUERY = "select * from t"

        @cache.cached(hash_by={sqlite3.Connection: lambda connection: "shop"})
        def f(connection):
            return connection.execute(QUERY).fetchone()
    """
    for amount in (1, 22):
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as connection:
            connection.executescript(f"drop table if exists t; create table t as select {amount}")
            app = project.load(program)
            assert app.f(connection) == (amount,)
            assert app.f.explain(connection).reason == "hit"


# Bodies of a function g(n) that adds to the dict M. Only in a memo does that not affect its result.
MEMOS = {
    "a square": """
        if n not in M:
            M[n] = n * n
        return M[n]
    """,
    "a tuple as the key": """
        if (n, 2) not in M:
            r = n * n
            M[n, 2] = r
        return M[n, 2] + 1
    """,
    "a recursion": """
        if n in M:
            return M[n]
        r = M[n] = n if n < 2 else g(n - 1) + g(n - 2)
        return r
    """,
}
OTHER_DICTS = {
    "a numbering": """
        if n not in M:
            M[n] = len(M)
        return M[n]
    """,
    "a counter": """
        if n not in M:
            M[n] = 0
        M[n] += 1
        return M[n]
    """,
    "a check for a repeat": """
        if n in M:
            return "seen"
        M[n] = 1
        return "new"
    """,
    "a check for a first call": """
        if n not in M:
            M[n] = 1
            return "new"
        return "seen"
    """,
    "a running total": """
        if n not in M:
            M[n] = n
        return sum(v for v in M.values())
    """,
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", MEMOS | OTHER_DICTS)
def test_a_memo_dict_stays_cached_but_no_other_dict_that_grows(project: Project, kind: str) -> None:
    program = """
        from caches import RUNS, cache

        M = {}

        def g(n):
            $body

        @cache.cached
        def f(x):
            RUNS.append(x)
            return g(x)
    """
    body = (MEMOS | OTHER_DICTS)[kind]
    plain = project.load(program, body=body).f.__wrapped__
    expected = [plain(n) for n in (5, 3, 5)]
    for _ in range(2):
        app = project.load(program, body=body)
        assert [app.f(n) for n in (5, 3, 5)] == expected
    assert (app.RUNS == []) == (kind in MEMOS)


@pytest.mark.parametrize("decorator", ["cache", "lru_cache"])
@pytest.mark.parametrize("is_loaded_before", [False, True])
def test_a_change_of_a_loaded_value_counts(
    project: Project, decorator: str, is_loaded_before: bool
) -> None:
    program = """
        import functools
        from caches import cache

        @functools.$decorator
        def settings():
            return {"rate": 1}

        @cache.cached
        def f():
            return settings()["rate"]
    """
    app = project.load(program, decorator=decorator)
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
    program = """
        import functools, hub
        from caches import cache

        @functools.$decorator
        def flag(n):
            return hub.load()[0][n]

        @cache.cached
        def f():
            return flag(0)
    """
    for flags in ("ab", "ba"):
        weights.write_text(flags)
        app = project.load(program, HUB, decorator=decorator)
        app.flag(0), app.flag(1)
        assert app.f() == flags[0]


@pytest.mark.parametrize("loader", ["cache", "global"])
def test_each_user_of_a_loader_inherits_from_its_cached_calls(
    project: Project, loader: str
) -> None:
    program = """
        import functools
        from caches import cache

        @cache.cached(tags=["prices"])
        def prices():
            return [1]

        $loader

        @cache.cached
        def f(x):
            return model()[0]
    """
    app = project.load(program, loader=LOADERS[loader], load="prices()")
    app.f(1), app.f(2)
    app.cache.invalidate_tag("prices")
    assert [app.f.explain(n).reason for n in (1, 2)] == ["invalidated"] * 2


@pytest.mark.parametrize("value", ["[str(n) for n in range(100_000)]", "numpy.array(['a'])"])
def test_a_change_of_a_large_value_or_an_array_counts(project: Project, value: str) -> None:
    program = """
        import functools, numpy
        from caches import cache

        @functools.cache
        def words():
            return $value

        @cache.cached
        def f():
            return str(words()[0])
    """
    app = project.load(program, value=value)
    app.f()
    for word in "xyz":
        app.words()[0] = word
        assert app.f() == word


def test_a_change_counts_in_a_helper_with_too_many_values_to_check(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    program = """
        import functools
        from caches import cache

        @functools.cache
        def row(n):
            return [n]

        @cache.cached
        def f(count):
            return sum(row(n)[0] for n in range(count))
    """
    app = project.load(program)
    assert (app.f(1), app.f(300)) == (0, 44850)
    app.row(0)[0] = 1
    assert (app.f(1), app.f(300)) == (1, 44851)
    assert "loaded:row" in caplog.text


def test_a_helper_may_hold_any_number_of_values_that_cannot_change(project: Project) -> None:
    program = """
        import functools
        from caches import RUNS, cache

        @functools.cache
        def square(n):
            return n * n

        @cache.cached
        def f(count):
            RUNS.append(count)
            return sum(map(square, range(count)))
    """
    app = project.load(program)
    assert (app.f(300), app.RUNS) == (app.f(300), [300])
