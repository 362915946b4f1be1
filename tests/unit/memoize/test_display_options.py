"""An option for displaying tables is an input only of the code that may turn a table into text."""

from __future__ import annotations

from typing import Any

import pandas as pd
import pytest

from tests.harness.projects import Project

PROGRAM = """
    import pandas as pd
    from caches import cache

    PREFIX, LAGS = "lag", [1, 7]

    def describe(days):
        return f"{days}"

    @cache.cached
    def f(table, days=7, names=("a", "b")):
        $body
"""
TABLE = pd.DataFrame({"a": [1 / 7]})


def load(project: Project, body: str) -> Any:
    return project.load(PROGRAM, body=body).f


@pytest.mark.parametrize(
    "body",
    [
        "return f'lag_{days}'",
        "return f'{PREFIX}_{days + 1!r:>5}', 'lag_' + str(days)",
        "return f'{len(table)} of {table.shape[0]} rows, {table.a.mean():.2f}'",
        "return [f'{name}_{lag}' for name in names for lag in LAGS]",
        "for column in table.columns:\n    label = f'{column}!'\nreturn f'{label}?'",
        "return table.assign(b=lambda rows: f'{days}').b.str.upper().tolist()",
    ],
)
def test_text_that_is_made_of_scalars_is_a_hit_with_any_option(project: Project, body: str) -> None:
    f = load(project, body)
    f(TABLE)
    with pd.option_context("display.precision", 2):
        assert f.explain(TABLE)


@pytest.mark.parametrize(
    "body",
    [
        "return f'{table}'",
        "return f'{table!s:>5}'",
        "return f'{table:}'",
        "return f'{[table]}'",
        "return f'{table if days else 1}' + '!'",
        "return f'{days and table}' + '!'",
        "days = table\nreturn f'{days}'",
        "text = 1\nfor _ in range(2):\n    shown, text = f'{text}', table\nreturn shown",
        "parts = []\nparts.append(table)\nreturn f'{parts}'",
        "return [f'{part}' for part in [table]]",
        "return describe(table)",
        "return list(map(str, [table]))",
        "return (lambda days: f'{days}')(table)",
        "return '{}'.format(table)",
        "return f(table, table) if type(days) is int else f'{days}'",
    ],
)
def test_text_that_may_show_a_table_depends_on_the_option(project: Project, body: str) -> None:
    f = load(project, body)
    usual = f(TABLE)
    with pd.option_context("display.precision", 2):
        assert f(TABLE) != usual


def test_a_parameter_is_judged_by_each_argument(project: Project) -> None:
    f = load(project, "return f'{days}'")
    usual = f(None, TABLE)
    with pd.option_context("display.precision", 2):
        assert (f(None, 7), f(None, TABLE) == usual) == ("7", False)
