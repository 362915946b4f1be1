"""An annotation that is only text still depends on the class that its alias stands for."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project

PROGRAM = """
    from __future__ import annotations
    import dataclasses, pydantic, units
    from caches import RUNS, cache

    Number = $number

    @dataclasses.dataclass
    class Row:
        amount: $annotation

    @cache.cached
    def f():
        RUNS.append(0)
        return repr(pydantic.TypeAdapter(Row).validate_python({"amount": "1"}).amount)
"""


@pytest.mark.parametrize("annotation", ["Number", "Number | None", "units.Number"])
def test_an_edit_of_an_alias_for_a_class_is_noticed(project: Project, annotation: str) -> None:
    for number, expected, runs in [("int", "1", [0]), ("int", "1", []), ("float", "1.0", [0])]:
        files = {"units.py": "Number = $number"}
        app = project.load(PROGRAM, files, number=number, annotation=annotation)
        assert (app.f(), app.RUNS) == (expected, runs)
