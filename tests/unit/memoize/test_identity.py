"""Two equal objects do not share a result if the function can tell which one it has got."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from tests.harness.projects import Project

PROGRAM = """
    import enum, types
    from dataclasses import dataclass
    import numpy
    from caches import RUNS, cache

    @dataclass(frozen=True)
    class Point:
        x: object

    class User:
        def __init__(self):
            self.name = "Ada"

    class Color(enum.Enum):
        RED = 1

    GIVEN = $value
    ROWS = [[n] for n in range(2000)] + [GIVEN]
    SETTINGS = types.SimpleNamespace(default=GIVEN)

    @cache.cached
    def f(a, b=None):
        RUNS.append(1)
        return $test
"""


@pytest.mark.parametrize(
    ("value", "test"),
    [
        ("{'n': 1}", "a is GIVEN"),
        ("{'n': 1}", "GIVEN is a"),
        ("Point(1)", "id(a) == id(GIVEN)"),
        ("Point(1)", "a is SETTINGS.default"),
        ("numpy.zeros(2)", "a is GIVEN"),
        ("[1]", "any(row is a for row in ROWS)"),
        ("Point([1])", "a.x is GIVEN.x"),
        ("User()", "a == GIVEN"),
        ("User()", "a in ROWS"),
    ],
)
def test_a_global_differs_from_its_copy(project: Project, value: str, test: str) -> None:
    for runs in ([1, 1], []):  # the second load is like another process
        app = project.load(PROGRAM, value=value, test=test)
        assert [app.f(app.GIVEN), app.f(copy.deepcopy(app.GIVEN))] == [True, False]
        assert runs == app.RUNS


def test_a_global_that_was_replaced_by_its_copy_differs_from_the_original(project: Project) -> None:
    app = project.load(PROGRAM, value="numpy.zeros(2)", test="a is GIVEN")
    original = app.GIVEN
    assert app.f(original)
    app.GIVEN = original.copy()
    assert not app.f(original)


def test_one_immutable_argument_twice_differs_from_two(project: Project) -> None:
    app = project.load(PROGRAM, value="Point(1)", test="a is b")
    assert [app.f(app.GIVEN, app.GIVEN), app.f(app.GIVEN, app.Point(1))] == [True, False]


@pytest.mark.parametrize(
    "test",
    ["a == GIVEN", "a is None or GIVEN", "type(a) is int or GIVEN", "a is Color.RED or GIVEN"],
)
def test_identity_is_ignored_if_the_code_does_not_ask_for_it(project: Project, test: str) -> None:
    app: Any = project.load(PROGRAM, value="Point(1)", test=test)
    assert app.f.key_for(app.GIVEN, app.GIVEN) == app.f.key_for(app.Point(1), app.Point(1))


def test_an_item_of_a_batch_differs_from_its_copy(project: Project) -> None:
    app = project.load("""
        from caches import RUNS, cache

        DEFAULT = {"n": 1}

        @cache.batched
        def are_default(items):
            RUNS.extend(items)
            return [item is DEFAULT for item in items]
    """)
    assert app.are_default([{"n": 1}]) == [False]
    assert app.are_default([app.DEFAULT, {"n": 1}]) == [True, False]
    assert app.are_default([{"n": 1}, app.DEFAULT]) == [False, True]
    assert len(app.RUNS) == 2
