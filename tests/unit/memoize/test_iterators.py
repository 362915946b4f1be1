"""A ``hash_by`` rule never takes an item that the function would have got."""

from __future__ import annotations

import copy
import io
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from types import GeneratorType
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster import Client

Log = pytest.LogCaptureFixture

pytestmark = pytest.mark.usefixtures("lenient")


@pytest.mark.parametrize(
    "hash_by",
    [
        {map: list},
        {map: next},
        {Iterable: tuple},
        {map: lambda items: [*items]},
        {map: lambda items: items.__next__()},
        {map: lambda items: list(copy.copy(items))},
    ],
)
def test_a_rule_that_would_consume_an_argument_is_refused(cache: Client, hash_by: Any) -> None:
    total = cache.cached(hash_by=hash_by)(lambda rows: sum(rows["numbers"]))
    assert [total({"numbers": map(int, text)}) for text in ("123", "124")] == [6, 7]


def test_the_warning_names_the_rule(cache: Client, caplog: Log) -> None:
    total = cache.cached(hash_by={GeneratorType: list})(lambda numbers: 1 + sum(numbers))
    assert total(number for number in (1, 2)) == 4
    assert "hash_by= rule would consume a generator" in caplog.text


def test_a_global_iterator_and_a_cursor_keep_their_items(project: Project, cache: Client) -> None:
    program = """
        from caches import cache

        ROWS = map(int, "12")

        @cache.cached(hash_by={map: list})
        def f():
            return next(ROWS)
    """
    app = project.load(program)
    assert [app.f(), app.f()] == [1, 2]

    first = cache.cached(hash_by={sqlite3.Cursor: lambda rows: rows.fetchall()})(
        lambda rows: rows.fetchone()
    )
    with closing(sqlite3.connect(":memory:")) as connection:
        assert first(connection.execute("select 7")) == (7,)


def test_a_rule_may_look_at_the_attributes_of_an_iterator(cache: Client, caplog: Log) -> None:
    runs = []

    @cache.cached(hash_by={GeneratorType: lambda items: items.__qualname__})
    def total(numbers: Iterable[int]) -> int:
        runs.append(1)
        return sum(numbers)

    assert [total(number for number in (1, 2)) for _ in range(2)] == [3, 3]
    assert (len(runs), caplog.messages) == (1, [])


@pytest.mark.parametrize("rule", [list, lambda file: file.read(), io.BufferedReader.read])
def test_a_file_is_rewound_after_a_rule_has_read_it(
    cache: Client, tmp_path: Path, rule: Callable[[Any], Any]
) -> None:
    read = cache.cached(hash_by={io.BufferedReader: rule})(lambda file: file.read())
    for content in (b"old", b"new"):
        (tmp_path / "rows").write_bytes(content)
        with (tmp_path / "rows").open("rb") as file:
            assert read(file) == content
