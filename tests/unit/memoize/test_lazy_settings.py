"""Reading a field of a lazy settings object, such as Django's, depends on that field alone."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.projects import Project

PROGRAM = """
    from django.conf import LazySettings
    from caches import RUNS, cache

    settings = LazySettings()

    @cache.cached
    def gross(price):
        RUNS.append(price)
        return price + settings.TAXES["vat"]
"""


@pytest.fixture
def start(project: Project, monkeypatch: pytest.MonkeyPatch) -> Any:
    def load(vat: int, title: str = "Shop") -> Any:
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "site_settings")
        site_settings = f"TAXES = {{'vat': {vat}}}\nTITLE = {title!r}"
        return project.load(PROGRAM, {"site_settings.py": site_settings})

    return load


def test_only_an_edit_of_that_field_causes_a_miss(start: Any) -> None:
    assert start(vat=19).gross(100) == 119
    assert start(vat=19, title="Store").gross.explain(100)
    assert start(vat=7).gross(100) == 107


def test_a_change_of_the_field_while_the_program_runs_is_noticed(start: Any) -> None:
    app = start(vat=19)
    assert (app.gross(100), app.gross(100), app.RUNS) == (119, 119, [100])
    app.settings.TAXES["vat"] = 7
    assert app.gross(100) == 107
    app.settings.TAXES = {"vat": 0}
    assert app.gross(100) == 100
