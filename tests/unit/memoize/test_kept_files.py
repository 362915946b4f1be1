"""A file that a library has loaded by itself is an input of later calls that use the library."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import python_output
from tests.harness.projects import Project, fill

from .data_files import home  # noqa: F401 - a fixture

LIBRARY = """
    import functools, sqlite3

    @functools.cache
    def _words():
        with open("glossary/words.txt") as file:
            return file.read().split()

    @functools.cache
    def connection():
        return sqlite3.connect("glossary/words.db")

    def word(number):
        return _words()[number]

    def count():
        return connection().execute("SELECT count(*) FROM words").fetchone()[0]

    def first_line(*paths):
        with open(paths[0]) as file:
            return file.readline()

    def shout(text):
        return text.upper()
"""
PROGRAM = """
    import glossary_library as library
    from caches import cache

    @cache.cached
    def word(number):
        return library.word(number)

    @cache.cached($options)
    def title(number):
        return library.word(number).title()

    @cache.cached
    def count(factor):
        return library.count() * factor

    @cache.cached
    def first_line(reversed_name):
        return library.first_line(reversed_name[::-1])

    @cache.cached
    def shout(text):
        return library.shout(text)

    @cache.cached
    def length(text):
        return len(text)
"""
WORDS = Path("glossary/words.txt")

type Start = Callable[..., Any]


@pytest.fixture
def start(project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Return a function that loads the program and its library anew, as a new process would."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/glossary_library.py").write_text(fill(LIBRARY))
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    WORDS.parent.mkdir()
    WORDS.write_text("tea coffee")

    def load(options: str = "") -> Any:
        sys.modules.pop("glossary_library", None)
        monkeypatch.setattr("tiercluster.memoize.inputs.kept_files._kept", {})
        return project.load(PROGRAM, options=options)

    yield load
    sys.modules.pop("glossary_library", None)


def test_later_calls_of_any_function_that_uses_the_library_depend_on_the_file(start: Start) -> None:
    app = start()
    assert (app.word(0), app.word(1), app.title(1), app.length("a")) == (
        "tea",
        "coffee",
        "Coffee",
        1,
    )
    assert start().title.explain(1)

    WORDS.write_text("milk juice")
    app = start()
    assert (app.word(0), app.word(1), app.title(1)) == ("milk", "juice", "Juice")
    assert app.length.explain("a")


def test_a_file_is_remembered_even_if_the_call_that_loads_it_fails(start: Start) -> None:
    app = start()
    with pytest.raises(IndexError):
        app.word(9)
    assert app.title(0) == "Tea"

    WORDS.write_text("milk")
    assert start().title(0) == "Milk"


def test_later_calls_depend_on_a_database_that_the_library_has_left_open(start: Start) -> None:
    app = start()
    for rows in (1, 2):
        with closing(sqlite3.connect("glossary/words.db")) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS words (word)")
            database.execute("INSERT INTO words VALUES ('tea')")
        assert (app.count(1), app.count(10)) == (rows, 10 * rows)
        assert app.count.explain(10)
    app.library.connection().close()


def test_a_result_from_the_contents_before_an_edit_is_not_stored(
    start: Start, lenient: None, caplog: pytest.LogCaptureFixture
) -> None:
    app = start()
    app.word(0)
    WORDS.write_text("milk juice")
    assert app.title(1) == "Coffee"  # as without the cache
    assert "untracked=['words.txt']" in caplog.text
    assert start().title(1) == "Juice"


def test_the_advice_for_an_edited_file_gets_the_result_stored(start: Start) -> None:
    app = start("untracked=['words.txt']")
    app.word(0)
    WORDS.write_text("milk juice")
    app.title(1)
    assert app.title.explain(1)


def test_a_file_that_the_library_was_given_is_no_input_of_other_calls(start: Start) -> None:
    app = start()
    assert app.first_line(str(WORDS)[::-1]) == "tea coffee"
    app.shout("a")
    WORDS.write_text("milk juice")
    assert app.shout.explain("a")


def test_a_table_that_pandas_has_read_is_no_input_of_other_calls(project: Project) -> None:
    program = """
        import pandas, sqlalchemy
        from caches import cache

        ENGINE = sqlalchemy.create_engine("sqlite:///shop.db")

        @cache.cached(hash_by={sqlalchemy.Engine: repr})
        def load(reversed_name):
            pandas.read_sql("SELECT 1", ENGINE)
            return len(pandas.read_csv(reversed_name[::-1]))

        @cache.cached
        def total(count):
            return int(pandas.Series(range(count)).sum())
    """
    Path("shop.db").touch()
    app = project.load(program)
    app.load("data/a1.csv"[::-1])
    app.total(3)
    app.ENGINE.dispose()

    Path("data/a1.csv").write_text("a\n1\n2")
    Path("shop.db").write_text("changed")
    assert app.total.explain(3)


WEB_APP = """
    import sys
    import django, flask, tiercluster
    from django.conf import settings
    from django import db
    from django.template.loader import render_to_string
    from django.utils.text import slugify

    cache = tiercluster.local("../cache")
    backend = "django.template.backends.django.DjangoTemplates"
    settings.configure(
        TEMPLATES=[{"BACKEND": backend, "DIRS": ["pages"]}],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    )
    django.setup()

    @cache.cached(persist=True)
    def django_page():
        return render_to_string("tag.html") + ""

    @cache.cached(persist=True)
    def flask_page():
        return flask.render_template("tag.html")

    @cache.cached(persist=True, hash_by={db.ConnectionHandler: lambda _: "shop"})
    def version():
        return db.connection.cursor().execute("PRAGMA user_version").fetchone()[0]

    @cache.cached(persist=True)
    def slug(text):
        return slugify(text)

    with flask.Flask("shop", root_path=".", template_folder="pages").app_context():
        # An uncached view has loaded everything before the first cached call.
        render_to_string("tag.html"), flask.render_template("tag.html"), db.connection.cursor()
        print(bool(slug.explain("A")), django_page(), flask_page(), version(), slug("A"))
"""


@pytest.mark.slow
def test_what_a_web_framework_has_loaded_outside_of_cached_calls_is_an_input() -> None:
    Path("pages").mkdir()
    Path("shop.py").write_text(fill(WEB_APP))

    outputs = []
    for number, currency in enumerate(("USD", "EUR")):
        Path("pages/tag.html").write_text(currency)
        with closing(sqlite3.connect("shop.db")) as database:
            database.execute(f"PRAGMA user_version = {number}")
        outputs.append(python_output("shop.py").strip())
    assert outputs == ["False USD USD 0 a", "True EUR EUR 1 a"]
