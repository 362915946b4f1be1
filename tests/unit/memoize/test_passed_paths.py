"""A result depends on the files that its run has used, however it has built their paths."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import polars
import pytest

from tests.harness.projects import Project

from .data_files import home  # noqa: F401 - a fixture

APP = """
import dataclasses, functools, os, types, hub, pandas, polars
from pathlib import Path
from caches import cache

@dataclasses.dataclass
class Settings:
    root: Path = Path("data")

    def table(self, name):
        return self.root / name

@functools.cache
def get_settings():
    return Settings()

@functools.cache
def all_events():
    return polars.read_parquet(DATA / "events")

def in_data(name):
    return f"{{TEXT}}/{{name}}"

@cache.cached
def folder_of_events():
    return str(DATA / "events")

settings, DATA, TEXT, RUNS = Settings(), Path("data"), "data", []
options = types.SimpleNamespace(root="data")
PATHS = {{"root": DATA}}

@cache.cached
def total(day):
    RUNS.append(day)
    return int({expression}["a"].sum())
"""

# A library that builds a longer path from the one that it gets.
HUB = {
    "hub.py": """
        import os
        def find_parts(folder): return os.path.join(folder, "*", "*.parquet")
    """,
    "hub-1.dist-info/RECORD": "hub.py,,\n",
}

# The ways to name customers.csv that work with any reader, and those that need one in Python.
JOINED = [
    "settings.root / 'customers.csv'",
    "settings.table('customers.csv')",
    "get_settings().root / 'customers.csv'",
    "PATHS['root'].joinpath('customers').with_suffix('.csv')",
    "Path(TEXT) / ('customers' + '.csv').lower()",
    "os.path.join(options.root, 'customers.csv')",
    "f'{settings.root}/customers.csv'",
]
FORMATTED = [
    "in_data('customers.csv')",
    "'%s/%s' % (DATA, 'customers.csv')",
    "'{}/customers.csv'.format(options.root)",
    "'/'.join([TEXT, 'customers.csv'])",
]
PARTITIONS = [
    "DATA / 'events' / f'day={day}'",
    "settings.table('events') / ('day=%d' % day)",
    "os.path.join(TEXT, 'events', f'day={day}')",
    "Path(TEXT, 'events', f'day={day}', 'part.parquet')",
    "os.path.join(TEXT, 'events', 'day=' + str(day), '*.parquet')",
]


def write_day(day: int, amount: int) -> None:
    folder = Path(f"data/events/day={day}")
    folder.mkdir(parents=True, exist_ok=True)
    polars.DataFrame({"a": [amount]}).write_parquet(os.path.abspath(folder / "part.parquet"))


def write_customers(amount: int) -> None:
    Path("data/customers.csv").write_text(f"a\n{amount}\n")


def load(project: Project, expression: str) -> Any:
    write_day(1, amount=1)
    write_customers(amount=1)
    return project.load(APP.format(expression=expression), HUB)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "expression",
    [
        *(f"polars.read_csv({path})" for path in JOINED),
        *(f"pandas.read_csv({path})" for path in FORMATTED),
        *(f"polars.read_parquet({path})" for path in PARTITIONS),
        "pandas.read_parquet(in_data('events') + '/day=' + str(day))",
    ],
)
def test_new_data_recomputes_only_the_functions_that_read_it(
    project: Project, expression: str
) -> None:
    app = load(project, expression)
    assert app.total(1) == 1

    write_day(2, amount=100)
    Path("data/scratch.csv").write_text("a\n100\n")
    assert (app.total(1), app.RUNS) == (1, [1])

    write_day(1, amount=20)
    write_customers(amount=20)
    assert app.total(1) == 20


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "events",
    [
        "polars.read_parquet(DATA / 'events')",
        "polars.read_parquet(settings.table('events') / '*' / '*.parquet')",
        "polars.read_parquet(in_data('events'))",
        "polars.read_parquet(os.path.join(TEXT, 'events'))",
        "polars.read_parquet(os.path.dirname(DATA.joinpath('EVENTS'.lower(), 'day=1')))",
        "polars.read_parquet(folder_of_events())",
        "polars.read_parquet(hub.find_parts(settings.table('events')))",
        "pandas.read_parquet(in_data('EVENTS'.lower()))",
    ],
)
def test_a_folder_that_native_code_may_read_stays_an_input(project: Project, events: str) -> None:
    customers = "pandas.read_csv(settings.table('customers.csv'))['a'].sum()"
    app = load(project, f"{customers} + {events}")
    assert [app.total(1), app.total(2)] == [2, 2]

    write_day(2, amount=100)
    assert [app.total(1), app.total(2)] == [102, 102]


def test_the_paths_that_a_loader_has_handed_over_reach_its_later_users(project: Project) -> None:
    app = load(project, "all_events()")
    assert [app.total(1), app.total(2)] == [1, 1]

    write_day(2, amount=100)
    assert project.load(APP.format(expression="all_events()"), HUB).total(2) == 101


CONFIGURED = """
import functools, json, pandas, polars
from pathlib import Path
from caches import cache

@functools.cache
def get_config():
    return json.loads(Path("config.json").read_text())

@cache.cached
def total(day):
    return int({expression}["a"].sum())
"""


@pytest.mark.parametrize(
    "expression",
    [
        "polars.read_parquet(Path(get_config()['root']) / 'events' / 'day=1' / 'part.parquet')",
        "polars.read_parquet(get_config()['root'] + '/events/day=1')",
        "pandas.read_parquet(Path(json.loads(Path('config.json').read_text())['root'], 'events'))",
    ],
)
def test_a_folder_that_only_a_settings_file_names_is_an_input(
    project: Project, expression: str
) -> None:
    Path("config.json").write_text('{"root": "data"}')
    write_day(1, amount=1)
    app = project.load(CONFIGURED.format(expression=expression))
    assert [app.total(1), app.total(2)] == [1, 1]

    write_day(1, amount=20)
    app = project.load(CONFIGURED.format(expression=expression))
    assert [app.total(2), app.total(1)] == [20, 20]
